//! Applies the entries that split a group (ADR 46).
//!
//! Both halves start with all pairs and a narrower range, so nothing has to be counted or copied. Each half then sweeps
//! out the other's keys through its own log. `crate::state::store::split` creates the child's tree.

use super::batch::Batch;
use super::two_phase::conflicts;
use super::{expiry_targets, shared_leases, write};
use crate::state::error::StoreError;
use crate::state::keys::{self, Due};
use crate::state::records::holds::Wanted;
use crate::state::records::{Partitioning, Splitting, StateRecord};
use crate::state::tree::after_prefix;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::Outcome;
use mareedb_ipc::wire::stable::log::{KeyRange, SnapshotMeta};
use mareedb_ipc::wire::stable::partition::{BOUNDARY_BYTES_MAX, Split, SplitRejection};
use mareedb_ipc::wire::{GroupId, LogPosition};
use mareedb_planted::planted;
use std::ops::Bound;

/// Maximum number of keys that one entry sweeps. A sweep blocks all other writes.
const SWEEP_KEYS: usize = 1_024;
/// Limit on the size of the keys and values that one entry sweeps.
const SWEEP_BYTES: usize = 4 << 20;

/// Starts a split by narrowing the range, or records why it is rejected. Does nothing if this child was already decided
/// on, or if another split is in progress. While the partition has holds, or `on_expiry` puts of an ended lease, the
/// command must be repeated.
pub(super) fn begin(batch: &mut Batch, split: Split, range: &KeyRange) -> Result<Outcome, StoreError> {
    let partition = &batch.state.partition;
    if partition.splitting.is_some() || partition.last_split.is_some_and(|(last, _)| split.child <= last) {
        return Ok(Outcome::Ticked);
    }
    // REC-3: a child that already exists cannot be rejected.
    let rejection = rejection(batch, &split.at, range)?
        .filter(|reason| !split.members.is_empty() || *reason == SplitRejection::Outside);
    if rejection.is_none() {
        // TXN-5: decisions are addressed to this group, so the child must not inherit a hold.
        let wanted = if split.members.is_empty() { Wanted::MissedSplit } else { Wanted::Partition };
        let blocked = conflicts::check_partition(batch, wanted)?;
        planted!(SplitIgnoresHolds => let blocked = None);
        if let Some(blocked) = blocked {
            return Ok(blocked.into());
        }
        // LEASE-9: only its own partition can tell whether a target has changed since a lease has ended.
        let has_pending_puts = expiry_targets::are_any_tracked(batch)?;
        planted!(SplitDividesExpiry => let has_pending_puts = false);
        if has_pending_puts && !split.members.is_empty() {
            return Ok(Outcome::Blocked { key: Bytes::new() });
        }
        conflicts::drop_claims(batch, |_| true)?;
    }
    let partition = &mut batch.state.partition;
    partition.last_split = Some((split.child, rejection));
    if rejection.is_none() {
        partition.range =
            Some(KeyRange { start: range.start.clone(), end: split.at.clone(), epoch: split.child.0.into() });
        partition.splitting = Some(Splitting {
            child: split.child,
            range: KeyRange { start: split.at, ..range.clone() },
            members: split.members,
            child_record: Bytes::new(),
        });
        (partition.sweep_from, partition.lease_marks.unswept_from) = (Some(Bytes::new()), 0);
        // A restore must start before the first split, so that it knows all partitions to be empty.
        batch.state.extension.is_written = true;
    }
    Ok(Outcome::Ticked)
}

fn rejection(batch: &Batch, at: &[u8], range: &KeyRange) -> Result<Option<SplitRejection>, StoreError> {
    Ok(if *at == range.start || !range.contains(at) || at.len() > BOUNDARY_BYTES_MAX {
        Some(SplitRejection::Outside)
    } else if batch.state.extension.is_restoring() && !is_restore_divisible(&batch.state) {
        Some(SplitRejection::Restoring)
    } else if batch.state.legacy().rejects_splits_across_expiry_puts()
        && batch.state.partition.has_on_expiry
        && writes_across(batch, at, range)?
    {
        Some(SplitRejection::OnExpiry)
    } else {
        None
    })
}

