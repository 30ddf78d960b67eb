//! Writes and deletes one key: its new version, the old one in the history, its expiry, and what the chain and watches learn of it.

use super::batch::Batch;
use super::{expiry, retained_prefixes};
use crate::state::error::StoreError;
use crate::state::failpoint::{Failpoint, failpoint};
use crate::state::keys;
use crate::state::records::{self, Version, VersionRef};
use crate::state::values::large_bytes;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::lasting::command::PARTITION_LEVEL;
use mareedb_ipc::wire::lasting::expiry::Expiry;
use mareedb_ipc::wire::lasting::inquiry::ChangeKind;
use std::collections::BTreeSet;

/// Keys that one entry deletes or ends, unless it names each of them.
const UNNAMED_KEYS_MAX: usize = 4096;
/// Bytes of those keys.
const UNNAMED_KEY_BYTES_MAX: usize = 1 << 20;
/// Bytes of their values, which are in memory for the history.
const UNNAMED_VALUE_BYTES_MAX: usize = 16 << 20;

/// Why a key changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    Request,
    Expiry,
}

/// A put, or the deletion of a key that was there.
pub(super) struct KeyWrite {
    pub(super) key: Bytes,
    /// `None`: a deletion.
    pub(super) value: Option<Bytes>,
    cause: Cause,
}

impl KeyWrite {
    pub(super) fn kind(&self) -> ChangeKind {
        ChangeKind { is_deletion: self.value.is_none(), is_expiry: self.cause == Cause::Expiry }
    }
}

/// What an entry has written. A key has one version a revision, so it is here once.
#[derive(Default)]
pub(super) struct Written {
    writes: Vec<KeyWrite>,
    /// The keys of the first so many writes: most entries never ask.
    keys: BTreeSet<Bytes>,
    key_bytes: usize,
    superseded_bytes: usize,
    /// The keys that it has put since others have ended.
    pub(super) put_by_ends: BTreeSet<Bytes>,
    /// How many keys it has counted or sorted, and their bytes.
    pub(super) scanned: (usize, usize),
}

impl Written {
    pub(super) fn has(&mut self, key: &[u8]) -> bool {
        let new = &self.writes[self.keys.len()..];
        self.keys.extend(new.iter().map(|write| write.key.clone()));
        self.keys.contains(key)
    }

    /// Whether the entry may delete or end no more keys that it does not name.
    pub(super) fn is_full(&self) -> bool {
        self.writes.len() >= UNNAMED_KEYS_MAX
            || self.key_bytes >= UNNAMED_KEY_BYTES_MAX
            || self.superseded_bytes >= UNNAMED_VALUE_BYTES_MAX
    }

    /// All writes. Nothing but [`Written::clear`] may follow.
    pub(super) fn in_key_order(&mut self) -> &[KeyWrite] {
        self.writes.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        &self.writes
    }

    pub(super) fn clear(&mut self) {
        self.writes.clear();
        self.keys.clear();
        self.put_by_ends.clear();
        (self.key_bytes, self.superseded_bytes, self.scanned) = (0, 0, (0, 0));
    }
}

/// The bytes of a key that count for the quota.
pub(crate) fn size(key: &[u8], value: Option<&[u8]>) -> u64 {
    (key.len() + value.map_or(0, <[u8]>::len)) as u64
}

/// The current version of a key.
pub(super) fn current(batch: &Batch, key: &[u8]) -> Result<Option<Version>, StoreError> {
    batch.get(&keys::current(key))?.map(|raw| Version::decode(&raw)).transpose()
}

/// Whether a key with this expiry is in the queue of a lock: it is called `NAME/LEASE`, and is attached to that lease.
pub(crate) fn is_in_lock_queue(key: &[u8], expiry: Option<&Expiry>) -> bool {
    expiry.is_some_and(|expiry| expiry.lease != 0 && key.ends_with(format!("/{}", expiry.lease).as_bytes()))
}

/// Writes a key at the entry's revision. Its lease, if it has one, lives.
pub(super) fn put(
    batch: &mut Batch,
    key: &Bytes,
    value: &Bytes,
    expiry: Option<Box<Expiry>>,
    cause: Cause,
) -> Result<(), StoreError> {
    let revision = batch.state.clock;
    let current = keys::current(key);
    let before = batch.get(&current)?;
    let old = before.as_deref().map(VersionRef::decode).transpose()?;
    // LEASE-7: the creation revision of a lock's key is its fencing token and its place in the queue. A key that leaves or enters the queue
    // counts as created anew, so that its old token fails and it does not get ahead of the holder.
    let continued = old.as_ref().filter(|old| {
        batch.state.level < PARTITION_LEVEL
            || failpoint(Failpoint::LockTokensKept)
            || is_in_lock_queue(key, old.expiry.as_deref()) == is_in_lock_queue(key, expiry.as_deref())
    });
    let new = Version {
        create: continued.map_or(revision, |old| old.create),
        modified: revision,
        version: continued.map_or(1, |old| old.version + 1),
        value: Some(value.clone()),
        expiry,
        by: batch.by.clone(),
    };
    let old = old.as_ref().zip(before.as_ref());
    if let Some((old, raw)) = old {
        supersede(batch, key, old, raw, revision)?;
    }
    let write = KeyWrite { key: key.clone(), value: new.value.clone(), cause };
    retained_prefixes::keep(batch, &write, old);
    set_current(batch, current, before.as_ref(), &new, write);
    Ok(())
}

