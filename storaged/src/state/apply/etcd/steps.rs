//! Executes the steps of an etcd put, delete or transaction.
//!
//! As in etcd, this takes three passes. All conditions are evaluated against the state before the request, which
//! selects the steps. Those are checked for errors, and then run in order.
//!
//! A request may both put and delete a key. Its steps and watches see each change, but a key has only one version per
//! revision, so the history gets only the last.
//!
//! WORK-1: every key that a step visits is counted as [`Work`].

use super::work::{SCANNED_VALUE_BYTES_MAX, Work};
use super::{Failure, at_next_revision, check_revision, leases};
use crate::state::apply::batch::Batch;
use crate::state::apply::txn::ranges::{self, DELETE_BATCH_SIZE, SCAN_BYTES_MAX, SCAN_KEYS_MAX};
use crate::state::apply::txn::{Abort, validation};
use crate::state::apply::write::{self, Cause};
use crate::state::apply::{ApplyContext, bulk_delete};
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::legacy::Legacy;
use crate::state::read::stored::Stored;
use bytes::Bytes;
use mareedb_config::bounds::OUTCOME_BYTES_MAX;
use mareedb_ipc::wire::selector::{Selector, item_bytes};
use mareedb_ipc::wire::stable::command::{Item, Outcome};
use mareedb_ipc::wire::stable::etcd::{
    Condition, Operand, RESPONSE_BYTES_MAX, Rejection, Restriction, Selected, Selection, Span, Step, StepResult,
    lease_of,
};
use mareedb_ipc::wire::stable::expiry::Expiry;
use mareedb_ipc::wire::{Revision, encoded_len};
use mareedb_planted::planted;

/// Maximum encoded size of a step's result without its items.
const RESULT_BYTES: usize = 16;
/// A gateway that is short of memory may drop a larger outcome, and read its items from the history.
const HELD_RESULT_BYTES: usize = 16 << 10;
/// Maximum size of an item in etcd's encoding, without its key and value.
const RESPONSE_ITEM_BYTES: u64 = 56;
/// The size of the copied values that stay in memory until a request is committed. This does not affect any outcome.
const COPIED_BYTES_HELD: usize = if cfg!(test) { 64 } else { 4 << 20 };
/// The size of the values that a request may put and then delete. Watches need them, so they stay in memory. Only puts
/// that copy stored values can exceed this.
const TRANSIENT_BYTES_MAX: usize = if cfg!(test) { 1 << 20 } else { 16 << 20 };
/// The size of the versions at which a delete fetches no further keys together.
const FETCHED_BYTES_MAX: usize = 4 << 20;

/// Returns the result of each executed step with its index. If `is_packed`, the outcome will have distances instead.
pub(super) fn execute(
    batch: &mut Batch,
    steps: &[Step],
    restriction: Option<&Restriction>,
    is_packed: bool,
    context: &ApplyContext,
) -> Result<Vec<(usize, StepResult)>, Failure> {
    let legacy = batch.state.legacy();
    let mut budget = Budget { legacy, work: Work::new(legacy), ..Budget::default() };
    let mut results = select(batch, steps, is_packed, &mut budget)?;
    check(batch, results.iter().map(|(index, _)| &steps[*index]), restriction, &mut budget.work)?;
    let (quota, before) = (context.rules.quota_bytes, batch.state.data_bytes);
    let run_all = |batch: &mut Batch| {
        batch.written.unheld = (!budget.legacy.holds_etcd_values_in_memory()).then(Vec::new);
        for (index, result) in &mut results {
            if let StepResult::Keys(_) = result {
                *result = run(batch, &steps[*index], &mut budget)?;
            }
        }
        if quota > 0 && batch.state.data_bytes.saturating_sub(budget.bulk_bytes) > quota.max(before) {
            return Err(Abort::Rejected(Outcome::QuotaExceeded).into());
        }
        Ok(())
    };
    at_next_revision(batch, |batch| atomically(batch, run_all))?;
    Ok(results)
}

