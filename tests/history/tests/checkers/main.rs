//! Tests that the checkers accept correct histories and reject faulty ones.

mod brute_force;
mod cli;
mod generated;
mod planted;
mod support;
