//! The state machine store: MVCC over one ordered tree a replica, with sessions, so that each command takes effect once.
//!
//! Invariants (docs/formats/state.md): SM-1 readers see whole batches; SM-2 a listed tree is there or it is damage; SM-3
//! entries are applied in order; SM-4 one counter numbers batches and files; SM-5 the data's bytes are counted with each change;
//! SM-6 collecting old versions does not show; SM-7 a snapshot is installed by one manifest record; SM-9 a snapshot that the
//! log may not have yet is recognised; SM-13 a file of large values goes when nothing refers to it; DET-1 the digest depends on
//! the applied entries alone; ONCE-1; TL-1 so does the chain; TL-4 a replica in quarantine serves nothing.
//! Non-goals: no clock and no randomness beyond the ids of snapshots; what is not flushed is durable in the raft log only.

mod apply;
mod chain;
mod engine;
mod error;
mod failpoint;
mod keys;
mod manifest;
mod options;
mod read;
mod records;
mod replica;
mod seal;
mod store;
mod tree;
mod values;

pub use error::StoreError;
pub use options::StoreOptions;
#[cfg(any(feature = "faults", feature = "simulation"))]
pub use replica::tampering::OddOutcome;
pub use store::verify::verify_tables;
pub use store::{Listener, Store};

#[cfg(test)]
mod tests;
