//! Combines the results of the parts into those that a single partition would have returned.
//!
//! Each part is merged when it arrives, so the memory of a transaction does not grow with its number of partitions.
//! A part's ranges may be far larger than what remains of them after the merge. A pass therefore keeps the results that
//! fit, and leaves the others to the next one.

use super::plan::{Part, Progress, Role, branches, destination, is_read};
use crate::wire::stable::command::{Item, Op, OpResult, Order, Outcome, Txn};
use crate::wire::stable::expiry::Expiry;
use crate::wire::stable::two_phase::{Branch, Held};
use crate::wire::{GroupId, Revision, encoded_len};
use bytes::Bytes;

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
    /// The size of the results that earlier passes have completed.
    known_bytes: usize,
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
    /// Whether a partition has left out all of its results.
    pub(super) is_omitted: bool,
    /// If the results were too large, the index from which they are missing.
    pub(super) cut_at: Option<usize>,
    /// The takes whose jobs need another name, by index.
    renamed: Vec<usize>,
    /// The items whose values did not fit, each as the index of its range and its key.
    stubs: Vec<(usize, Bytes)>,
}

/// What a pass has added to the [`Progress`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Learned {
    /// All results are complete.
    Everything,
    /// The transaction needs another pass.
    Something,
    /// The results exceed the limit, as they would on a single partition.
    TooLarge,
}

impl Merged {
    pub(super) fn new(txn: &Txn, progress: &Progress) -> Merged {
        Merged {
            succeeded: true,
            deadlines: (Revision(u64::MAX), Revision(0)),
            branches: branches(txn).map(|ops| MergedBranch { results: vec![None; ops.len()], ..Default::default() }),
            known_bytes: known_bytes(progress),
        }
    }

    /// Adds the results of one part of `txn`.
    pub(super) fn add(&mut self, txn: &Txn, group: GroupId, part: &Part, held: Held) {
        self.succeeded &= held.succeeded;
        self.deadlines = (self.deadlines.0.min(held.deadline), self.deadlines.1.max(held.deadline));
        for (index, branch) in [held.success, held.failure].into_iter().enumerate() {
            let merged = &mut self.branches[index];
            merged.rejections.extend(branch.rejection().map(|rejection| (group, rejection)));
            let (ops, roles) = (branches(txn)[index], &part.roles[index]);
            match branch {
                Branch::Done(results) if merged.rejections.is_empty() => merged.add(ops, group, roles, results),
                Branch::Cut(results) if merged.rejections.is_empty() => {
                    merged.note_cut(roles, &results);
                    merged.add(ops, group, roles, results);
                }
                _ => merged.is_omitted = true,
            }
            merged.drop_excess(self.known_bytes);
        }
    }
}

impl MergedBranch {
    /// Moves the complete reads of `ops`, and what the takes across a boundary find, into `progress`. Stops at the
    /// first take that changes the parts, because the later results depend on it.
    pub(super) fn learn(&mut self, ops: &[Op], progress: &mut Progress) -> Learned {
        if let Some(index) = self.renamed.iter().min()
            && let (Op::Take(take), Some(Some(item))) = (&ops[*index], progress.taken.get(index))
            && let Some(used) = destination(take, item, progress)
            && progress.used_names.get_or_insert_default().insert(used)
        {
            // The results that follow the take have seen the job under the wrong name.
            return Learned::Something;
        }
        if self.is_omitted {
            return Learned::Something;
        }
        let (known, mut total) = (progress.known(), known_bytes(progress));
        for (index, op) in ops.iter().enumerate().take(self.cut_at.unwrap_or(usize::MAX)) {
            if self.ends_with_stub(index) {
                break;
            }
            total += self.results[index].as_ref().map_or(0, bytes);
            if total > RESULT_BYTES_MAX {
                return Learned::TooLarge;
            }
            if is_read(op) {
                progress.reads.extend(self.results[index].take().map(|result| (index, result)));
            } else if let (Op::Take(_), Some(OpResult::Range { items, more })) = (op, &mut self.results[index]) {
                let item = items.pop();
                let is_empty = item.is_none() && !*more;
                if is_empty || item.is_some() {
                    progress.taken.insert(index, item);
                }
                if !is_empty {
                    return Learned::Something;
                }
            }
        }
        if self.cut_at.is_none() {
            return Learned::Everything;
        }
        // Only the small results of writes came before the first read, so its own items are too large.
        let is_stuck = std::mem::replace(&mut progress.divides_takes, true) && progress.known() == known;
        if is_stuck { Learned::TooLarge } else { Learned::Something }
    }

