//! Divides a transaction into one part for each partition.
//!
//! A part is an ordinary transaction, with the comparisons and operations in their original order. A range is clipped
//! to each partition. A take that crosses a boundary first only reads its candidates, and gets its delete and its put
//! once the first of them is known. So do all later takes, because what they find depends on it.

use crate::wire::GroupId;
use crate::wire::stable::command::{Item, Move, Op, OpResult, Take, Txn};
use crate::wire::stable::expiry::{ExpiryValue, KeyLifetime, OnExpiry, renamed};
use crate::wire::stable::log::KeyRange;
use bytes::Bytes;
use mareedb_planted::planted;
use std::collections::{BTreeMap, BTreeSet};

/// A partition, as the coordinator's node knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    /// Its group.
    pub group: GroupId,
    /// Its keys and its epoch.
    pub range: KeyRange,
}

/// What the holds of an attempt have shown so far. It remains true, because the keys stay held.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The branch that the comparisons select, as an index into [`branches`].
    pub(super) branch: Option<usize>,
    /// What each take across a boundary finds, by its index in that branch.
    pub(super) taken: BTreeMap<usize, Option<Item>>,
    /// The result of each read that is complete, by its index in that branch. Further parts leave these reads out.
    pub(super) reads: BTreeMap<usize, OpResult>,
    /// Whether the reads and range deletions that follow an unresolved take are left out. They would still see the key
    /// that it takes, which counts towards their limits. Their keys are already held by the first pass.
    pub(super) defers_reads: bool,
    /// Whether every take is treated as if it crossed a boundary. Then only reads have large results, and each pass
    /// completes at least one of them.
    pub(super) divides_takes: bool,
    /// The destinations of jobs that exist already, or `None` if a job may overwrite its destination.
    pub(super) used_names: Option<BTreeSet<Bytes>>,
}

impl Progress {
    /// Returns the number of operations whose results are known.
    pub(super) fn known(&self) -> usize {
        self.taken.len() + self.reads.len()
    }
}

/// What the result of an operation in a part means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// It contributes to the result of the client's operation with this index.
    Result(usize),
    /// The client does not see it.
    Hidden,
    /// It reads the destination of a take. If that key exists, the branch writes it twice.
    Collision,
    /// Like `Collision`, but replaces the client's delete with this index. Deleting an absent key is not a write.
    DeletedDestination(usize),
    /// It counts the destination of the take with this index. If that key exists, the job needs another name (TAKE-1).
    JobName(usize),
}

/// One partition's share of a transaction.
#[derive(Debug, Default)]
pub(super) struct Part {
    pub(super) txn: Txn,
    /// The role of each operation of both branches.
    pub(super) roles: [Vec<Role>; 2],
    /// Whether the part may still get writes, so that it must not share the keys that it reads.
    pub(super) is_exclusive: bool,
    /// Whether the quota applies. As on a single partition, it never stops a key from moving within the partition.
    pub(super) adds_data: bool,
}

pub(super) fn is_read(op: &Op) -> bool {
    matches!(op, Op::Get { .. } | Op::Range { .. } | Op::Sorted { .. } | Op::Count { .. })
}

pub(super) fn branches(txn: &Txn) -> [&[Op]; 2] {
    [&txn.success, &txn.failure]
}

fn key_as_range(key: &[u8]) -> (Bytes, Bytes) {
    (Bytes::copy_from_slice(key), [key, &[0]].concat().into())
}

fn prefix_as_range(prefix: &Bytes) -> (Bytes, Bytes) {
    let end = match prefix.iter().rposition(|byte| *byte != u8::MAX) {
        Some(at) => [&prefix[..at], &[prefix[at] + 1]].concat().into(),
        None => Bytes::new(),
    };
    (prefix.clone(), end)
}

fn is_empty_range(start: &[u8], end: &[u8]) -> bool {
    !end.is_empty() && end <= start
}

/// Returns the key whose partition is the home of a transaction, which stores its idempotency record.
pub fn home_key(txn: &Txn) -> Bytes {
    let compared = txn.compare.first().map(|compare| &compare.key);
    compared.or_else(|| Some(txn.ops().next()?.keys()?.0)).cloned().unwrap_or_default()
}

