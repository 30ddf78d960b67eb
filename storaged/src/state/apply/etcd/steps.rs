//! Executes the steps of an etcd put, delete or transaction.
//!
//! As in etcd, this takes three passes. All conditions are evaluated against the state before the request, which
//! selects the steps. Those are checked for errors, and then run in order.

use super::{Failure, at_next_revision, check_revision, leases};
use crate::state::apply::ApplyContext;
use crate::state::apply::batch::Batch;
use crate::state::apply::txn::ranges::{self, DELETE_BATCH_SIZE, SCAN_BYTES_MAX, SCAN_KEYS_MAX};
use crate::state::apply::txn::{Abort, validation};
use crate::state::apply::write::{self, Cause};
use crate::state::error::StoreError;
use crate::state::failpoint::{Failpoint, failpoint};
use crate::state::keys::BOUND_BYTES_MAX;
use crate::state::records::Version;
use bytes::Bytes;
use mareedb_config::bounds::OUTCOME_BYTES_MAX;
use mareedb_ipc::wire::selector::{Selector, item_bytes};
use mareedb_ipc::wire::stable::command::{Item, Outcome};
use mareedb_ipc::wire::stable::etcd::{
    Condition, EtcdResult, Rejection, Restriction, Selected, Span, Step, StepResult, lease_of,
};
use mareedb_ipc::wire::stable::expiry::Expiry;

/// Maximum encoded size of a step's result without its items.
const RESULT_BYTES: usize = 16;

pub(super) fn execute(
    batch: &mut Batch,
    steps: &[Step],
    restriction: Option<&Restriction>,
    context: &ApplyContext,
) -> Result<EtcdResult, Failure> {
    let mut budget = Budget::default();
    let mut results = select(batch, steps, &mut budget)?;
    check(batch, results.iter().map(|(index, _)| &steps[*index]), restriction)?;
    let (quota, before) = (context.rules.quota_bytes, batch.state.data_bytes);
    let run_all = |batch: &mut Batch| {
        for (index, result) in &mut results {
            if let StepResult::Keys(selected) = result {
                *selected = run(batch, &steps[*index], &mut budget)?;
            }
        }
        if quota > 0 && batch.state.data_bytes > quota.max(before) {
            return Err(Abort::Rejected(Outcome::QuotaExceeded).into());
        }
        Ok(())
    };
    at_next_revision(batch, |batch| atomically(batch, run_all))?;
    Ok(EtcdResult::Steps(results))
}

/// Undoes the writes of `run` if it fails (ETCD-2).
fn atomically(batch: &mut Batch, run: impl FnOnce(&mut Batch) -> Result<(), Failure>) -> Result<(), Failure> {
    batch.set_savepoint();
    let result = run(batch);
    if result.is_ok() || failpoint(Failpoint::EtcdStepsKept) {
        batch.release_savepoint();
    } else {
        batch.roll_back();
    }
    result
}

/// Limits what one request reads, because it blocks all other writes, and what it returns, because that is stored.
#[derive(Default)]
struct Budget {
    scanned_keys: usize,
    scanned_bytes: usize,
    result_bytes: usize,
}

impl Budget {
    fn check(&self) -> Result<(), Rejection> {
        let fits = self.scanned_keys <= SCAN_KEYS_MAX
            && self.scanned_bytes <= SCAN_BYTES_MAX
            && self.result_bytes <= OUTCOME_BYTES_MAX;
        if fits { Ok(()) } else { Err(Rejection::TooLarge) }
    }

    fn add_result(&mut self, bytes: usize) -> Result<(), Rejection> {
        self.result_bytes += bytes;
        self.check()
    }

    /// Like [`scan`], but counts the items against the budget.
    fn scan(&mut self, batch: &Batch, span: &Span, mut visit: impl FnMut(Item) -> bool) -> Result<(), Failure> {
        scan(batch, span, |item| {
            self.scanned_keys += 1;
            self.scanned_bytes += item.bytes();
            self.check().is_ok() && visit(item)
        })?;
        Ok(self.check()?)
    }
}

fn get(batch: &Batch, key: &[u8]) -> Result<Option<Item>, StoreError> {
    Ok(write::current(batch, key)?.and_then(|version| version.into_item(key)))
}

/// Visits the items of a span until `visit` returns `false`.
fn scan(batch: &Batch, span: &Span, mut visit: impl FnMut(Item) -> bool) -> Result<(), Failure> {
    if span.start.len().max(span.end.len()) > BOUND_BYTES_MAX {
        return Err(Rejection::TooLarge.into());
    }
    if let Some(key) = span.single_key() {
        get(batch, key)?.map(visit);
        return Ok(());
    }
    let visit = |key: &[u8], raw| Ok(Version::decode(&raw)?.into_item(key).is_none_or(&mut visit));
    Ok(ranges::scan(batch, &span.start, &span.end, visit)?)
}

