//! Keys whose `on_expiry` put writes a key of another partition (ADR 70).
//!
//! A partition never expires such a key by itself. It reports the key to the gateway that asked for the expiry, which
//! deletes it and writes the target in one transaction. The key is reported again until that has happened.

use super::batch::Batch;
use super::{expiry, expiry_targets, write};
use crate::state::error::StoreError;
use crate::state::keys::{self, Due};
use crate::state::records::StateRecord;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{Item, OpResult};
use mareedb_ipc::wire::stable::expiry::{Expiry, OnExpiry};

/// The shortest delay after which a key is reported again. Other keys expire in the meantime.
pub(super) const RETRY_MS: u64 = 500;
/// The longest such delay. It grows while a key is overdue, so that a lost partition does not fill this one's log.
const RETRY_MS_MAX: u64 = 5_000;
/// Limits on the keys that one entry reports. The first may be larger.
const KEYS_MAX: usize = if cfg!(test) { 2 } else { 256 };
const BYTES_MAX: usize = 1 << 20;

/// The keys that the current entry reports.
#[derive(Default)]
pub(super) struct Report {
    items: Vec<Item>,
    bytes: usize,
}

fn is_foreign(state: &StateRecord, put: &OnExpiry) -> bool {
    let owns_all = |prefix: Bytes| state.partition.range.as_ref().is_none_or(|range| range.has_prefix(&prefix));
    state.uses_tickets() && !(state.partition.owns(&put.key) && put.renamed_prefix().is_none_or(owns_all))
}

/// Returns whether the end of a version may write a key of another partition.
pub(super) fn applies_to(state: &StateRecord, expiry: &Expiry) -> bool {
    expiry.on_expiry.as_ref().is_some_and(|put| is_foreign(state, put))
}

/// Adds a key to the entry's result. Returns `false` if that is full.
pub(super) fn report(batch: &mut Batch, key: &[u8]) -> Result<bool, StoreError> {
    let Some(mut item) = write::current(batch, key)?.and_then(|version| version.into_item(key)) else {
        return Ok(true);
    };
    if item.expiry.as_ref().and_then(|expiry| expiry.on_expiry.as_ref()).is_some_and(|put| put.value.given().is_some())
    {
        item.value = Bytes::new();
    }
    let report = &mut batch.written.elsewhere;
    if report.items.len() == KEYS_MAX || (!report.items.is_empty() && report.bytes + item.bytes() > BYTES_MAX) {
        return Ok(false);
    }
    report.bytes += item.bytes();
    report.items.push(item);
    Ok(true)
}

/// Returns the keys that the entry has reported, if there are any.
pub(super) fn take_result(batch: &mut Batch) -> Option<OpResult> {
    let Report { items, .. } = std::mem::take(&mut batch.written.elsewhere);
    (!items.is_empty()).then_some(OpResult::ExpiresElsewhere { items })
}

/// Returns up to `limit` of a lease's keys that expire elsewhere.
pub(super) fn keys_of_lease(batch: &Batch, lease: u64, limit: usize) -> Result<Vec<Vec<u8>>, StoreError> {
    let mut found = Vec::new();
    if batch.state.uses_tickets() {
        expiry_targets::visit_sources(batch, lease, |key, put| {
            if batch.state.partition.owns(key) && is_foreign(&batch.state, put) {
                found.push(key.to_vec());
            }
            found.len() < limit
        })?;
    }
    Ok(found)
}

/// Reports the keys of an ended lease, as far as they fit.
pub(super) fn report_lease(batch: &mut Batch, lease: u64) -> Result<(), StoreError> {
    let room = KEYS_MAX - batch.written.elsewhere.items.len();
    if room > 0 {
        for key in keys_of_lease(batch, lease, room)? {
            report(batch, &key)?;
        }
    }
    Ok(())
}

/// Moves the `x` pair of a reported key with a TTL into the future. A `y` pair records where it is.
pub(super) fn postpone(batch: &mut Batch, key: &[u8], at_ms: u64) -> Result<(), StoreError> {
    let now_ms = batch.state.extension.clock_ms;
    let due_ms = write::current(batch, key)?.and_then(|version| version.expiry).map_or(now_ms, |expiry| expiry.due_ms);
    let later_ms = now_ms.saturating_add((now_ms.saturating_sub(due_ms) / 4).clamp(RETRY_MS, RETRY_MS_MAX));
    expiry::remove_due(batch, at_ms, Due::Key(key));
    expiry::add_due(batch, later_ms, Due::Key(key));
    batch.put(keys::postponed(key), &later_ms)
}

/// Returns the time of the `x` pair of a version with a TTL that is being superseded, and removes its `y` pair.
pub(super) fn take_check_ms(batch: &mut Batch, key: &[u8], expiry: &Expiry) -> Result<u64, StoreError> {
    // A range only shrinks, so the target of a postponed key is still in another partition.
    if applies_to(&batch.state, expiry)
        && let Some(later_ms) = batch.read(&keys::postponed(key))?
    {
        batch.remove(keys::postponed(key))?;
        return Ok(later_ms);
    }
    Ok(expiry.due_ms)
}
