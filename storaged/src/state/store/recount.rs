//! Recomputes a replica's digest from its tree, for the simulation. The regular digest is updated incrementally, so it
//! does not reveal a key lost by a compaction, restart or snapshot.

use super::Store;
use crate::state::error::StoreError;
use crate::state::records::{self, StateRecord, Version, digest};
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::stable::command::Rules;
use std::ops::Bound;

impl Store {
    /// Verifies the tree's digest and data size against the state record (DET-1, SM-5), and the in-memory caches
    /// against the tree (SM-11, SM-12).
    ///
    /// # Errors
    /// Returns an error on a mismatch, or if the tree cannot be read.
    pub fn recount(&self, group: GroupId) -> Result<(), StoreError> {
        let replica = self.replica(group)?;
        replica.check_memory()?;
        let (pin, _) = replica.pin();
        let state = StateRecord::read(&pin, &Rules::default())?;
        let (mut digest, mut data_bytes) = (0_u128, 0);
        for pair in pin.range(Bound::Unbounded, Bound::Unbounded) {
            let (key, value) = records::canonical(pair?);
            if !records::is_valid_record(&key, &value) {
                return Err(StoreError::Damaged("a key-value pair is not a valid record".into()));
            }
            if digest::is_in_digest(&key) {
                digest = digest.wrapping_add(digest::pair_hash(&key, &value));
            }
            if key[0] == b'd' {
                let version = Version::decode(&value)?;
                data_bytes += (key.len() - 1 + version.value.map_or(0, |value| value.len())) as u64;
            }
        }
        if (digest, data_bytes) == (state.digest, state.data_bytes) {
            return Ok(());
        }
        Err(StoreError::Damaged(format!(
            "the tree has {data_bytes} bytes with digest {digest:032x}, but its \
             record has {} bytes with digest {:032x}",
            state.data_bytes, state.digest
        )))
    }
}
