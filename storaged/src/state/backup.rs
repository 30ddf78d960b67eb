//! Reads a backup: all that clients see of one moment, from a pinned state (ADR 42).
//!
//! First come the retained prefixes, the leases and the idempotency keys, which have no history. The keys come last. They have one: so a
//! backup that has got there goes on without its pin, at any replica, while its revision can be read. A cursor is the next pair's key.

use super::install::OpenSnapshot;
use super::keys::{self, BOUND_BYTES_MAX};
use super::query::{self, View};
use super::records::{self, IdempotencyRecord, Lease, StateRecord, Version};
use super::replica::{Replica, check_length};
use super::tree::after_prefix;
use super::{Store, StoreError, expiry};
use bytes::Bytes;
use mareedb_ipc::wire::inquiry::{Answer, BackupMoment, InquiryError};
use mareedb_ipc::wire::lasting::command::Item;
use mareedb_ipc::wire::lasting::restore::Record;
use mareedb_ipc::wire::{GroupId, RandomId};
use std::ops::Bound;

/// The keyspaces of a backup, in its order.
const SPACES: [u8; 3] = *b"lid";
/// The most bytes that a record takes besides its keys and values.
const RECORD_EXTRA_BYTES: usize = 64;

/// Backups that are read from one node at once. Each keeps files and memory.
pub(super) const PINS_MAX: usize = 4;

/// The record of a key. Of a TTL it has what was left at the backup's moment.
fn item_record(mut item: Item, state: &StateRecord, moment: &BackupMoment) -> Record {
    if let Some(expiry) = &mut item.expiry {
        expiry.due_ms = expiry::left_ms(state, expiry.due_ms, moment.clock_ms);
    }
    Record::Item(item)
}

/// `None`: the pair is not backed up.
fn record(key: &[u8], value: &Bytes, state: &StateRecord, moment: &BackupMoment) -> Result<Option<Record>, StoreError> {
    let damaged = || StoreError::Damaged("a key of a backup".into());
    Ok(match key[0] {
        b'l' => {
            // One that has ended comes back for a moment, since it has keys.
            let lease: Lease = records::read(value)?;
            let left_ms = lease.has_expired.map_or(expiry::left_ms(state, lease.due_ms, moment.clock_ms), |_| 0);
            Some(Record::Lease {
                id: keys::parse_lease(key).ok_or_else(damaged)?,
                ttl_ms: lease.ttl_ms,
                left_ms,
                by: lease.by,
            })
        }
        b'i' => {
            let IdempotencyRecord { fingerprint, at, outcome } = records::read(value)?;
            let key = String::from_utf8(key[1..].to_vec()).map_err(|_| damaged())?;
            // In BFT mode their names and fingerprints hold for its validators only.
            let is_kept = !state.is_bft && state.logged_ms.saturating_sub(at) <= state.rules.idempotency_ttl_ms;
            is_kept.then_some(Record::IdempotencyKey { key, fingerprint, outcome })
        }
        _ => Version::decode(value)?.into_item(&key[1..]).map(|item| item_record(item, state, moment)),
    })
}

/// Records, each with the cursor that leads to it.
type Records<'a> = Box<dyn Iterator<Item = Result<(Vec<u8>, Record), StoreError>> + 'a>;

/// The records of a pinned state from a cursor on.
fn pinned<'a>(snapshot: &'a OpenSnapshot, moment: &'a BackupMoment, cursor: &'a [u8]) -> Records<'a> {
    let spaces = SPACES.into_iter().skip_while(|space| cursor.first().is_some_and(|first| first != space));
    let pairs = spaces.flat_map(move |space| {
        let from = if cursor.first() == Some(&space) { cursor.to_vec() } else { vec![space] };
        snapshot.state.range(Bound::Included(from), after_prefix(&[space]))
    });
    Box::new(pairs.filter_map(move |pair| {
        let with_cursor = |(key, value): (Vec<u8>, Bytes)| {
            Ok(record(&key, &value, &snapshot.record, moment)?.map(|record| (key, record)))
        };
        pair.and_then(with_cursor).transpose()
    }))
}

/// Adds the first records to `found`, at least one. Returns them with the cursor of the next one.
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

impl Store {
    /// Pins the present state. The pin ends with the last page, or when it is not used for ten minutes.
    pub(super) fn begin_backup(&self, group: GroupId) -> Result<BackupMoment, StoreError> {
        let (pin, _) = self.open_snapshot(group)?;
        self.limit_pins(pin);
        let state = &self.use_snapshot(pin)?.record;
        Ok(BackupMoment {
            pin,
            revision: state.clock,
            clock_ms: state.extension.clock_ms,
            data_bytes: state.data_bytes,
        })
    }

    /// Counts a new pin. If there are too many, it closes the one that was not read for longest.
    fn limit_pins(&self, new: RandomId) {
        let mut pins = self.0.backup_pins.lock();
        let mut open = self.0.open_snapshots.lock();
        pins.retain(|pin| open.contains_key(pin));
        if pins.len() >= PINS_MAX
            && let Some(idle) = pins.iter().min_by_key(|pin| *open[pin].last_used.lock())
        {
            open.remove(idle);
        }
        pins.push(new);
    }

    /// The next page of a backup. The inner error is the caller's.
    pub(super) fn read_backup(
        &self,
        replica: &Replica,
        view: &View,
        moment: &BackupMoment,
        cursor: &[u8],
        bytes_max: usize,
    ) -> Result<Result<Answer, InquiryError>, StoreError> {
        if let Err(refused) = check_length(cursor.len(), BOUND_BYTES_MAX) {
            return Ok(Err(refused.into()));
        }
        let snapshot = self.use_snapshot(moment.pin).ok();
        let snapshot = snapshot.filter(|it| (it.replica.group, it.record.clock) == (replica.group, moment.revision));
        let (records, next) = match (snapshot, cursor) {
            (Some(snapshot), [] | [b'l' | b'i' | b'd', ..]) => {
                let retained = snapshot.record.extension.retained.iter().filter(|_| cursor.is_empty());
                let first =
                    retained.map(|it| Record::Retention { prefix: it.prefix.clone(), history_ms: it.history_ms });
                let page = page(first.collect(), pinned(&snapshot, moment, cursor), bytes_max)?;
                if page.1.is_none() {
                    self.close_snapshot(moment.pin);
                }
                page
            }
            (None, [b'd', start @ ..]) => {
                let at = match view.at(start, b"", moment.revision) {
                    Ok(at) => at,
                    Err(refused) => return Ok(Err(refused.into())),
                };
                let state = replica.with_state(StateRecord::clone);
                let items = query::items(&view.pin, start, b"", Some(at));
                let records =
                    items.map(|item| item.map(|item| (keys::current(&item.key), item_record(item, &state, moment))));
                page(Vec::new(), Box::new(records), bytes_max)?
            }
            _ => return Ok(Err(InquiryError::PinLost)),
        };
        Ok(Ok(Answer::Backup(records, next)))
    }
}
