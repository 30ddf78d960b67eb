//! Keeps the cursors of an outgoing snapshot short. A chunk cannot hold a long etcd key as its pair and as its cursor.

use crate::state::error::StoreError;
use crate::state::keys;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;

/// Starts a cursor that stands for a long key. It is not a keyspace.
const REFERENCE: u8 = 0xff;
/// The number of keys that are remembered: the next cursor, and the previous one in case its chunk is requested again.
const KEYS_MAX: usize = 2;

/// The long keys at which the last chunks have ended, newest first, each with its cursor.
#[derive(Default)]
pub(super) struct Cursors(Mutex<VecDeque<(Bytes, Vec<u8>)>>);

impl Cursors {
    /// Returns the cursor of the chunk that starts at `key`.
    pub(super) fn cursor(&self, key: Vec<u8>) -> Bytes {
        if !keys::is_long_tree_key(&key) {
            return key.into();
        }
        let cursor = Bytes::from([&[REFERENCE][..], &mareedb_trust::hash::sha256(&[&key])].concat());
        let mut known = self.0.lock();
        if known.iter().all(|(other, _)| *other != cursor) {
            known.truncate(KEYS_MAX - 1);
            known.push_front((cursor.clone(), key));
        }
        cursor
    }

    /// Returns the key at which a cursor's chunk starts.
    pub(super) fn key(&self, cursor: &[u8]) -> Result<Vec<u8>, StoreError> {
        if keys::is_long_tree_key(cursor) {
            return Err(StoreError::Rejected("the snapshot cursor is too long".into()));
        }
        if cursor.first() != Some(&REFERENCE) {
            return Ok(cursor.to_vec());
        }
        let key = self.0.lock().iter().find(|(known, _)| known == cursor).map(|(_, key)| key.clone());
        key.ok_or_else(|| StoreError::Rejected("the snapshot cursor is outdated".into()))
    }
}