/// Undoes the writes of `run` if it fails (ETCD-2).
fn atomically(batch: &mut Batch, run: impl FnOnce(&mut Batch) -> Result<(), Failure>) -> Result<(), Failure> {
    batch.set_savepoint();
    let result = run(batch);
    let is_kept = result.is_ok();
    planted!(EtcdStepsKept => let is_kept = true);
    if is_kept {
        batch.release_savepoint();
    } else {
        batch.roll_back();
    }
    result
}

/// Accounts for what one request reads and returns.
#[derive(Default)]
struct Budget {
    legacy: Legacy,
    work: Work,
    scanned_keys: usize,
    scanned_bytes: usize,
    /// Size of the outcome, which is stored.
    result_bytes: usize,
    /// Size of the items in the response to the client.
    response_bytes: u64,
    /// Size of the data that bulk deletes will remove.
    bulk_bytes: u64,
    /// Size of the values that puts have copied from the versions that they replace.
    copied_bytes: usize,
    /// Size of the values that the request has put and then deleted.
    transient_bytes: usize,
}

impl Budget {
    fn check(&self) -> Result<(), Rejection> {
        let is_small = self.scanned_keys <= SCAN_KEYS_MAX && self.scanned_bytes <= SCAN_BYTES_MAX;
        let fits = (is_small || !self.legacy.limits_etcd_scans())
            && self.result_bytes <= OUTCOME_BYTES_MAX
            && self.response_bytes <= RESPONSE_BYTES_MAX;
        if fits { Ok(()) } else { Err(Rejection::TooLarge) }
    }

    fn add_result(&mut self, bytes: usize) -> Result<(), Rejection> {
        self.result_bytes += bytes;
        self.check()
    }

    fn defers(&self, bytes: usize) -> bool {
        !self.legacy.rejects_large_etcd_outcomes() && self.result_bytes + bytes > OUTCOME_BYTES_MAX
    }

    /// Reads an item of `span` and counts it as scanned. Also returns the length of its value.
    fn load(&mut self, batch: &Batch, span: &Span, stored: &Stored, keys_only: bool) -> Result<(Item, usize), Failure> {
        let (item, value_bytes) = stored.load(batch.base(), keys_only)?;
        self.scanned_keys += 1;
        self.scanned_bytes += item.bytes() - item.value.len() + value_bytes;
        self.check()?;
        self.work.add_reads(1)?;
        let is_whole = !keys_only || span.single_key().is_some();
        let read_bytes = if is_whole { value_bytes } else { value_bytes.min(SCANNED_VALUE_BYTES_MAX) };
        self.work.add_bytes(item.key.len() + read_bytes)?;
        Ok((item, value_bytes))
    }

    /// Counts an item of the response, given the size of its key and value.
    fn add_response(&mut self, bytes: usize) -> Result<(), Rejection> {
        self.response_bytes += bytes as u64 + RESPONSE_ITEM_BYTES;
        self.check()
    }
}

fn get(batch: &Batch, key: &[u8]) -> Result<Option<Item>, StoreError> {
    Ok(write::current(batch, key)?.and_then(|version| version.into_item(key)))
}

/// Visits the versions of a span until `visit` returns `false`. Keys that a bulk delete will remove count as deleted.
fn scan(
    batch: &Batch,
    span: &Span,
    budget: &mut Budget,
    mut visit: impl FnMut(Stored, &mut Budget) -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let has_long_keys = !batch.state.legacy().limits_etcd_key_length();
    if span.start.len().max(span.end.len()) > keys::bound_bytes_max(has_long_keys) {
        return Err(Rejection::TooLarge.into());
    }
    let mut result = Ok(true);
    let mut visit_live = |stored: Stored| {
        result = if !batch.written.bulk.covers(&stored.key) || stored.revision()? == batch.state.clock {
            visit(stored, budget)
        } else {
            budget.work.add_reads(1).map(|()| true)
        };
        Ok(matches!(result, Ok(true)))
    };
    match span.single_key().map(|key| keys::current(key)) {
        Some(key) => drop(batch.get(&key)?.map(|raw| visit_live(Stored::current((key, raw)))).transpose()?),
        None => ranges::scan(batch, &span.start, &span.end, visit_live)?,
    }
    result.map(drop)
}

