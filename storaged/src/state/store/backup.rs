//! Reads a backup, a point-in-time image of all client-visible data, from a pinned state (ADR 42).
//!
//! Retained prefixes, leases and idempotency keys have no history, so they come first. User keys come last. A backup
//! that has reached them can continue without its pin, on any replica, for as long as its revision is readable. A
//! cursor is the key of the next pair.
//!
//! With several partitions, each has its own pin and is read at a common revision that all have reached. The etcd
//! key space has revisions of its own, and is read at its latest one.

use super::Store;
use super::snapshot::OpenSnapshot;
use crate::state::apply::expiry;
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::read::query::View;
use crate::state::read::range::{self, ReadPoint};
use crate::state::records::{self, IdempotencyRecord, Lease, StateRecord};
use crate::state::replica::{Replica, check_length};
use crate::state::tree::after_prefix;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{Item, Outcome};
use mareedb_ipc::wire::stable::forwarded::ReadError;
use mareedb_ipc::wire::stable::local_query::{BackupPoint, LocalQuery, LocalQueryError, LocalQueryResponse};
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::stable::log::SnapshotMeta;
use mareedb_ipc::wire::stable::restore::Record;
use mareedb_ipc::wire::{GroupId, RandomId, Revision};
use mareedb_planted::planted;
use std::collections::BTreeMap;
use std::ops::Bound;

/// The keyspaces that precede the user keys in a backup.
const SPACES: [u8; 2] = *b"li";
/// Maximum overhead of a record beyond its keys and values.
const RECORD_EXTRA_BYTES: usize = 64;

/// Maximum number of concurrent backups per node. Each one pins files and memory.
pub(crate) const PINS_MAX: usize = 4;

/// Returns the backup record of a key, with the TTL that remained at the backup point.
fn item_record(mut item: Item, state: &StateRecord, point: &BackupPoint) -> Record {
    if let Some(expiry) = &mut item.expiry {
        expiry.due_ms = expiry::remaining_ms(state, expiry.due_ms, point.clock_ms);
    }
    planted!(BackupOmitsValues => item.value.clear());
    Record::Item(item)
}

/// Converts a lease or idempotency pair into a backup record, or returns `None` if it is not backed up.
fn record(key: &[u8], value: &Bytes, state: &StateRecord, point: &BackupPoint) -> Result<Option<Record>, StoreError> {
    let damaged = || StoreError::Damaged("invalid key found during a backup".into());
    Ok(match key[0] {
        b'l' if !state.partition.owns_leases() => None,
        b'l' => {
            // RESTORE-8: an expired or revoked lease that may still have keys is recorded with no time left.
            let lease: Lease = records::read(value)?;
            if matches!(lease.sharing, Some(records::Sharing::Committed(at)) if at <= point.revision) {
                return Ok(None);
            }
            let remaining_ms = match lease.has_expired.is_some() || lease.closed_at().is_some() {
                true => 0,
                false => expiry::remaining_ms(state, expiry::lease_end_ms(state, &lease), point.clock_ms),
            };
            Some(Record::Lease {
                id: keys::parse_lease(key).ok_or_else(damaged)?,
                ttl_ms: lease.ttl_ms,
                remaining_ms,
                by: lease.user,
            })
        }
        b'i' => {
            let IdempotencyRecord { fingerprint, at, outcome, sequence } = records::read(value)?;
            let name = std::str::from_utf8(&key[1..]).map_err(|_| damaged())?;
            // ONCE-3: a slot is backed up as its last key, which a cluster at any format level can restore.
            let key = sequence.map_or_else(|| name.to_owned(), |sequence| keys::slot_key(name, sequence));
            // In BFT mode, record names and fingerprints are valid only for this cluster's validators.
            let is_kept = !state.is_bft && state.logged_ms.saturating_sub(at) <= state.rules.idempotency_ttl_ms;
            // The request's writes may be newer than the backup.
            let is_in_time = state.clock == point.revision
                || matches!(records::read(&outcome), Ok(Outcome::Done(result)) if result.revision <= point.revision);
            (is_kept && is_in_time).then_some(Record::IdempotencyKey { key, fingerprint, outcome })
        }
        _ => return Err(damaged()),
    })
}

/// An iterator over backup records, each with the cursor that points to it.
type Records<'a> = Box<dyn Iterator<Item = Result<(Vec<u8>, Record), StoreError>> + 'a>;

