//! Chooses the tables to compact.
//!
//! Levels have no target sizes. Tables sink as far as they can, and one is merged into the next level only when what it
//! overlaps there is not much larger than itself. The bytes written thus follow the bytes that have changed, and idle
//! data stays where it is. Merges wait until the levels are used up, so that one compaction can combine several.

use super::levels::{DEPTH, Levels, Run};
use super::table::{FAMILIES, Table, bytes, family};
use std::time::{Duration, Instant};

/// Unit tests scale all sizes down, so that small trees have several levels.
const MIB: u64 = if cfg!(test) { 256 } else { 1 << 20 };
pub(super) const TABLE_BYTES_MAX: u64 = 64 << 20;
const TABLE_BYTES_MIN: u64 = 16 * MIB;
/// A tree up to this size is compacted into one table, because a node may have a thousand trees.
pub(super) const SMALL_TREE_BYTES: u64 = if cfg!(test) { 16 << 10 } else { 2 * MIB };
/// Current versions up to this size are merged without delay. That is cheap, and scans would otherwise step over a copy
/// of each frequently written key in every level.
const SMALL_FAMILY_BYTES: u64 = 2 * SMALL_TREE_BYTES;
/// The number of runs at which a small tree is compacted, unless that would mostly rewrite one large run.
const SMALL_TREE_RUNS: usize = 4;
/// The number of runs at which it is compacted in any case.
const SMALL_TREE_RUNS_MAX: usize = 12;
/// A run of up to this size never delays that, so that a nearly empty partition keeps few files.
const CHEAP_REWRITE_BYTES: u64 = 256 << 10;
/// The number of runs at which level 0 is compacted. Every lookup checks each of them.
pub(super) const FLUSHED_RUNS: usize = if cfg!(test) { 3 } else { 16 };
/// At this size, half as many runs suffice. So does a pause of the flushes, so that a burst leaves no work to later
/// writes.
const BURST_BYTES: u64 = 24 << 20;
const BURST_PAUSE: Duration = Duration::from_secs(1);
/// A burst of this size may have used up the levels, so they are merged when it ends.
const LONG_BURST_BYTES: u64 = 64 << 20;
/// The most that those merges write, which takes a few seconds.
const BURST_MERGE_BYTES_MAX: u64 = 256 << 20;
/// The size that a family may reach in level 1, which most compactions of level 0 rewrite.
const FIRST_LEVEL_BYTES: u64 = 4 * MIB;
/// Maximum number of tables that one compaction takes from a level other than 0.
const GROUP_MAX: usize = 4;
/// Maximum size of a compaction that combines more than two levels.
const CASCADE_BYTES_MAX: u64 = 128 * MIB;
/// The number of adjacent small tables that are combined.
const SMALL_TABLES: usize = 8;

/// A compaction. Down to the target level, its inputs include every table that an input from a higher level overlaps.
pub(super) struct Job {
    pub(super) inputs: Vec<Table>,
    pub(super) level: usize,
}

/// The flushes since the last pause.
pub(super) struct Burst {
    flushed_at: Instant,
    /// The flushed bytes, less those that have been merged after the burst's end.
    bytes: u64,
}

impl Burst {
    pub(super) fn new(now: Instant) -> Burst {
        Burst { flushed_at: now, bytes: 0 }
    }

