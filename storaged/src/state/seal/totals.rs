//! Recomputes the totals of a state from its pairs and compares them with its state record. Used for received snapshots
//! and for seals.

use crate::state::chain::TilesCheck;
use crate::state::keys;
use crate::state::records::{self, StateRecord, VersionRef, digest};
use mareedb_ipc::wire::stable::log::KeyRange;

/// Totals over the pairs of a state, which must match its state record.
#[derive(Clone, Default)]
pub(crate) struct Totals {
    digest: u128,
    data_bytes: u64,
    idempotency_keys: u64,
    elections: u64,
    tiles: TilesCheck,
}

impl Totals {
    /// Validates and counts the next pair in key order.
    ///
    /// # Errors
    /// Returns a description of the problem if the pair is invalid.
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8], range: &KeyRange) -> Result<(), String> {
        if key.len() > keys::TREE_KEY_BYTES_MAX || !records::is_valid_record(key, value) {
            return Err("a key-value pair is not a valid record".into());
        }
        match key[0] {
            b'd' => {
                if !range.contains(&key[1..]) {
                    return Err("a key is outside the replica's range".into());
                }
                let version = VersionRef::decode(value).map_err(|error| error.to_string())?;
                let bytes = key.len() - 1 + version.value.map_or(0, <[u8]>::len);
                self.data_bytes = self.data_bytes.saturating_add(bytes as u64);
            }
            b'i' => self.idempotency_keys += 1,
            b't' => self.tiles.add(key, value)?,
            b'v' => self.elections += 1,
            _ => {}
        }
        if digest::is_in_digest(key) {
            self.digest = self.digest.wrapping_add(digest::pair_hash(key, value));
        }
        Ok(())
    }

    /// Checks that the pairs match the state record (DET-1, SM-5, TL-1) and that none is missing (SM-8).
    ///
    /// # Errors
    /// Returns a description of the mismatch.
    pub(crate) fn check(&self, state: &StateRecord) -> Result<(), String> {
        if (self.digest, self.data_bytes) != (state.digest, state.data_bytes)
            || (self.idempotency_keys, self.elections) != (state.idempotency_keys, state.elections)
        {
            return Err("the data does not match the state record".into());
        }
        if !self.tiles.matches_chain(state.chain.as_ref()) {
            return Err("the chain's leaves do not match the state record".into());
        }
        Ok(())
    }
}
