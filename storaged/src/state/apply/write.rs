//! Puts and deletes single keys. Each write updates the current version, the history and the expiry index, and is
//! recorded for the chain and for watches.

use super::batch::Batch;
use super::bulk_delete::BulkDeletes;
use super::expiry_elsewhere::Report;
use super::{expiry, expiry_targets, retained_prefixes, shared_leases};
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::records::{self, Version, VersionRef};
use crate::state::values::large_bytes;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::expiry::Expiry;
use mareedb_ipc::wire::stable::local_query::ChangeKind;
use mareedb_planted::planted;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// Limits on the keys that one entry deletes or expires without naming them individually.
#[derive(Default)]
struct UnnamedLimits {
    keys: usize,
    key_bytes: usize,
    /// Their values are held in memory for the history.
    value_bytes: usize,
}

const NATIVE_LIMITS: UnnamedLimits = UnnamedLimits { keys: 4096, key_bytes: 1 << 20, value_bytes: 16 << 20 };

/// Below format level 5, these also limit an etcd delete, which clients cannot divide into parts.
const ETCD_LIMITS: UnnamedLimits = UnnamedLimits { keys: 100_000, key_bytes: 16 << 20, value_bytes: 128 << 20 };

/// The size of the replaced versions that an etcd request holds in memory.
const REPLACED_BYTES_HELD: usize = if cfg!(test) { 1 << 20 } else { 16 << 20 };

/// The cause of a change to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    Request,
    Expiry,
}

/// A put, or the deletion of an existing key.
pub(super) struct KeyWrite {
    pub(super) key: Bytes,
    /// The new value, or `None` for a deletion. It is empty if [`put_copy`] has released it.
    pub(super) value: Option<Bytes>,
    cause: Cause,
    /// The change in the number of keys.
    pub(super) delta: i64,
    /// Set if the entry changes this etcd key again, so that only watches see this write. It holds a number that is
    /// unique in the entry, and the encoded version of a put.
    pub(super) interim: Option<Box<(u32, Bytes)>>,
    /// Whether the history has a separate pair for this deletion.
    has_deletion_pair: bool,
}

impl KeyWrite {
    fn new(key: Bytes, value: Option<Bytes>, cause: Cause, delta: i64) -> KeyWrite {
        KeyWrite { key, value, cause, delta, interim: None, has_deletion_pair: false }
    }

    pub(super) fn kind(&self) -> ChangeKind {
        ChangeKind { is_deletion: self.value.is_none(), is_expiry: self.cause == Cause::Expiry }
    }
}

/// The writes of one entry. Apart from interim writes, each key appears once, because a key has only one
/// version per revision.
#[derive(Default)]
pub(super) struct WriteSet {
    limits: UnnamedLimits,
    /// The writes in the order in which they were made.
    pub(super) writes: Vec<KeyWrite>,
    /// The ranges that are deleted when the entry is committed.
    pub(super) bulk: BulkDeletes,
    /// The replaced versions that are read again when the entry is committed, each as its tree key in the history and
    /// in the batch's base. If this is `None`, all of them are held in memory.
    pub(super) unheld: Option<Vec<(Vec<u8>, Vec<u8>)>>,
    /// The position of each key's last write in `writes`. It is filled lazily, because most entries never query it.
    keys: BTreeMap<Bytes, usize>,
    /// The number of `writes` that `keys` covers.
    indexed: usize,
    key_bytes: usize,
    superseded_bytes: usize,
    /// The keys written by the `on_expiry` puts of other keys.
    pub(super) put_on_expiry: BTreeSet<Bytes>,
    /// The due keys that the entry leaves to a transaction across partitions.
    pub(super) elsewhere: Report,
    /// The number and size of the keys that the entry has counted or sorted.
    pub(super) scanned: (usize, usize),
}

