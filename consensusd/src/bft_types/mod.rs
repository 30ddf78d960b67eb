//! The data types of BFT mode: what validators sign, store and send to each other (docs/formats/bft.md).
//!
//! They are separate from the engine, [`crate::bft`], because the frames of [`crate::rpc`] contain them.

pub mod attest;
pub mod block;
pub mod config;
pub mod genesis;
pub mod keys;
pub mod link_keys;
pub mod messages;
mod optional_field;
pub mod tip;
pub mod vote;