    pub(super) fn has_ended(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.flushed_at) >= BURST_PAUSE
    }

    pub(super) fn add_flush(&mut self, bytes: u64, now: Instant) {
        // The last flush of a long burst may follow a pause, and must not cancel its merges.
        let earlier = if self.has_ended(now) && self.bytes < LONG_BURST_BYTES { 0 } else { self.bytes };
        *self = Burst { flushed_at: now, bytes: (earlier + bytes).min(BURST_MERGE_BYTES_MAX) };
    }

    /// Returns the next merge that frees levels after a long burst, starting with the rest of level 0. Reads then search
    /// fewer runs, and the next few writes do not cause a large merge. Together, these merges write no more than the
    /// burst did.
    pub(super) fn next_merge(&mut self, levels: &Levels, now: Instant) -> Option<Job> {
        if !self.has_ended(now) || self.bytes < LONG_BURST_BYTES {
            return None;
        }
        let rest = (levels.flushed.len() > 1).then(|| merge_into(levels, levels.flushed_tables(), 1));
        let job = rest.into_iter().chain(merges(levels, [true; FAMILIES])).find(|job| bytes(&job.inputs) <= self.bytes);
        self.bytes = job.as_ref().map_or(0, |job| self.bytes - bytes(&job.inputs));
        job
    }
}

/// Returns the size of the tables that compactions write.
pub(super) fn table_bytes(levels: &Levels) -> u64 {
    match bytes(levels.tables()) {
        ..=SMALL_TREE_BYTES => TABLE_BYTES_MAX,
        total => (total / 128).clamp(TABLE_BYTES_MIN, TABLE_BYTES_MAX),
    }
}

/// Returns the ratio between two levels, in halves, at which the levels have room for a family of this size.
fn ratio_in_halves(family_bytes: u64) -> u64 {
    let capacity = |halves: u64| (1..DEPTH).fold(FIRST_LEVEL_BYTES, |bytes, _| bytes.saturating_mul(halves) / 2);
    (3..64).find(|halves| capacity(*halves) >= family_bytes).unwrap_or(64)
}

/// Estimates how much of the next level lies within a table's range.
fn bytes_below(table: &Table, below: &Run) -> u64 {
    match below.overlapping(table) {
        all @ [first, .., last] => bytes(all) - bytes([first, last]) / 2,
        all => bytes(all),
    }
}

/// Returns the job that merges tables into `level`.
fn merge_into(levels: &Levels, mut inputs: Vec<Table>, level: usize) -> Job {
    let mut below: Vec<_> = inputs.iter().flat_map(|it| levels.compacted[level - 1].overlapping(it)).cloned().collect();
    below.sort_by_key(|table| table.id());
    below.dedup_by_key(|table| table.id());
    inputs.extend(below);
    Job { inputs, level }
}

/// Returns whether to compact a small tree whose runs have these sizes. The partitions of a node flush together, so each
/// flush may add very little to a tree.
pub(super) fn is_small_tree_due(sizes: &[u64]) -> bool {
    let (largest, total) = (sizes.iter().copied().max().unwrap_or(0), sizes.iter().sum::<u64>());
    let is_cheap = largest <= CHEAP_REWRITE_BYTES.max(total / 2);
    sizes.len() >= if is_cheap { SMALL_TREE_RUNS } else { SMALL_TREE_RUNS_MAX }
}

/// Returns the compactions that are due, the most urgent first.
pub(super) fn due(levels: &Levels, has_burst_ended: bool) -> Vec<Job> {
    if bytes(levels.tables()) <= SMALL_TREE_BYTES {
        let sizes: Vec<u64> = levels.runs().filter(|run| !run.0.is_empty()).map(|run| bytes(&run.0)).collect();
        let is_due = is_small_tree_due(&sizes);
        return Vec::from_iter(is_due.then(|| Job { inputs: levels.tables().cloned().collect(), level: DEPTH }));
    }
    let mut jobs = merges(levels, crowded_families(levels));
    let (runs, is_burst) = (levels.flushed.len(), bytes(&levels.flushed_tables()) >= BURST_BYTES);
    if runs >= FLUSHED_RUNS || is_burst && (2 * runs >= FLUSHED_RUNS || has_burst_ended) {
        let job = merge_into(levels, levels.flushed_tables(), 1);
        // Under sustained writes, level 1 must be drained first, or it would grow and be rewritten each time.
        let is_cheap = bytes(&job.inputs) <= 2 * bytes(&levels.flushed_tables());
        jobs.insert(if is_cheap { 0 } else { jobs.len() }, job);
    }
    jobs.extend(rewrites(levels));
    jobs
}