/// Returns the ranges that a transaction may read or write, sorted by their starts. They may overlap, and none is
/// empty.
pub fn extent(txn: &Txn) -> Vec<(Bytes, Bytes)> {
    let mut ranges: Vec<_> = txn.compare.iter().map(|compare| key_as_range(&compare.key)).collect();
    for op in txn.ops() {
        ranges.extend(op.keys().map(|(start, end)| match end {
            Some(end) if !is_empty_range(start, end) => (start.clone(), end.clone()),
            _ => key_as_range(start),
        }));
        if let Op::Take(take) = op {
            ranges.extend(take.to.as_ref().map(|to| prefix_as_range(&to.prefix)));
        }
    }
    ranges.sort_unstable();
    ranges
}

/// Returns the key to which a take moves an item.
pub(super) fn destination(take: &Take, item: &Item, progress: &Progress) -> Option<Bytes> {
    let rest = item.key.get(take.start.len()..).unwrap_or_default();
    let to = take.to.as_ref()?;
    let mut key = Bytes::from([&to.prefix[..], rest].concat());
    planted!(TakeOverwritesJob => return Some(key));
    while to.puts_back && progress.used_names.as_ref().is_some_and(|used| used.contains(&key)) {
        key = renamed(&key, item.mod_revision);
    }
    Some(key)
}

/// Returns whether one of the `ops` after `index` is a take that is known to move its item to `key`.
fn is_later_destination(key: &Bytes, ops: &[Op], index: usize, progress: &Progress) -> bool {
    progress.taken.range(index..).any(|(at, item)| match (&ops[*at], item) {
        (Op::Take(take), Some(item)) => destination(take, item, progress).as_ref() == Some(key),
        _ => false,
    })
}

/// Returns the position of the partition of `key` among sorted partitions.
pub(super) fn position(partitions: &[Partition], key: &[u8]) -> usize {
    partitions.partition_point(|partition| partition.range.start[..] <= *key).saturating_sub(1)
}

/// Returns one part for each of the sorted `partitions`, which is empty if the transaction has no keys there. Once the
/// branch is known, the parts contain nothing else.
pub(super) fn divide(txn: &Txn, partitions: &[Partition], progress: &Progress) -> Vec<Part> {
    let mut division = Division { partitions, parts: partitions.iter().map(|_| Part::default()).collect(), branch: 0 };
    for compare in txn.compare.iter().filter(|_| progress.branch.is_none()) {
        division.parts[position(partitions, &compare.key)].txn.compare.push(compare.clone());
    }
    for (branch, ops) in branches(txn).into_iter().enumerate() {
        if progress.branch.is_some_and(|selected| selected != branch) {
            continue;
        }
        division.branch = branch;
        let (mut is_next_take, mut divides_takes) = (true, progress.divides_takes);
        for (index, op) in ops.iter().enumerate() {
            let role = Role::Result(index);
            divides_takes |= matches!(op, Op::Take(take) if !division.is_in_one_partition(take));
            match op {
                Op::Take(take) if divides_takes => match progress.taken.get(&index) {
                    Some(Some(item)) => division.add_move(take, item, &ops[..index], progress),
                    Some(None) => division.add_lease_check(take),
                    None => {
                        division.add_candidates(take, role, std::mem::take(&mut is_next_take));
                        division.add_lease_check(take);
                    }
                },
                _ if progress.reads.contains_key(&index) => {}
                _ if progress.defers_reads
                    && !is_next_take
                    && (is_read(op) || matches!(op, Op::DeleteRange { .. })) => {}
                Op::Delete { key } if is_later_destination(key, ops, index, progress) => {
                    division.add(Op::Get { key: key.clone() }, Role::DeletedDestination(index))
                }
                Op::Range { start, end, limit } => {
                    division.add_clipped(start, end, role, |start, end| Op::Range { start, end, limit: *limit })
                }
                &Op::Sorted { ref start, ref end, limit, order } => {
                    division.add_clipped(start, end, role, |start, end| Op::Sorted { start, end, limit, order })
                }
                Op::Count { start, end } => {
                    division.add_clipped(start, end, role, |start, end| Op::Count { start, end })
                }
                &Op::DeleteRange { ref start, ref end, in_parts } => {
                    division.add_clipped(start, end, role, |start, end| Op::DeleteRange { start, end, in_parts })
                }
                _ => division.add(op.clone(), role),
            }
        }
    }
    division.parts
}