/// Returns the maximum size of a step's packed result without its items, given its distance from the previous one.
fn packed_result_bytes(step: &Step, distance: usize) -> usize {
    let result_bytes = match step {
        Step::Skip(_) => return 0,
        Step::If { .. } => 2,
        // The number of keys takes up to five bytes instead of one.
        Step::Range(selection) if selection.span.single_key().is_none() => 8,
        Step::Delete { span, .. } if span.single_key().is_none() => 8,
        _ => 4,
    };
    encoded_len(&distance) + result_bytes
}

/// Evaluates the conditions. Returns the steps to execute, with empty results for all but `If`.
fn select(
    batch: &Batch,
    steps: &[Step],
    is_packed: bool,
    budget: &mut Budget,
) -> Result<Vec<(usize, StepResult)>, Failure> {
    let (mut results, mut index) = (Vec::<(usize, StepResult)>::new(), 0);
    while let Some(step) = steps.get(index) {
        let (result, skip) = match step {
            Step::If { conditions, skip } => {
                let holds = all_hold(batch, conditions, budget)?;
                (Some(StepResult::If(holds)), if holds { 0 } else { *skip })
            }
            Step::Skip(skip) => (None, *skip),
            _ => (Some(StepResult::Keys(Selected::default())), 0),
        };
        let distance = index - results.last().map_or(0, |(previous, _)| *previous);
        budget.add_result(if is_packed { packed_result_bytes(step, distance) } else { RESULT_BYTES })?;
        results.extend(result.map(|result| (index, result)));
        index = skip.saturating_add(index + 1);
    }
    Ok(results)
}

