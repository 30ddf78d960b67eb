//! Checks of the repository itself: its structure, its docs and its fuzz corpora.

mod corpora;
mod invariants;
mod layers;
mod protos;
mod rust_client;
mod structure;