/// Returns the records of a pinned state, starting at `cursor`.
fn pinned<'a>(snapshot: &'a OpenSnapshot, point: &'a BackupPoint, cursor: &'a [u8]) -> Records<'a> {
    let spaces = SPACES.into_iter().skip_while(|space| cursor.first().is_some_and(|first| first != space));
    let pairs = spaces.flat_map(move |space| {
        let from = if cursor.first() == Some(&space) { cursor.to_vec() } else { vec![space] };
        snapshot.state.range(Bound::Included(from), after_prefix(&[space]))
    });
    let others = pairs.filter_map(move |pair| {
        let with_cursor = |(key, value): (Vec<u8>, Bytes)| {
            Ok(record(&key, &value, &snapshot.record, point)?.map(|record| (key, record)))
        };
        pair.and_then(with_cursor).transpose()
    });
    let range = snapshot.record.partition.range.clone().unwrap_or_else(KeyRange::full);
    let start = cursor.strip_prefix(b"d").unwrap_or_default().max(&range.start[..]);
    let items =
        range::items(&snapshot.state, start, &range.end, ReadPoint::recent(&snapshot.record, point.revision), false);
    Box::new(others.chain(item_records(items, &snapshot.record, point)))
}

fn item_records<'a>(
    items: impl Iterator<Item = Result<Item, StoreError>> + 'a,
    state: &'a StateRecord,
    point: &'a BackupPoint,
) -> Records<'a> {
    Box::new(items.map(move |item| item.map(|item| (keys::current(&item.key), item_record(item, state, point)))))
}

/// Returns the part of a pin id that all pins of one backup share.
fn backup_id(pin: RandomId) -> u128 {
    pin.0 >> u32::BITS
}

/// Appends records to `found` up to `bytes_max`, without leaving the page empty. Returns the page and the cursor of the
/// next record.
fn page(
    mut found: Vec<Record>,
    records: Records<'_>,
    bytes_max: usize,
) -> Result<(Vec<Record>, Option<Bytes>), StoreError> {
    let mut bytes = 0;
    for record in records {
        let (cursor, record) = record?;
        bytes += record.bytes() + RECORD_EXTRA_BYTES;
        if bytes > bytes_max && !found.is_empty() {
            return Ok((found, Some(cursor.into())));
        }
        found.push(record);
    }
    Ok((found, None))
}

/// Returns whether a pinned state lacks the entry at `min_index`. A rebuild may have installed an older state after the
/// query was validated.
fn is_behind(meta: &SnapshotMeta, min_index: u64) -> bool {
    meta.last_applied.map_or(0, |at| at.index) < min_index
}

impl Store {
    /// Pins the current state. The pin is released after the last page, or after ten idle minutes.
    pub(in crate::state) fn begin_backup(&self, group: GroupId, min_index: u64) -> Result<BackupPoint, StoreError> {
        let (pin, meta) = self.open_snapshot(group)?;
        self.limit_pins(pin);
        let state = &self.use_snapshot(pin)?.record;
        if state.partition.range.is_some() || state.extension.is_restoring() || is_behind(&meta, min_index) {
            // This happened after the query was validated, and the pin does not have all keys.
            self.close_snapshot(pin);
            return Err(StoreError::Rejected(
                "a split, a restore or a rebuild began while the backup was starting; retry the backup".into(),
            ));
        }
        Ok(BackupPoint { pin, revision: state.clock, clock_ms: state.extension.clock_ms, data_bytes: state.data_bytes })
    }

    /// Pins one of several partitions for a backup at `revision`. The inner error is a rejection of the query.
    pub(in crate::state) fn pin_backup(
        &self,
        local_query: &LocalQuery,
        backup: RandomId,
        revision: Revision,
    ) -> Result<Result<BackupPoint, ReadError>, StoreError> {
        let (opened, meta) = self.open_snapshot(local_query.group)?;
        let snapshot = self.use_snapshot(opened)?;
        self.close_snapshot(opened);
        let state = &snapshot.record;
        // A restore or a split may have begun after the query was validated.
        if state.extension.is_restoring() {
            return Ok(Err(ReadError::Restoring));
        }
        let epoch = state.partition.range.as_ref().map_or(local_query.epoch, |range| range.epoch);
        if epoch != local_query.epoch {
            return Ok(Err(ReadError::WrongEpoch { epoch }));
        }
        let revision = if state.etcd.is_some() { state.clock } else { revision };
        if revision > state.clock || is_behind(&meta, local_query.min_index) {
            return Ok(Err(ReadError::NotApplied));
        }
        if revision < state.oldest {
            return Ok(Err(ReadError::Compacted { oldest: state.oldest }));
        }
        let pin = RandomId(backup_id(backup) << u32::BITS | u128::from(local_query.group.0));
        let point = BackupPoint { pin, revision, clock_ms: state.extension.clock_ms, data_bytes: state.data_bytes };
        self.0.open_snapshots.lock().insert(pin, snapshot);
        self.limit_pins(pin);
        Ok(Ok(point))
    }