/// Evaluates the conditions. Returns the steps to execute, with empty results for all but `If`.
fn select(batch: &Batch, steps: &[Step], budget: &mut Budget) -> Result<Vec<(usize, StepResult)>, Failure> {
    let (mut results, mut index) = (Vec::new(), 0);
    while let Some(step) = steps.get(index) {
        let (result, skip) = match step {
            Step::If { conditions, skip } => {
                let holds = all_hold(batch, conditions, budget)?;
                (Some(StepResult::If(holds)), if holds { 0 } else { *skip })
            }
            Step::Skip(skip) => (None, *skip),
            _ => (Some(StepResult::Keys(Selected::default())), 0),
        };
        budget.add_result(RESULT_BYTES)?;
        results.extend(result.map(|result| (index, result)));
        index = skip.saturating_add(index + 1);
    }
    Ok(results)
}

fn all_hold(batch: &Batch, conditions: &[Condition], budget: &mut Budget) -> Result<bool, Failure> {
    for condition in conditions {
        let mut holds = condition.holds(None);
        budget.scan(batch, &condition.span, |item| {
            holds = condition.holds(Some(&item));
            holds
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
) -> Result<(), Failure> {
    let is_transaction = steps.len() > 1;
    for step in steps.clone() {
        let Step::Put { key, value, lease, .. } = step else { continue };
        if let Some(reason) = validation::invalid_sizes(key.len(), value.as_ref().map_or(0, Bytes::len)) {
            return Err(Abort::invalid(reason).into());
        }
        if is_transaction && (value.is_none() || lease.is_none()) && get(batch, key)?.is_none() {
            return Err(Rejection::KeyNotFound.into());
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

fn run(batch: &mut Batch, step: &Step, budget: &mut Budget) -> Result<Selected, Failure> {
    let selected = match step {
        Step::If { .. } | Step::Skip(_) | Step::Historical { .. } => Selected::default(),
        Step::Range(selection) => {
            let mut selector = Selector::new(selection);
            budget.scan(batch, &selection.span, |item| {
                selector.add(item);
                true
            })?;
            selector.finish()
        }
        Step::Put { key, value, lease, previous } => put(batch, key, value.as_ref(), *lease, *previous)?,
        Step::Delete { span, previous } => return delete(batch, span, *previous, budget),
    };
    budget.add_result(selected.items.iter().map(item_bytes).sum())?;
    Ok(selected)
}

/// Rejects a second change of a key, because a key has only one version per revision.
fn check_unwritten(batch: &mut Batch, key: &[u8]) -> Result<(), Rejection> {
    if batch.written.contains(key) { Err(Rejection::DuplicateKey) } else { Ok(()) }
}

fn put(
    batch: &mut Batch,
    key: &Bytes,
    value: Option<&Bytes>,
    lease: Option<u64>,
    previous: bool,
) -> Result<Selected, Failure> {
    check_unwritten(batch, key)?;
    let old = if previous || value.is_none() || lease.is_none() { get(batch, key)? } else { None };
    let value = value.or(old.as_ref().map(|old| &old.value)).ok_or(Rejection::KeyNotFound)?;
    let lease = lease.or(old.as_ref().map(lease_of)).ok_or(Rejection::KeyNotFound)?;
    let expiry = (lease != 0).then(|| Box::new(Expiry { lease, ..Expiry::default() }));
    write::put(batch, key, value, expiry, Cause::Request)?;
    Ok(Selected { items: old.filter(|_| previous).into_iter().collect(), count: 1, more: false })
}

fn delete(batch: &mut Batch, span: &Span, previous: bool, budget: &mut Budget) -> Result<Selected, Failure> {
    let (mut remaining, mut deleted) = (span.clone(), Selected::default());
    loop {
        let mut found = Vec::new();
        scan(batch, &remaining, |item| {
            found.push(item.key);
            found.len() < DELETE_BATCH_SIZE
        })?;
        for key in &found {
            if batch.written.is_full() {
                return Err(Rejection::TooLarge.into());
            }
            check_unwritten(batch, key)?;
            if previous && let Some(item) = get(batch, key)? {
                budget.add_result(item_bytes(&item))?;
                deleted.items.push(item);
            }
            deleted.count += u64::from(write::delete(batch, key, Cause::Request)?);
        }
        match found.get(DELETE_BATCH_SIZE - 1) {
            Some(last) => remaining.start = last.clone(),
            None => return Ok(deleted),
        }
    }
}
