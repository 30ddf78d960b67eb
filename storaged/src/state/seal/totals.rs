//! Counts a state anew, pair by pair, and compares it with what its state record says: for received snapshots, and for seals.

use crate::state::chain::TilesCheck;
use crate::state::engine;
use crate::state::records::{self, StateRecord, VersionRef, digest};
use mareedb_ipc::wire::lasting::log::KeyRange;

/// What a state record says of the pairs beside it.
#[derive(Clone, Default)]
pub(crate) struct Totals {
    digest: u128,
    data_bytes: u64,
    idempotency_keys: u64,
    elections: u64,
    tiles: TilesCheck,
}

impl Totals {
    /// Checks the next pair in key order, and counts it.
    ///
    /// # Errors
    /// What is wrong with it.
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8], range: &KeyRange) -> Result<(), String> {
        if key.len() > engine::KEY_BYTES_MAX || !records::is_record(key, value) {
            return Err("a pair is no record".into());
        }
        match key[0] {
            b'd' => {
                if !range.contains(&key[1..]) {
                    return Err("a key outside the range".into());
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

    /// Checks that the pairs are the state of this record: DET-1, SM-5, TL-1, and that none is missing (SM-8).
    ///
    /// # Errors
    /// What differs.
    pub(crate) fn check(&self, state: &StateRecord) -> Result<(), String> {
        if (self.digest, self.data_bytes) != (state.digest, state.data_bytes)
            || (self.idempotency_keys, self.elections) != (state.idempotency_keys, state.elections)
        {
            return Err("it is not the state that its record describes".into());
        }
        if !self.tiles.is_chain(state.chain.as_ref()) {
            return Err("its leaves are not the chain that its record describes".into());
        }
        Ok(())
    }
}