/// Writes a key that is absent as a backup has it.
pub(super) fn restore(batch: &mut Batch, key: &Bytes, version: &Version) {
    let write = KeyWrite { key: key.clone(), value: version.value.clone(), cause: Cause::Request };
    set_current(batch, keys::current(key), None, version, write);
}

fn set_current(batch: &mut Batch, current: Vec<u8>, before: Option<&Bytes>, new: &Version, write: KeyWrite) {
    batch.state.data_bytes += size(&write.key, new.value.as_deref());
    if let Some(expiry) = &new.expiry {
        expiry::attach(batch, &write.key, expiry);
    }
    batch.replace(current, before, Some(new.encode()));
    note(batch, write);
}

fn note(batch: &mut Batch, write: KeyWrite) {
    batch.written.key_bytes += write.key.len();
    batch.written.writes.push(write);
}

/// Deletes a key at the entry's revision. Returns whether it was there.
pub(super) fn delete(batch: &mut Batch, key: &Bytes, cause: Cause) -> Result<bool, StoreError> {
    let revision = batch.state.clock;
    let current = keys::current(key);
    let Some(raw) = batch.get(&current)? else {
        return Ok(false);
    };
    let old = VersionRef::decode(&raw)?;
    let is_said = supersede(batch, key, &old, &raw, revision)?;
    batch.replace(current, Some(&raw), None);
    let write = KeyWrite { key: key.clone(), value: None, cause };
    retained_prefixes::keep(batch, &write, Some((&old, &raw)));
    note(batch, write);
    if is_said {
        return Ok(true);
    }
    let deletion = Version {
        create: old.create,
        modified: revision,
        version: old.version,
        value: None,
        expiry: None,
        by: String::new(),
    };
    let history = keys::history(key, revision);
    // A deletion is superseded at once: no current version is left.
    batch.add_history(keys::garbage(revision, &history), Bytes::new());
    batch.add_history(history, deletion.encode());
    Ok(true)
}

/// Removes a key of another partition, whose version is `raw`. That is no change to anybody.
pub(super) fn forget(batch: &mut Batch, key: &[u8], raw: &Bytes) -> Result<(), StoreError> {
    let old = VersionRef::decode(raw)?;
    if raw.len() >= large_bytes() {
        // Its file learns by the history that it is not used any more (SM-13).
        supersede(batch, key, &old, raw, batch.state.clock)?;
    } else {
        uncount(batch, key, &old)?;
    }
    batch.replace(keys::current(key), Some(raw), None);
    Ok(())
}

/// Deletes a key, whose version is `raw`, without keeping that version in the history.
pub(super) fn erase(batch: &mut Batch, key: &[u8], raw: &Bytes) -> Result<(), StoreError> {
    uncount(batch, key, &VersionRef::decode(raw)?)?;
    batch.replace(keys::current(key), Some(raw), None);
    note(batch, KeyWrite { key: Bytes::copy_from_slice(key), value: None, cause: Cause::Request });
    Ok(())
}

/// Takes a version that is current no longer out of the bytes, and out of what can end.
fn uncount(batch: &mut Batch, key: &[u8], old: &VersionRef<'_>) -> Result<(), StoreError> {
    // SM-5: it was counted when it was written.
    let left = batch.state.data_bytes.checked_sub(size(key, old.value));
    batch.state.data_bytes = left.ok_or_else(|| StoreError::Damaged("SM-5: less is counted than is there".into()))?;
    if let Some(expiry) = &old.expiry {
        expiry::detach(batch, key, expiry);
    }
    Ok(())
}

/// Moves the current version into the history. `raw` is its encoding, which stays. Returns whether its key there says when that was: else a
/// deletion needs a pair of its own.
fn supersede(
    batch: &mut Batch,
    key: &[u8],
    old: &VersionRef<'_>,
    raw: &Bytes,
    revision: Revision,
) -> Result<bool, StoreError> {
    uncount(batch, key, old)?;
    batch.written.superseded_bytes += raw.len();
    batch.superseded_bytes += (key.len() + raw.len()) as u64;
    let has_level = batch.state.level > 0;
    // Merges drop small ones. Large ones are removed one by one, since their files count them (SM-13); releases before level 1 know no others.
    if has_level && raw.len() < large_bytes() {
        let history = keys::superseded(key, old.modified, revision);
        batch.add_history(history, raw.clone());
        return Ok(true);
    }
    let history = keys::history(key, old.modified);
    let garbage = if has_level { records::LARGE } else { &[] };
    batch.add_history(keys::garbage(revision, &history), Bytes::from_static(garbage));
    batch.add_history(history, raw.clone());
    Ok(false)
}
