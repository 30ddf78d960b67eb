//! Removes the records of an abandoned restore, or the data that a restore replaces, so that the next restore starts
//! from an empty group. Requires format level 4.

use super::batch::Batch;
use super::{dedup, expiry, write};
use crate::state::error::StoreError;
use crate::state::tree::after_prefix;
use bytes::Bytes;

/// Limits on the number of pairs and bytes that one log entry removes from a keyspace.
const PAIRS_MAX: usize = if cfg!(test) { 2 } else { 16_384 };
const BYTES_MAX: usize = 16 << 20;

/// Removes the next chunk of records, and clears `has_abandoned_restore` once none are left.
pub(super) fn remove_next_chunk(batch: &mut Batch) -> Result<(), StoreError> {
    let state = &mut batch.state;
    // WATCH-5: the removals are not recorded as changes, so readers of earlier revisions have to start again.
    (state.oldest, state.extension.changes_since) = (state.clock, state.clock);
    state.extension.retained.clear();
    if let Some(etcd) = &mut state.etcd {
        etcd.imported = Default::default();
    }
    // Keys are removed before their leases, so that the state stays valid if this restore is abandoned too.
    let is_empty = remove_from(batch, b"d", |batch, key, raw| write::erase(batch, &key[1..], raw))?
        && remove_from(batch, b"l", expiry::erase_lease)?
        // In BFT mode idempotency keys are not restored, and those that exist protect against replays.
        && (batch.state.is_bft || remove_from(batch, b"i", dedup::erase_key)?);
    if is_empty {
        // Old versions of keys that have since expired would otherwise reappear as the history of restored keys.
        batch.remove_history()?;
        batch.state.partition.has_abandoned_restore = false;
    }
    Ok(())
}

/// Passes the first pairs of a keyspace to `remove`. Returns `true` if it reached the end of the keyspace.
fn remove_from(
    batch: &mut Batch,
    space: &[u8],
    remove: impl Fn(&mut Batch, &[u8], &Bytes) -> Result<(), StoreError>,
) -> Result<bool, StoreError> {
    let (mut pairs, mut bytes, mut is_exhausted) = (Vec::new(), 0, true);
    batch.scan(space.to_vec(), after_prefix(space), |key, value| {
        bytes += key.len() + value.len();
        pairs.push((key, value));
        is_exhausted = pairs.len() < PAIRS_MAX && bytes < BYTES_MAX;
        Ok(is_exhausted)
    })?;
    pairs.iter().try_for_each(|(key, value)| remove(batch, key, value))?;
    Ok(is_exhausted)
}
