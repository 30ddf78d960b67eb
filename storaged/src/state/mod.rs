//! The state machine store: MVCC over one ordered tree per replica, with sessions that make each command take effect
//! once.
//!
//! Invariants (docs/formats/state.md):
//! - SM-1: readers see only whole batches.
//! - SM-2: a tree that the manifest lists must exist; a missing one is damage.
//! - SM-3: entries are applied in order.
//! - SM-4: a read holds the memtables and tables of its batch.
//! - SM-5: the data size is updated with every change.
//! - SM-6: garbage collection of old versions is invisible to reads.
//! - SM-7: a snapshot is installed by a single manifest update.
//! - SM-9: a snapshot that the log may not have recorded yet is recognised.
//! - SM-13: a value file is removed only when nothing refers to it.
//! - DET-1, TL-1: the digest and the chain depend only on the applied entries.
//! - ONCE-1: a retried write takes effect once.
//! - TL-4: a replica in quarantine serves nothing.
//!
//! Applying entries uses no clock, and randomness is used only for snapshot ids. Unflushed state is durable only in the
//! Raft log.

mod apply;
mod chain;
mod engine;
mod error;
mod keys;
mod legacy;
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
pub use replica::tampering::Divergence;
pub use store::selection::Selection;
pub use store::verify::verify_tables;
pub use store::{Listener, Store};

#[cfg(test)]
mod tests;