impl WriteSet {
    pub(super) fn new(state: &records::StateRecord) -> WriteSet {
        WriteSet { limits: if state.etcd.is_some() { ETCD_LIMITS } else { NATIVE_LIMITS }, ..WriteSet::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    fn update_index(&mut self) {
        let first = std::mem::replace(&mut self.indexed, self.writes.len());
        self.keys.extend(self.writes[first..].iter().map(|write| write.key.clone()).zip(first..));
    }

    fn last_position_of(&mut self, key: &[u8]) -> Option<usize> {
        self.update_index();
        self.keys.get(key).copied()
    }

    pub(super) fn contains(&mut self, key: &[u8]) -> bool {
        self.last_position_of(key).is_some()
    }

    /// Returns the number of written keys in `[start, end)`. An empty `end` means no upper bound.
    pub(super) fn count_in(&mut self, start: &[u8], end: &[u8]) -> usize {
        self.update_index();
        let from_start = self.keys.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
        from_start.take_while(|(key, _)| end.is_empty() || &key[..] < end).count()
    }

    /// Returns the size of the versions that the entry has replaced or deleted.
    pub(super) fn superseded_bytes(&self) -> usize {
        self.superseded_bytes
    }

    /// Marks a key's last write, which has written `version`, as an interim one. Returns its delta, which the next
    /// write takes over.
    fn make_interim(&mut self, key: &[u8], version: &Bytes) -> Option<i64> {
        let at = self.last_position_of(key)?;
        let number = u32::try_from(at).expect("a request names fewer keys, and its other deletes are bulk deletes");
        self.writes[at].interim = Some(Box::new((number, version.clone())));
        Some(std::mem::take(&mut self.writes[at].delta))
    }

    /// Returns whether the entry has reached its limit for deleting or expiring unnamed keys.
    pub(super) fn is_full(&self) -> bool {
        self.writes.len() >= self.limits.keys
            || self.key_bytes >= self.limits.key_bytes
            || self.superseded_bytes >= self.limits.value_bytes
    }

    /// Returns the number of further writes after which the entry [is full](Self::is_full) at the latest.
    pub(super) fn remaining_keys(&self) -> usize {
        self.limits.keys.saturating_sub(self.writes.len())
    }

    /// Returns the number of keys that were written, counted or sorted. Each KiB of their values counts as a further
    /// one.
    pub(super) fn work(&self) -> usize {
        self.writes.len() + self.scanned.0 + (self.scanned.1 + self.superseded_bytes) / 1024
    }

    /// Returns whether further deletes should be bulk deletes. This decides how their work is counted (WORK-1).
    pub(super) fn is_large(&self) -> bool {
        self.writes.len() >= if cfg!(test) { 4 } else { 4096 } || self.key_bytes + self.superseded_bytes >= 4 << 20
    }

    pub(super) fn clear(&mut self) {
        self.writes.clear();
        self.bulk = BulkDeletes::default();
        self.unheld = None;
        self.keys.clear();
        self.indexed = 0;
        self.put_on_expiry.clear();
        self.elsewhere = Report::default();
        (self.key_bytes, self.superseded_bytes, self.scanned) = (0, 0, (0, 0));
    }
}

/// Returns the bytes that a key and its value count towards the quota.
pub(crate) fn size(key: &[u8], value: Option<&[u8]>) -> u64 {
    (key.len() + value.map_or(0, <[u8]>::len)) as u64
}

/// Returns the current version of a key.
pub(super) fn current(batch: &Batch, key: &[u8]) -> Result<Option<Version>, StoreError> {
    batch.get(&keys::current(key))?.map(|raw| Version::decode(&raw)).transpose()
}

/// Returns whether a key is in a lock's queue, that is, it is named `NAME/LEASE` and attached to that lease.
pub(crate) fn is_in_lock_queue(key: &[u8], expiry: Option<&Expiry>) -> bool {
    expiry.is_some_and(|expiry| expiry.lease != 0 && key.ends_with(format!("/{}", expiry.lease).as_bytes()))
}

/// Writes a key at the entry's revision. Its lease, if any, must be live.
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
    // LEASE-7: the creation revision of a lock key is both its fencing token and its queue position. A key that leaves
    // or enters the queue counts as newly created, so that its old token fails and it cannot overtake the holder.
    let continued = old.as_ref().filter(|old| {
        planted!(LockTokensKept => return true);
        batch.state.legacy().keeps_lock_tokens()
            || batch.state.etcd.is_some()
            || is_in_lock_queue(key, old.expiry.as_deref()) == is_in_lock_queue(key, expiry.as_deref())
    });
    let new = Version {
        create: continued.map_or(revision, |old| old.create),
        modified: revision,
        version: continued.map_or(1, |old| old.version + 1),
        value: Some(value.clone()),
        expiry,
        user: batch.user.clone(),
    };
    let old = old.as_ref().zip(before.as_ref());
    if let Some((old, raw)) = old {
        supersede(batch, key, old, raw, revision)?;
    }
    let write = KeyWrite::new(key.clone(), new.value.clone(), cause, before.is_none().into());
    retained_prefixes::record_change(batch, &write, old);
    set_current(batch, current, before.as_ref(), &new, write);
    Ok(())
}

/// Like [`put`], for an etcd key that keeps its value. A small request can copy more values than fit in memory, so the
/// value is read again whenever it is needed (ETCD-32).
pub(super) fn put_copy(
    batch: &mut Batch,
    key: &Bytes,
    value: &Bytes,
    expiry: Option<Box<Expiry>>,
) -> Result<(), StoreError> {
    let current = keys::current(key);
    // What an earlier entry of the batch has written is limited by the size of a batch.
    let is_stored = !batch.has_changed(&current);
    put(batch, key, value, expiry, Cause::Request)?;
    if is_stored {
        batch.release_copy(current)?;
        batch.written.writes.last_mut().expect("the put has been recorded").value = Some(Bytes::new());
    }
    Ok(())
}

/// Writes a version from a backup unchanged. The key must not exist.
pub(super) fn restore(batch: &mut Batch, key: &Bytes, version: &Version) {
    let write = KeyWrite::new(key.clone(), version.value.clone(), Cause::Request, 1);
    set_current(batch, keys::current(key), None, version, write);
}

/// A change that the last revision of an imported etcd has made.
pub(super) struct RestoredEvent {
    pub(super) key: Bytes,
    pub(super) is_put: bool,
}

/// Reports changes that a restore has already stored to watches, at the entry's revision.
pub(super) fn list_restored(batch: &mut Batch, events: Vec<RestoredEvent>) {
    let write = |RestoredEvent { key, is_put }| KeyWrite::new(key, is_put.then(Bytes::new), Cause::Request, 0);
    batch.list_changes(&Vec::from_iter(events.into_iter().map(write)));
}

fn set_current(batch: &mut Batch, current: Vec<u8>, before: Option<&Bytes>, new: &Version, write: KeyWrite) {
    batch.state.data_bytes += size(&write.key, new.value.as_deref());
    if let Some(expiry) = &new.expiry {
        expiry::attach(batch, &write.key, expiry);
    }
    batch.replace(current, before, Some(new.encode()));
    record_write(batch, write);
}

fn record_write(batch: &mut Batch, write: KeyWrite) {
    batch.written.key_bytes += write.key.len();
    batch.written.writes.push(write);
}

/// Deletes a key at the entry's revision. Returns whether it existed.
pub(super) fn delete(batch: &mut Batch, key: &Bytes, cause: Cause) -> Result<bool, StoreError> {
    batch.get(&keys::current(key))?.map_or(Ok(false), |raw| delete_version(batch, key, raw, cause).map(|()| true))
}

/// Deletes a key whose current version is `raw`.
pub(super) fn delete_version(batch: &mut Batch, key: &Bytes, raw: Bytes, cause: Cause) -> Result<(), StoreError> {
    let (revision, current) = (batch.state.clock, keys::current(key));
    let old = VersionRef::decode(&raw)?;
    let has_end_revision = supersede(batch, key, &old, &raw, revision)?;
    batch.replace(current, Some(&raw), None);
    let write = KeyWrite::new(key.clone(), None, cause, -1);
    retained_prefixes::record_change(batch, &write, Some((&old, &raw)));
    record_write(batch, write);
    if !has_end_revision {
        add_deletion(batch, key, &old);
    }
    Ok(())
}

/// Adds a pair to the history that marks a key as deleted at the entry's revision. The deletion is the last write.
fn add_deletion(batch: &mut Batch, key: &[u8], old: &VersionRef<'_>) {
    batch.written.writes.last_mut().expect("the deletion has been recorded").has_deletion_pair = true;
    let revision = batch.state.clock;
    let deletion = Version {
        create: old.create,
        modified: revision,
        version: old.version,
        value: None,
        expiry: None,
        user: String::new(),
    };
    let history = keys::history(key, revision);
    // A deletion counts as superseded immediately, because it leaves no current version.
    batch.add_history(keys::garbage(revision, &history), Bytes::new());
    batch.add_history(history, deletion.encode());
}

/// Puts an etcd key that the entry has deleted. The key counts as created.
pub(super) fn put_deleted(
    batch: &mut Batch,
    key: &Bytes,
    value: &Bytes,
    expiry: Option<Box<Expiry>>,
) -> Result<(), StoreError> {
    let (revision, earlier_delta) = (batch.state.clock, batch.written.make_interim(key, &Bytes::new()).unwrap_or(0));
    if batch.written.last_position_of(key).is_some_and(|at| batch.written.writes[at].has_deletion_pair) {
        // The new version will need this key in the history.
        let deletion = keys::history(key, revision);
        batch.withdraw_history(&[keys::garbage(revision, &deletion), deletion]);
    }
    put(batch, key, value, expiry, Cause::Request)?;
    batch.written.writes.last_mut().expect("the put has been recorded").delta += earlier_delta;
    Ok(())
}

/// Deletes an etcd key whose current version is `raw`, which the entry may have put.
pub(super) fn delete_any(batch: &mut Batch, key: &Bytes, raw: Bytes) -> Result<(), StoreError> {
    let version = VersionRef::decode(&raw)?;
    let is_own = version.modified == batch.state.clock;
    let Some(delta) = is_own.then(|| batch.written.make_interim(key, &raw)).flatten() else {
        return delete_version(batch, key, raw, Cause::Request);
    };
    // No revision shows this version, so it does not enter the history. The one that it replaced is there already.
    release_version(batch, key, &version)?;
    batch.replace(keys::current(key), Some(&raw), None);
    record_write(batch, KeyWrite::new(key.clone(), None, Cause::Request, delta - 1));
    add_deletion(batch, key, &version);
    Ok(())
}

/// Removes a key that belongs to another partition, without recording a change. `raw` is its encoded version.
pub(super) fn remove_foreign(batch: &mut Batch, key: &[u8], raw: &Bytes) -> Result<(), StoreError> {
    let old = VersionRef::decode(raw)?;
    if let Some(expiry) = old.expiry.as_ref().filter(|expiry| expiry.lease != 0) {
        shared_leases::on_key_moved(batch, expiry.lease, key)?;
    }
    if raw.len() >= large_bytes() && batch.state.legacy().frees_large_values_through_history() {
        supersede(batch, key, &old, raw, batch.state.clock)?;
    } else {
        release_version(batch, key, &old)?;
    }
    batch.replace(keys::current(key), Some(raw), None);
    Ok(())
}

/// Deletes a key, whose version is `raw`, without keeping that version in the history.
pub(super) fn erase(batch: &mut Batch, key: &[u8], raw: &Bytes) -> Result<(), StoreError> {
    release_version(batch, key, &VersionRef::decode(raw)?)?;
    batch.replace(keys::current(key), Some(raw), None);
    record_write(batch, KeyWrite::new(Bytes::copy_from_slice(key), None, Cause::Request, -1));
    Ok(())
}

/// Removes a version that is no longer current from the data size and from the expiry or lease index.
fn release_version(batch: &mut Batch, key: &[u8], old: &VersionRef<'_>) -> Result<(), StoreError> {
    // SM-5: the version was counted when it was written.
    let left = batch.state.data_bytes.checked_sub(size(key, old.value));
    batch.state.data_bytes =
        left.ok_or_else(|| StoreError::Damaged("SM-5: the recorded data size is less than the actual size".into()))?;
    if let Some(expiry) = &old.expiry {
        expiry::detach(batch, key, expiry)?;
        expiry_targets::untrack(batch, key, expiry)?;
    }
    Ok(())
}

/// Moves the current version into the history, with its encoding `raw` unchanged.
///
/// Returns whether the history key records the superseding revision. If it does not, a deletion needs a separate pair.
fn supersede(
    batch: &mut Batch,
    key: &[u8],
    old: &VersionRef<'_>,
    raw: &Bytes,
    revision: Revision,
) -> Result<bool, StoreError> {
    release_version(batch, key, old)?;
    batch.written.superseded_bytes += raw.len();
    batch.superseded_bytes += (key.len() + raw.len()) as u64;
    let is_individual = batch.state.legacy().removes_old_versions_individually();
    // Compaction drops small versions. Large ones are removed individually, because value files track their usage
    // (SM-13).
    if !is_individual && raw.len() < large_bytes() {
        let history = keys::superseded(key, old.modified, revision);
        add_replaced(batch, history, key, raw);
        return Ok(true);
    }
    let history = keys::history(key, old.modified);
    let garbage = if is_individual { &[] } else { records::LARGE };
    batch.add_history(keys::garbage(revision, &history), Bytes::from_static(garbage));
    add_replaced(batch, history, key, raw);
    Ok(false)
}

/// Adds a key's current version `raw` to the history. A small request can replace more versions than fit in memory.
fn add_replaced(batch: &mut Batch, history: Vec<u8>, key: &[u8], raw: &Bytes) {
    let current = (batch.written.superseded_bytes > REPLACED_BYTES_HELD).then(|| keys::current(key));
    let current = current.filter(|current| !batch.has_changed(current));
    if let Some((unheld, current)) = batch.written.unheld.as_mut().zip(current) {
        unheld.push((history, current));
    } else {
        batch.add_history(history, raw.clone());
    }
}