fn family_bytes<'a>(tables: impl IntoIterator<Item = &'a Table>) -> [u64; FAMILIES] {
    let mut families = [0; FAMILIES];
    tables.into_iter().for_each(|table| families[family(table.first_key())] += bytes([table]));
    families
}

/// Returns which families need merges: level 1 is not free for their next table, most of them may have been
/// overwritten, or they are a small set of current versions.
fn crowded_families(levels: &Levels) -> [bool; FAMILIES] {
    let total = family_bytes(levels.tables());
    let [first, last] = [0, DEPTH - 1].map(|at| family_bytes(&levels.compacted[at].0));
    // Old versions are never overwritten.
    let is_overwritten = |at: usize| at != family(b"h") && total[at] - last[at] > CASCADE_BYTES_MAX.max(total[at] / 2);
    let is_small = |at: usize| at == family(b"d") && last[at] <= SMALL_FAMILY_BYTES;
    std::array::from_fn(|at| first[at] > 0 || is_overwritten(at) || is_small(at))
}

/// Returns the merges of the crowded families' tables that are large compared with what they overlap in the next level,
/// from the top down.
fn merges(levels: &Levels, is_crowded: [bool; FAMILIES]) -> Vec<Job> {
    let halves = family_bytes(levels.tables()).map(ratio_in_halves);
    let limit = |tables: &[Table]| halves[family(tables[0].first_key())] * bytes(tables) / 2;
    let mut jobs = Vec::new();
    for (level, pair) in (2..).zip(levels.compacted.windows(2)) {
        let is_due = |table: &Table| {
            is_crowded[family(table.first_key())..=family(table.last_key())].contains(&true)
                && bytes_below(table, &pair[1]) <= limit(std::slice::from_ref(table))
        };
        let adjacent = pair[0]
            .0
            .chunk_by(|a, b| is_due(a) && is_due(b) && family(a.first_key()) == family(b.first_key()))
            .filter(|tables| is_due(&tables[0]));
        for group in adjacent.flat_map(|tables| tables.chunks(GROUP_MAX)) {
            jobs.extend(cascade(levels, group, level, limit).into_iter().rev());
        }
    }
    jobs
}

/// Returns the merge of `group` into `level`, followed by larger ones that each include the merge into one more level.
/// The smaller ones remain as alternatives for a disk with little space.
fn cascade(levels: &Levels, group: &[Table], level: usize, limit: impl Fn(&[Table]) -> u64) -> Vec<Job> {
    let mut above = group.len();
    let deeper = |job: &Job| {
        let lowest = &job.inputs[std::mem::replace(&mut above, job.inputs.len())..];
        let next =
            (job.level < DEPTH && !lowest.is_empty()).then(|| merge_into(levels, job.inputs.clone(), job.level + 1))?;
        (bytes(&next.inputs[above..]) <= limit(lowest) && bytes(&next.inputs) <= CASCADE_BYTES_MAX).then_some(next)
    };
    std::iter::successors(Some(merge_into(levels, group.to_vec(), level)), deeper).collect()
}

/// Returns the rewrites within a level: of many small tables, and of a pinned one that an earlier release has moved
/// there.
fn rewrites(levels: &Levels) -> Vec<Job> {
    let is_small = |table: &Table| bytes([table]) < TABLE_BYTES_MIN / SMALL_TABLES as u64;
    let mut jobs = Vec::new();
    for (level, run) in (1..).zip(&levels.compacted) {
        let groups = run.0.chunk_by(|a, b| is_small(a) && is_small(b) && family(a.first_key()) == family(b.last_key()));
        let groups = groups.flat_map(|group| group.chunks(8 * SMALL_TABLES));
        let due = groups.filter(|group| group.len() >= SMALL_TABLES || group.iter().any(|table| table.is_pinned()));
        jobs.extend(due.map(|group| Job { inputs: group.to_vec(), level }));
    }
    jobs
}
