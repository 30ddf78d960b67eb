//! The records stored in a replica's tree. Their encoding is used on disk and in snapshots, and the state record
//! carries one format version for all of them.

pub(super) mod change_list;
pub(super) mod chunk;
pub(super) mod digest;
pub(super) mod footprint;
pub(super) mod holds;
mod lease;
pub(super) mod retention;
mod state_encoding;
mod state_record;
mod validation;
mod version;

pub(super) use lease::{Adopters, ExpiryTarget, Lease, LeaseMarks, Sharing};
pub(super) use state_encoding::check_level;
#[cfg(test)]
pub(super) use state_record::Extension;
pub(super) use state_record::{EtcdState, ImportedKeys, Partitioning, Restore, Retained, Splitting, StateRecord};
pub(super) use validation::is_valid_record;
pub(super) use version::{Version, VersionRef};

use super::engine::Pair;
use super::error::StoreError;
use bytes::Bytes;
use mareedb_ipc::wire::{NodeId, decode};
use serde::{Deserialize, Deserializer, Serialize};

/// The value of a large version's garbage pair above format level 0. Other garbage pairs are empty.
pub(super) const LARGE: &[u8] = &[1];

/// A logged time that is never reached.
pub(super) const NEVER: u64 = u64::MAX;

/// The record of a client's idempotency key, or of the last key of a slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IdempotencyRecord {
    pub(super) fingerprint: u128,
    /// The logged time at which the key was used.
    pub(super) at: u64,
    pub(super) outcome: Bytes,
    /// The sequence number of a slot's last key, since format level 5. Other records end before this field.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "sequence_at_end")]
    pub(super) sequence: Option<u64>,
}

fn sequence_at_end<'de, D: Deserializer<'de>>(input: D) -> Result<Option<u64>, D::Error> {
    Ok(Option::<u64>::deserialize(input).unwrap_or_default())
}

/// A gateway's session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Session {
    pub(super) node: NodeId,
    pub(super) low_water: u64,
    /// Logged time of the last request.
    pub(super) used: u64,
}

pub(super) fn read<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, StoreError> {
    decode(bytes).map_err(|error| StoreError::Damaged(error.to_string()))
}

/// Returns a pair in the form that all replicas share, without the local marker for how its value is stored.
pub(super) fn canonical((key, value): Pair) -> Pair {
    if key.first() == Some(&b'g') {
        return (key, Bytes::new());
    }
    (key, value)
}