    /// Whether a range still has an item whose value did not fit. Its partition reports more, so it is the last one.
    fn ends_with_stub(&self, index: usize) -> bool {
        let Some(OpResult::Range { items, .. }) = &self.results[index] else { return false };
        items.last().is_some_and(|last| self.stubs.iter().any(|(at, key)| *at == index && *key == last.key))
    }

    fn cut(&mut self, index: usize) {
        self.cut_at = Some(self.cut_at.map_or(index, |earlier| earlier.min(index)));
    }

    /// Records which results a [`Branch::Cut`] lacks. Its last one is usable if the merge drops the stub.
    fn note_cut(&mut self, roles: &[Role], results: &[OpResult]) {
        let mut usable = results.len().saturating_sub(1);
        if let (Some(Role::Result(index)), Some(OpResult::Range { items, .. })) = (roles.get(usable), results.last())
            && let Some(stub) = items.last()
        {
            self.stubs.push((*index, stub.key.clone()));
            usable += 1;
        }
        let first_missing = roles.iter().skip(usable).find_map(|role| match role {
            Role::Result(index) | Role::DeletedDestination(index) | Role::JobName(index) => Some(*index),
            Role::Hidden | Role::Collision => None,
        });
        self.cut(first_missing.unwrap_or(self.results.len()));
    }

    /// Drops the results that follow the first one beyond the limit. The next part may still make that one smaller.
    fn drop_excess(&mut self, mut total: usize) {
        let first_beyond = self.results.iter().position(|result| {
            total += result.as_ref().map_or(0, bytes);
            total > RESULT_BYTES_MAX
        });
        if let Some(index) = first_beyond.filter(|index| index + 1 < self.results.len()) {
            self.cut(index + 1);
        }
        self.results.iter_mut().skip(self.cut_at.unwrap_or(usize::MAX)).for_each(|result| *result = None);
    }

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
                    return self
                        .rejections
                        .push((group, Outcome::Invalid { message: "a key is written twice".into() }));
                }
                (Role::DeletedDestination(index), _) => self.results[index] = Some(OpResult::Delete { deleted: false }),
                (Role::JobName(index), OpResult::Count { count: 1.. }) => self.renamed.push(index),
                (Role::Collision | Role::Hidden | Role::JobName(_), _) => {}
            }
        }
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
        bytes += if order == Order::Key { stored_bytes(item) } else { item.bytes() };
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

/// Returns the size of an item as a partition stores it, which decides where a range in key order ends.
fn stored_bytes(item: &Item) -> usize {
    // A pending revision takes one byte more than the real one will.
    let [created, modified] = [item.create_revision, item.mod_revision].map(|at| at.0.min(u64::MAX >> 1));
    let as_stored = |it: &Expiry| Expiry { unix_ms: if it.lease == 0 { it.unix_ms } else { 0 }, ..it.clone() };
    let rest = (item.expiry.as_deref().map(as_stored), &item.by);
    let rest_bytes = if rest.0.is_some() || !item.by.is_empty() { encoded_len(&rest) } else { 0 };
    1 + item.key.len() + encoded_len(&(created, modified, item.version, Some(&item.value))) + rest_bytes
}

fn known_bytes(progress: &Progress) -> usize {
    progress.taken.values().flatten().map(item_bytes).chain(progress.reads.values().map(bytes)).sum()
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
