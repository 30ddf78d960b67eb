//! Counts a replica's tree anew, for the simulation. The digest that replicas compare is updated with each change, so that it does not show
//! a key which a merge, a restart or a snapshot lost.

use super::Store;
use crate::state::error::StoreError;
use crate::state::records::{self, StateRecord, Version, digest};
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::lasting::command::Rules;
use std::ops::Bound;

impl Store {
    /// Compares the tree's digest and bytes with those of the state record (DET-1, SM-5), and what is kept in memory with the tree (SM-11, SM-12).
    ///
    /// # Errors
    /// They differ, or the tree cannot be read.
    pub fn recount(&self, group: GroupId) -> Result<(), StoreError> {
        let replica = self.replica(group)?;
        replica.check_memory()?;
        let (pin, _) = replica.pin();
        let state = StateRecord::read(&pin, &Rules::default())?;
        let (mut digest, mut data_bytes) = (0_u128, 0);
        for pair in pin.range(Bound::Unbounded, Bound::Unbounded) {
            let (key, value) = records::common(pair?);
            if !records::is_record(&key, &value) {
                return Err(StoreError::Damaged("a pair is no record".into()));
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
            "it holds {data_bytes} bytes of digest {digest:032x}, and {} of {:032x} are counted",
            state.data_bytes, state.digest
        )))
    }
}