fn all_hold(batch: &Batch, conditions: &[Condition], budget: &mut Budget) -> Result<bool, Failure> {
    for condition in conditions {
        let mut holds = condition.holds(None);
        let keys_only = !matches!(condition.operand, Operand::Value(_));
        scan(batch, &condition.span, budget, |stored, budget| {
            holds = condition.holds(Some(&budget.load(batch, &condition.span, &stored, keys_only)?.0));
            Ok(holds)
        })?;
        if !holds {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the first error of the selected steps, in the order in which etcd finds them.
fn check<'a>(
    batch: &Batch,
    steps: impl ExactSizeIterator<Item = &'a Step> + Clone,
    restriction: Option<&Restriction>,
    work: &mut Work,
) -> Result<(), Failure> {
    let is_transaction = steps.len() > 1;
    for step in steps.clone() {
        let Step::Put { key, value, lease, .. } = step else { continue };
        if let Some(reason) =
            validation::invalid_sizes_in(&batch.state, key.len(), value.as_ref().map_or(0, Bytes::len))
        {
            return Err(Abort::invalid(reason).into());
        }
        if is_transaction && (value.is_none() || lease.is_none()) {
            work.add_bytes(get(batch, key)?.ok_or(Rejection::KeyNotFound)?.value.len())?;
        }
        if let Some(lease @ 1..) = lease {
            leases::usable(batch, *lease, restriction)?;
        }
    }
    for step in steps {
        if let Step::Historical { revision, .. } = step {
            check_revision(&batch.state, (*revision)?)?;
        }
    }
    Ok(())
}

fn run(batch: &mut Batch, step: &Step, budget: &mut Budget) -> Result<StepResult, Failure> {
    let span = match step {
        Step::Range(selection) => Some(&selection.span),
        Step::Delete { span, .. } => Some(span),
        _ => None,
    };
    // A scan has to skip the keys that earlier steps have deleted.
    if let Some(span) = span.filter(|span| span.single_key().is_none()) {
        budget.work.add_reads(batch.written.count_in(&span.start, &span.end))?;
    }
    let mut result = match step {
        Step::If { .. } | Step::Skip(_) | Step::Historical { .. } => StepResult::Keys(Selected::default()),
        Step::Range(selection) => range(batch, selection, budget)?,
        Step::Put { key, value, lease, previous } => {
            StepResult::Keys(put(batch, key, value.as_ref(), *lease, *previous, budget)?)
        }
        Step::Delete { span, previous } => delete(batch, span, *previous, budget)?,
    };
    if let StepResult::Keys(selected) = &result {
        match selected.items.iter().map(item_bytes).sum() {
            bytes if budget.defers(bytes) => {
                result = StepResult::Deferred { changed: if step.is_write() { selected.count } else { 0 } }
            }
            bytes => budget.add_result(bytes)?,
        }
    }
    // ETCD-12: a compaction may follow before the gateway has started to read.
    let held = match (step, &result) {
        (Step::Historical { revision, .. }, _) => revision.ok(),
        (_, StepResult::Keys(_)) if budget.result_bytes < HELD_RESULT_BYTES => None,
        _ => Some(Revision(batch.state.clock.0 - 1)),
    };
    batch.held = batch.held.into_iter().chain(held).min();
    Ok(result)
}

fn range(batch: &Batch, selection: &Selection, budget: &mut Budget) -> Result<StepResult, Failure> {
    let returns_all = selection.limit.min(selection.candidates) == u64::MAX
        && [selection.created, selection.modified] == [(0, i64::MAX); 2];
    let mut selector = Some(Selector::new(selection));
    scan(batch, &selection.span, budget, |stored, budget| {
        let needs_value = selector.as_ref().is_some_and(|it| it.wanted() > 0 && it.needs_values());
        let (item, value_bytes) = budget.load(batch, &selection.span, &stored, !needs_value)?;
        if returns_all {
            budget.add_response(item.key.len() + if selection.keys_only { 0 } else { value_bytes })?;
        }
        if let Some(selector) = &mut selector {
            selector.add(item);
        }
        selector.take_if(|it| budget.defers(it.bytes()));
        Ok(returns_all || selector.is_some())
    })?;
    Ok(selector.map_or(StepResult::Deferred { changed: 0 }, |it| StepResult::Keys(it.finish())))
}

/// Returns whether the request has deleted a key that it is about to put. Rejects a second put.
fn check_put(batch: &mut Batch, key: &Bytes, budget: &mut Budget) -> Result<bool, Failure> {
    let is_written = batch.written.contains(key);
    if !is_written && !batch.written.bulk.covers(key) {
        return Ok(false);
    }
    match get(batch, key)? {
        None if !is_written || !budget.legacy.rejects_second_change_of_etcd_key() => Ok(is_written),
        Some(item) if !is_written => {
            // The bulk delete will skip the key, so it is deleted now.
            budget.bulk_bytes = budget.bulk_bytes.saturating_sub(write::size(key, Some(&item.value)));
            Ok(bulk_delete::delete_now(batch, key)?)
        }
        _ => Err(Rejection::DuplicateKey.into()),
    }
}

fn put(
    batch: &mut Batch,
    key: &Bytes,
    value: Option<&Bytes>,
    lease: Option<u64>,
    previous: bool,
    budget: &mut Budget,
) -> Result<Selected, Failure> {
    let is_deleted = check_put(batch, key, budget)?;
    let old = if previous || value.is_none() || lease.is_none() { get(batch, key)? } else { None };
    let is_copy = value.is_none() && !budget.legacy.holds_etcd_values_in_memory();
    let value = value.or(old.as_ref().map(|old| &old.value)).ok_or(Rejection::KeyNotFound)?;
    let lease = lease.or(old.as_ref().map(lease_of)).ok_or(Rejection::KeyNotFound)?;
    let expiry = (lease != 0).then(|| Box::new(Expiry { lease, ..Expiry::default() }));
    budget.copied_bytes += if is_copy { value.len() } else { 0 };
    let superseded_bytes = batch.written.superseded_bytes();
    if is_deleted {
        write::put_deleted(batch, key, value, expiry)?;
    } else if is_copy && budget.copied_bytes > COPIED_BYTES_HELD {
        write::put_copy(batch, key, value, expiry)?;
    } else {
        write::put(batch, key, value, expiry, Cause::Request)?;
    }
    budget.work.add_bytes(batch.written.superseded_bytes() - superseded_bytes)?;
    Ok(Selected { items: old.filter(|_| previous).into_iter().collect(), count: 1, more: false })
}

fn delete(batch: &mut Batch, span: &Span, previous: bool, budget: &mut Budget) -> Result<StepResult, Failure> {
    let (mut deleted, mut items_bytes) = (Selected::default(), 0);
    // Accounts for a key that is about to be deleted, and returns its size.
    let mut record = |batch: &Batch, stored: &Stored, budget: &mut Budget| -> Result<u64, Failure> {
        let is_returned = previous && !budget.defers(items_bytes);
        let (item, value_bytes) = stored.load(batch.base(), !is_returned)?;
        let bytes = item.key.len() + value_bytes;
        budget.work.add_deletion()?;
        budget.work.add_bytes(bytes)?;
        if item.mod_revision == batch.state.clock {
            if budget.legacy.rejects_second_change_of_etcd_key() {
                return Err(Rejection::DuplicateKey.into());
            }
            budget.transient_bytes += value_bytes;
            if budget.transient_bytes > TRANSIENT_BYTES_MAX {
                return Err(Rejection::TooLarge.into());
            }
        }
        if previous {
            budget.add_response(bytes)?;
        }
        if is_returned {
            items_bytes += item_bytes(&item);
            deleted.items.push(item);
        }
        if budget.legacy.rejects_large_etcd_outcomes() && budget.result_bytes + items_bytes > OUTCOME_BYTES_MAX {
            return Err(Rejection::TooLarge.into());
        }
        deleted.count += 1;
        Ok(bytes as u64)
    };
    let is_unlimited = !budget.legacy.limits_etcd_deletes();
    // The request's size limits the keys that it names, as it does for puts.
    let is_named = is_unlimited && span.single_key().is_some();
    let mut next = Some(span.start.clone());
    'keys: while let Some(start) = next.take() {
        let (mut found, mut found_bytes) = (Vec::new(), 0);
        scan(batch, &Span { start, end: span.end.clone() }, budget, |stored, _| {
            // DET-1: the size in the tree depends on how entries were batched, and where a fetch ends affects the work.
            found_bytes += stored.key.len() + stored.version_bytes();
            let is_full = found.len() + 1 == DELETE_BATCH_SIZE || found_bytes >= FETCHED_BYTES_MAX;
            next = (is_full || keys::is_long_tree_key(&stored.key)).then(|| stored.key.clone());
            found.push(stored);
            Ok(next.is_none())
        })?;
        for stored in found {
            if is_unlimited && !is_named && batch.written.is_large() {
                let rest = Span { start: stored.key, end: span.end.clone() };
                // A bulk delete skips the keys that the request has put.
                let mut own = Vec::new();
                scan(batch, &rest, budget, |stored, budget| {
                    let bytes = record(batch, &stored, budget)?;
                    if stored.revision()? == batch.state.clock {
                        own.push(stored);
                    } else {
                        budget.bulk_bytes += bytes;
                    }
                    Ok(true)
                })?;
                bulk_delete::add_range(batch, &rest.start, &rest.end, own)?;
                break 'keys;
            }
            if !is_named && batch.written.is_full() {
                return Err(Rejection::TooLarge.into());
            }
            record(batch, &stored, budget)?;
            write::delete_any(batch, &stored.key, stored.resolve(batch.base())?)?;
        }
    }
    // If items are missing, the others are too large for the outcome already, so the caller defers the step.
    Ok(StepResult::Keys(deleted))
}
