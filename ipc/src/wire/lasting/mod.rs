//! Messages and records that last: on disk, or between nodes of different versions.
//!
//! Variants are only added at the end, behind a version or a level; structs never change. Each has a test of its bytes. What is not here is
//! between daemons of one executable, and may change freely. consensusd has more of them in its `messages`, gatewayd in `peer/frame.rs`.

pub mod bft;
pub mod command;
pub mod expiry;
#[cfg(test)]
mod format;
pub mod forwarded;
pub mod hello;
pub mod inquiry;
mod item;
pub mod log;
pub mod members;
pub mod partition;
pub mod restore;
pub mod tamperlock;
mod txn;
