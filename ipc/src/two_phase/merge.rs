//! Combines the results of the parts into those that a single partition would have returned.
//!
//! Each part is merged when it arrives, so the memory of a transaction does not grow with its number of partitions.

use super::plan::{Part, Progress, Role, branches};
use crate::wire::stable::command::{Item, Op, OpResult, Order, Outcome, Txn};
use crate::wire::stable::two_phase::{Branch, Held};
use crate::wire::{GroupId, Revision};

/// Maximum size of a transaction's results, as within a partition.
pub const RESULT_BYTES_MAX: usize = 1600 << 10;
/// Size after which a range is truncated, as within a partition.
const RANGE_BYTES_MAX: usize = 1 << 20;
/// Maximum overhead of an item beyond its key and value.
const ITEM_EXTRA_BYTES: usize = 48;

/// The merged results of the parts that are held so far.
#[derive(Debug)]
pub(super) struct Merged {
    /// Whether all of their comparisons hold.
    pub(super) succeeded: bool,
    /// Their earliest and their latest deadline.
    pub(super) deadlines: (Revision, Revision),
    pub(super) branches: [MergedBranch; 2],
    /// The size of the items that earlier takes have found.
    taken_bytes: usize,
}

/// The merged results of one branch.
#[derive(Debug, Default)]
pub(super) struct MergedBranch {
    /// One result for each of the client's operations. A take across a boundary has a range of candidates, or nothing.
    pub(super) results: Vec<Option<OpResult>>,
    /// The partitions in which the branch changes a key.
    pub(super) writers: Vec<GroupId>,
    /// The partitions that reject the branch.
    pub(super) rejections: Vec<(GroupId, Outcome)>,
    /// Whether a partition has left out its results.
    pub(super) is_incomplete: bool,
}

impl Merged {
    pub(super) fn new(txn: &Txn, progress: &Progress) -> Merged {
        Merged {
            succeeded: true,
            deadlines: (Revision(u64::MAX), Revision(0)),
            branches: branches(txn).map(|ops| MergedBranch { results: vec![None; ops.len()], ..Default::default() }),
            taken_bytes: progress.taken.values().flatten().map(item_bytes).sum(),
        }
    }

    /// Adds the results of one part of `txn`.
    pub(super) fn add(&mut self, txn: &Txn, group: GroupId, part: &Part, held: Held) {
        self.succeeded &= held.succeeded;
        self.deadlines = (self.deadlines.0.min(held.deadline), self.deadlines.1.max(held.deadline));
        for (index, branch) in [held.success, held.failure].into_iter().enumerate() {
            let merged = &mut self.branches[index];
            merged.rejections.extend(branch.rejection().map(|rejection| (group, rejection)));
            match branch {
                Branch::Done(results) if merged.rejections.is_empty() => {
                    merged.add(branches(txn)[index], group, &part.roles[index], results);
                    if self.taken_bytes + merged.results.iter().flatten().map(bytes).sum::<usize>() > RESULT_BYTES_MAX {
                        let reason = format!("the transaction reads more than {RESULT_BYTES_MAX} bytes");
                        merged.reject(group, format!("{reason}: nothing of it was done"));
                    }
                }
                _ => merged.is_incomplete = true,
            }
        }
    }
}

impl MergedBranch {
    fn add(&mut self, ops: &[Op], group: GroupId, roles: &[Role], results: Vec<OpResult>) {
        if results.iter().any(has_written) {
            self.writers.push(group);
        }
        for (role, result) in roles.iter().zip(results) {
            match (*role, result) {
                (Role::Result(index), result) => {
                    self.results[index] = Some(match self.results[index].take() {
                        Some(earlier) => merge(&ops[index], earlier, result),
                        None => result,
                    });
                }
                (Role::Collision | Role::DeletedDestination(_), OpResult::Get { item: Some(_) }) => {
                    return self.reject(group, "a key is written twice".into());
                }
                (Role::DeletedDestination(index), _) => self.results[index] = Some(OpResult::Delete { deleted: false }),
                (Role::Collision | Role::Hidden, _) => {}
            }
        }
    }

    fn reject(&mut self, group: GroupId, message: String) {
        self.rejections.push((group, Outcome::Invalid { message }));
        self.results.clear();
    }
}

/// Merges two results of an operation on a range. Their order does not matter.
fn merge(op: &Op, one: OpResult, other: OpResult) -> OpResult {
    match (one, other) {
        (OpResult::Range { items, more }, OpResult::Range { items: others, more: has_more }) => {
            let (order, limit) = match op {
                Op::Range { limit, .. } => (Order::Key, *limit),
                Op::Sorted { limit, order, .. } => (*order, *limit),
                Op::Take(take) => (take.order, 1),
                _ => unreachable!("no other operation returns a range"),
            };
            merge_ranges(order, limit as usize, [(items, more), (others, has_more)])
        }
        (OpResult::Count { count }, OpResult::Count { count: other }) => OpResult::Count { count: count + other },
        (OpResult::DeleteRange { deleted, next }, OpResult::DeleteRange { deleted: other, next: other_next }) => {
            OpResult::DeleteRange { deleted: deleted + other, next: next.into_iter().chain(other_next).min() }
        }
        _ => unreachable!("no other operation is divided among partitions"),
    }
}

/// Keeps the first items of two ranges, each of which comes with a flag that says whether it was truncated.
fn merge_ranges(order: Order, limit: usize, ranges: [(Vec<Item>, bool); 2]) -> OpResult {
    // The items that are missing from a truncated range may sort before all that follow its last one.
    let truncated = ranges.iter().filter(|(_, more)| *more);
    let last_known = truncated.filter_map(|(items, _)| items.last()).min_by(|a, b| order.compare(a, b)).cloned();
    let is_truncated = ranges.iter().any(|(_, more)| *more);
    let mut items: Vec<Item> = ranges.into_iter().flat_map(|(items, _)| items).collect();
    items.sort_by(|a, b| order.compare(a, b));
    let mut bytes = 0;
    let is_kept = |item: &&Item| {
        let fits = bytes <= RANGE_BYTES_MAX;
        bytes += item.bytes();
        fits && last_known.as_ref().is_none_or(|last| order.compare(item, last).is_le())
    };
    let kept = items.iter().take(limit).take_while(is_kept).count();
    let more = is_truncated || kept < items.len();
    items.truncate(kept);
    OpResult::Range { items, more }
}

/// Returns whether an operation with this result has changed a key.
fn has_written(result: &OpResult) -> bool {
    matches!(
        result,
        OpResult::Put
            | OpResult::Delete { deleted: true }
            | OpResult::DeleteRange { deleted: 1.., .. }
            | OpResult::Take { item: Some(_), .. }
    )
}

fn item_bytes(item: &Item) -> usize {
    item.bytes() + ITEM_EXTRA_BYTES
}

fn bytes(result: &OpResult) -> usize {
    match result {
        OpResult::Get { item } | OpResult::Take { item, .. } => item.as_ref().map_or(0, item_bytes),
        OpResult::Range { items, .. } => items.iter().map(item_bytes).sum(),
        _ => 0,
    }
}