    pub(super) fn keep_backup_alive(&self, backup: RandomId) {
        let pins = self.0.backup_pins.lock().clone();
        for pin in pins.into_iter().filter(|pin| backup_id(*pin) == backup_id(backup)) {
            // The pin may already be closed.
            let _ = self.use_snapshot(pin);
        }
    }

    /// Registers a new pin. If there are too many backups, closes the least recently used one.
    fn limit_pins(&self, new: RandomId) {
        let mut pins = self.0.backup_pins.lock();
        let mut open = self.0.open_snapshots.lock();
        pins.retain(|pin| open.contains_key(pin));
        let mut last_used = BTreeMap::new();
        for pin in pins.iter().filter(|pin| backup_id(**pin) != backup_id(new)) {
            let used = *open[pin].last_used.lock();
            let last = last_used.entry(backup_id(*pin)).or_insert(used);
            *last = used.max(*last);
        }
        if last_used.len() >= PINS_MAX
            && let Some((idle, _)) = last_used.into_iter().min_by_key(|(_, used)| *used)
        {
            open.retain(|pin, _| backup_id(*pin) != idle);
        }
        pins.push(new);
    }

    /// Reads the next page of a backup. `epoch` is the partition's epoch when it was pinned. The inner error is a
    /// rejection of the query.
    pub(super) fn read_backup(
        &self,
        replica: &Replica,
        (view, epoch): (&View, u64),
        point: &BackupPoint,
        cursor: &[u8],
        bytes_max: usize,
    ) -> Result<Result<LocalQueryResponse, LocalQueryError>, StoreError> {
        if let Err(rejection) = check_length(cursor.len(), keys::bound_bytes_max(replica.group.is_etcd())) {
            return Ok(Err(rejection.into()));
        }
        let snapshot = self.use_snapshot(point.pin).ok();
        let snapshot = snapshot.filter(|it| {
            // A pin from before a split has the child's keys, too.
            let pinned_epoch = it.record.partition.range.as_ref().map_or(1, |range| range.epoch);
            it.replica.group == replica.group
                && (epoch == 0 || pinned_epoch == epoch)
                && (it.record.oldest..=it.record.clock).contains(&point.revision)
        });
        let range = view.state.range.clone().unwrap_or_else(KeyRange::full);
        let (records, next) = match (snapshot, cursor) {
            (Some(snapshot), [] | [b'l' | b'i' | b'd', ..]) => {
                let state = &snapshot.record;
                let retained =
                    state.extension.retained.iter().filter(|_| cursor.is_empty() && state.partition.owns_leases());
                let first =
                    retained.map(|it| Record::Retention { prefix: it.prefix.clone(), history_ms: it.history_ms });
                let records = pinned(&snapshot, point, cursor);
                if !cursor.starts_with(b"d") {
                    // The other records of all groups must precede any user keys.
                    let others = records.take_while(|record| !matches!(record, Ok((_, Record::Item(_)))));
                    let (records, next) = page(first.collect(), Box::new(others), bytes_max)?;
                    (records, next.or(Some(Bytes::from_static(b"d"))))
                } else {
                    let page = page(first.collect(), records, bytes_max)?;
                    if page.1.is_none() {
                        self.close_snapshot(point.pin);
                    }
                    page
                }
            }
            (None, [b'd', start @ ..]) if range.epoch == epoch.max(1) => {
                let start = start.max(&range.start[..]);
                let at = match view.at(start, &range.end, point.revision) {
                    Ok(at) => at,
                    Err(rejection) => return Ok(Err(rejection.into())),
                };
                let state = replica.with_state(StateRecord::clone);
                let items = range::items(&view.pin, start, &range.end, at, false);
                page(Vec::new(), item_records(items, &state, point), bytes_max)?
            }
            _ => return Ok(Err(LocalQueryError::PinLost)),
        };
        Ok(Ok(LocalQueryResponse::Backup(records, next)))
    }
}