/// Returns whether a restore has no records yet, so that each half of a split can continue it with its own (ADR 57).
fn is_restore_divisible(state: &StateRecord) -> bool {
    !state.legacy().rejects_splits_during_restores()
        && !state.partition.has_abandoned_restore
        && state.extension.restore.is_some_and(|it| it.records == 0)
}

/// Returns the key that an entry of the lease index or the expiry index refers to.
fn expiring_key(pair: &[u8]) -> Option<&[u8]> {
    match keys::parse_due(pair) {
        Some((_, Due::Key(key))) => Some(key),
        _ => keys::parse_leased(pair),
    }
}

/// Returns whether the `on_expiry` put of any key targets the other side of `at`.
fn writes_across(batch: &Batch, at: &[u8], range: &KeyRange) -> Result<bool, StoreError> {
    let mut is_found = false;
    for space in [b"k", b"x"] {
        batch.scan(space.to_vec(), after_prefix(space), |pair, _| {
            if let Some(key) = expiring_key(&pair).filter(|key| range.contains(key)) {
                let put = write::current(batch, key)?.and_then(|version| version.expiry?.on_expiry);
                is_found |= put.is_some_and(|put| (put.key[..] < *at) != (key < at));
            }
            Ok(!is_found)
        })?;
    }
    Ok(is_found)
}

/// Saves the child's initial state record if the batch's last entry started a split. Must be called after each batch,
/// once the chain includes that entry's leaf.
///
/// The child's log continues from that index, so that it inherits the chain. Its terms restart from zero.
pub(crate) fn save_child_record(state: &mut StateRecord) {
    let (Some(splitting), Some(last)) = (&state.partition.splitting, state.meta.last_applied) else {
        return;
    };
    if !splitting.child_record.is_empty() {
        return;
    }
    let at = LogPosition { term: 0, ..last };
    let mut lease_marks = state.partition.lease_marks.clone();
    if state.partition.owns_leases() {
        // The child accepts no key for an inherited lease anyway, and the parent knows where its keys have moved.
        lease_marks.recoveries.clear();
    }
    let mut child_record = StateRecord {
        meta: SnapshotMeta { last_applied: Some(at), membership: Some((at, splitting.members.clone())) },
        digest: 0,
        elected_term: 0,
        elections: 0,
        partition: Partitioning {
            range: Some(splitting.range.clone()),
            sweep_from: Some(Bytes::new()),
            has_on_expiry: state.partition.has_on_expiry,
            since: state.partition.since,
            lease_marks,
            retained_as_of: state.partition.retained_as_of,
            ..Partitioning::default()
        },
        ..state.clone()
    };
    if let Some(chain) = &mut child_record.chain {
        chain.seal = None;
    }
    if let Some(splitting) = &mut state.partition.splitting {
        splitting.child_record = child_record.encode().into();
    }
}

pub(super) fn end(state: &mut StateRecord, child: GroupId) {
    state.partition.splitting.take_if(|splitting| splitting.child == child);
}

/// Removes the next chunk of keys outside the range, and after the last one, of inherited leases. Does nothing until the
/// split has finished (PART-3).
pub(super) fn sweep(batch: &mut Batch, range: &KeyRange) -> Result<(), StoreError> {
    let partition = &batch.state.partition;
    let Some(from) = partition.sweep_from.clone().filter(|_| partition.splitting.is_none()) else {
        return Ok(());
    };
    let is_below = from < range.start;
    let (from, to) = if is_below {
        (from, Bound::Excluded(keys::current(&range.start)))
    } else {
        (from.max(range.end.clone()), after_prefix(b"d"))
    };
    let (mut found, mut bytes, mut next) = (Vec::new(), 0, None);
    if is_below || !range.end.is_empty() {
        batch.scan(keys::current(&from), to, |key, raw| {
            if found.len() == SWEEP_KEYS || bytes >= SWEEP_BYTES {
                next = Some(Bytes::copy_from_slice(&key[1..]));
                return Ok(false);
            }
            bytes += key.len() + raw.len();
            found.push((key, raw));
            Ok(true)
        })?;
    }
    for (key, raw) in found {
        write::remove_foreign(batch, &key[1..], &raw)?;
    }
    let above = (is_below && !range.end.is_empty()).then(|| range.end.clone());
    let next = next.or(above);
    if next.is_some() || shared_leases::sweep_inherited(batch, range)? {
        batch.state.partition.sweep_from = next;
    }
    Ok(())
}
