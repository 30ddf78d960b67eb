//! Stable formats: messages and records that are stored on disk or exchanged between nodes of different versions.
//!
//! Structs never change. Enum variants may only be appended, gated on a release or format level. Each type has a test
//! of its exact bytes. Messages outside this module pass only between daemons of the same executable and may change
//! freely. consensusd defines further stable formats in `messages`, and gatewayd in `peer::frame`.

pub mod bft;
pub mod command;
pub mod etcd;
pub mod expiry;
#[cfg(test)]
mod format;
pub mod forwarded;
pub mod hello;
mod item;
pub mod local_query;
pub mod log;
pub mod members;
pub mod packed_steps;
pub mod partition;
pub mod restore;
pub mod shared_lease;
pub mod stage;
pub mod tamperlock;
pub mod ticket;
pub mod two_phase;
mod txn;
