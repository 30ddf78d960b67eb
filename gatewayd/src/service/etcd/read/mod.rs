//! Executes reads at one revision, in memory that does not follow the size of their results (ADR 53).
//!
//! A read first determines everything about its response except the items, of which it keeps only as many as spare
//! memory allows. The others are read from the same revision while the response is sent.

mod list;
mod scan;
mod snapshot;
mod sort;

pub(crate) use list::{Elements, ListPart, Listed, Lists};
pub(super) use list::{List, Origin, Shape};
pub(super) use mareedb_ipc::wire::stable::packed_steps::everything;
pub(super) use scan::{Earlier, ExecutedSteps, Filter, Scan};
pub(super) use snapshot::Snapshot;

use super::{EtcdError, EtcdService};
use crate::router::ReadFrom;
use bytes::Bytes;
use list::Rest;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::selector::Selector;
use mareedb_ipc::wire::stable::command::Item;
use mareedb_ipc::wire::stable::etcd::{Condition, Operand, Selected, Selection, SortBy, Step, StepResult};
use scan::Wanted;
use sort::Sorter;
use tokio::time::Instant;

/// A sorted result with at most this many items is first tried without waiting for the memory of a large sort.
const SHORT_SORT_ITEMS: u64 = 256;

/// The steps that a request has executed.
pub(super) struct Executed {
    /// The results with the indexes of their steps, but without the items that are in `lists`.
    pub(super) results: Vec<(usize, StepResult)>,
    /// The items of results, each with its position in `results`, in that order.
    pub(super) lists: Vec<(usize, List)>,
    /// The revision after the steps.
    pub(super) revision: Revision,
    pub(super) snapshot: Snapshot,
}

/// Executes steps that write nothing.
pub(super) async fn execute(
    service: &EtcdService,
    steps: &[Step],
    from: ReadFrom,
    mut deadline: Instant,
) -> Result<Executed, EtcdError> {
    loop {
        let (mut snapshot, mut lists) = (Snapshot::new(service, from, deadline), Vec::new());
        match snapshot.run(steps, &mut lists).await {
            Ok((results, revision)) => return Ok(Executed { results, lists, revision, snapshot }),
            Err(_) if snapshot.is_outdated() => deadline = snapshot.deadline(),
            Err(error) => return Err(error),
        }
    }
}

/// Sorts and limits all candidates of a selection.
fn sorted(selection: &Selection, items: Vec<Item>) -> Vec<Item> {
    let mut selector = Selector::new(selection);
    items.into_iter().for_each(|item| selector.add(item));
    selector.finish().items
}

/// Frees the page from which a few items were selected. Large values share its buffer.
fn detach(items: &mut Vec<Item>) {
    items.shrink_to_fit();
    items.iter_mut().for_each(|item| item.value = Bytes::copy_from_slice(&item.value));
}

impl Snapshot {
    async fn run(
        &mut self,
        steps: &[Step],
        lists: &mut Vec<(usize, List)>,
    ) -> Result<(Vec<(usize, StepResult)>, Revision), EtcdError> {
        let (mut results, mut next) = (Vec::new(), 0);
        while let Some(step) = steps.get(next) {
            let index = next;
            next += 1;
            let (selection, revision) = match step {
                Step::If { conditions, skip } => {
                    let holds = self.all_hold(conditions).await?;
                    results.push((index, StepResult::If(holds)));
                    next += if holds { 0 } else { *skip };
                    continue;
                }
                Step::Skip(skip) => {
                    next += skip;
                    continue;
                }
                Step::Range(selection) => (selection, None),
                Step::Historical { selection, revision } => (selection, Some((*revision)?)),
                Step::Put { .. } | Step::Delete { .. } => unreachable!("writes go through the log"),
            };
            let scan = Scan::new(&selection.span, revision);
            let (selected, list) = self.select(selection, Filter::of(selection), scan).await?;
            lists.push((results.len(), list));
            results.push((index, StepResult::Keys(selected)));
        }
        Ok((results, self.revision().await?))
    }

    async fn all_hold(&mut self, conditions: &[Condition]) -> Result<bool, EtcdError> {
        for condition in conditions {
            let keys_only = !matches!(condition.operand, Operand::Value(_));
            let mut scan = Scan::new(&condition.span, None);
            while !scan.is_done() {
                let batch = scan.read(self, Wanted { limit: u64::MAX, keys_only, counts: false }).await?;
                if !batch.items.iter().all(|item| condition.holds(Some(item))) {
                    return Ok(false);
                }
            }
            if scan.count == 0 && !condition.holds(None) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Evaluates a selection. Returns its result without items, and the list of the items.
    pub(super) async fn select(
        &mut self,
        selection: &Selection,
        filter: Filter,
        mut scan: Scan,
    ) -> Result<(Selected, List), EtcdError> {
        let is_sorted = selection.sort != SortBy::Key || selection.is_descending;
        let is_plain = !is_sorted && filter.is_empty();
        let needs_values = !selection.keys_only || selection.sort == SortBy::Value;
        let candidates = selection.candidates.min(if is_plain { selection.limit } else { u64::MAX });
        // `unkept` is the position of the first item that the list does not hold.
        let (mut list, mut matches, mut unkept) = (List::default(), 0, None);
        let first = scan.clone();
        while !scan.is_done() {
            let only_counts = matches > selection.limit || (unkept.is_some() && filter.is_empty());
            let limit = if only_counts { 0 } else { candidates.saturating_sub(scan.count) };
            let (before, keys_only) = (scan.clone(), unkept.is_some() || !needs_values);
            let mut items = scan.read(self, Wanted { limit, keys_only, counts: true }).await?.items;
            items.retain(|item| filter.accepts(item));
            matches += items.len() as u64;
            if unkept.is_some() || items.is_empty() {
                continue;
            }
            if is_sorted && !scan.is_done() {
                unkept = Some(before);
                continue;
            }
            if !is_plain {
                items = sorted(selection, items);
                items.truncate(usize::try_from(selection.limit - list.len()).unwrap_or(usize::MAX));
                detach(&mut items);
            }
            if !list.keep(self, items, scan.is_done() || matches >= selection.limit) {
                unkept = Some(before);
            } else if self.has_kept_enough() {
                unkept = Some(scan.clone());
            }
        }
        // ETCD-21: a request has many lists, and must not hold the position of one while it waits for that of another.
        if unkept.as_ref().is_some_and(Scan::holds_memory) {
            (list, unkept) = (List::default(), Some(first));
        }
        if filter.is_empty() {
            matches = scan.count.min(selection.candidates);
        }
        let (left, more) = (matches.min(selection.limit) - list.len(), matches > selection.limit);
        if let Some(unkept) = unkept.filter(|_| left > 0) {
            let (scan, keys_only) = (unkept.resumed(self), selection.keys_only);
            let sorter = is_sorted.then(|| Sorter::new(selection, more));
            let rest = Rest { scan, filter, keys_only, left, sorter };
            // Boxed, because it is rare and would make the future of every read larger.
            if is_sorted
                && left <= SHORT_SORT_ITEMS
                && let Some(short) = Box::pin(List::of_short_sort(self, &rest)).await?
            {
                list = short;
            } else {
                list.append(rest);
            }
        }
        Ok((Selected { items: Vec::new(), count: scan.count, more }, list))
    }
}