/// The parts of a transaction, to which the operations of one branch are being added.
struct Division<'a> {
    partitions: &'a [Partition],
    parts: Vec<Part>,
    branch: usize,
}

impl Division<'_> {
    fn is_in_one_partition(&self, take: &Take) -> bool {
        let range = &self.partitions[position(self.partitions, &take.start)].range;
        range.covers(&take.start, &take.end) && take.to.as_ref().is_none_or(|to| range.has_prefix(&to.prefix))
    }

    /// Adds an operation to the partition of its first key.
    fn add(&mut self, op: Op, role: Role) {
        let at = op.keys().map_or(0, |(key, _)| position(self.partitions, key));
        let part = &mut self.parts[at];
        part.adds_data |= role != Role::Hidden && matches!(op, Op::Put { .. } | Op::PutExpiring { .. });
        let ops = if self.branch == 0 { &mut part.txn.success } else { &mut part.txn.failure };
        ops.push(op);
        part.roles[self.branch].push(role);
    }

    fn add_clipped(&mut self, start: &Bytes, end: &Bytes, role: Role, op: impl Fn(Bytes, Bytes) -> Op) {
        if is_empty_range(start, end) {
            return self.add(op(start.clone(), end.clone()), role);
        }
        let partitions = self.partitions;
        for (start, end) in partitions.iter().filter_map(|partition| partition.range.clip(start, end)) {
            self.add(op(start, end), role);
        }
    }

    /// An ended lease is reported even if there is nothing to take. A take from an empty range checks only that.
    fn add_lease_check(&mut self, take: &Take) {
        let Some(to @ Move { lifetime: Some(KeyLifetime::Lease(_)), .. }) = &take.to else { return };
        let (start, end) = prefix_as_range(&to.prefix);
        // The last partition of a prefix contains all keys that start with its first such key.
        if let Some((key, _)) = self.partitions.iter().rev().find_map(|it| it.range.clip(&start, &end)) {
            let to = Some(Move { prefix: key.clone(), ..to.clone() });
            self.add(Op::Take(Box::new(Take { start: key.clone(), end: key, order: take.order, to })), Role::Hidden);
        }
    }

    /// Reads the first key of the next take in each partition. A later take depends on that one, and so only learns
    /// whether its range is empty.
    fn add_candidates(&mut self, take: &Take, role: Role, is_next: bool) {
        self.add_clipped(&take.start, &take.end, role, |start, end| match is_next {
            true => Op::Sorted { start, end, limit: 1, order: take.order },
            false => Op::Range { start, end, limit: 0 },
        });
        for part in &mut self.parts {
            part.is_exclusive |= part.roles[self.branch].last() == Some(&role);
        }
    }

    /// Deletes the item that a take has found, and writes it to its destination.
    fn add_move(&mut self, take: &Take, item: &Item, earlier: &[Op], progress: &Progress) {
        self.add(Op::Delete { key: item.key.clone() }, Role::Hidden);
        let Some((to, key)) = take.to.as_ref().zip(destination(take, item, progress)) else { return };
        let at = position(self.partitions, &key);
        self.parts[at].adds_data |= at != position(self.partitions, &item.key);
        // A range deletion spares a key that a later put names, but not the destination of a take.
        let deletes_key = |op: &Op| match op {
            Op::DeleteRange { start, end, .. } => *start <= key && (end.is_empty() || key < *end),
            _ => false,
        };
        if earlier.iter().any(deletes_key) {
            self.add(Op::Get { key: key.clone() }, Role::Collision);
        }
        let keeps_jobs = to.puts_back && progress.used_names.is_some();
        if keeps_jobs {
            let (start, end) = key_as_range(&key);
            self.add(Op::Count { start, end }, Role::JobName(earlier.len()));
        }
        let value = item.value.clone();
        let put = match to.lifetime {
            None => Op::Put { key, value },
            Some(lifetime) => {
                let returned = if keeps_jobs { ExpiryValue::PutBack } else { ExpiryValue::Own };
                let on_expiry = to.puts_back.then(|| Box::new(OnExpiry { key: item.key.clone(), value: returned }));
                Op::PutExpiring { key, value, lifetime, on_expiry }
            }
        };
        self.add(put, Role::Hidden);
    }
}
