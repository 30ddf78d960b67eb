//! Decides when to compact level 0. A compaction rewrites the level below, but every read must search each uncompacted
//! run.

/// Minimum number of tables at which the engine compacts level 0.
pub(super) const L0_TABLES: usize = 4;
/// Level 0 is not compacted until it reaches `1 / L0_SIZE_DIVISOR` of the size of the level below, which is rewritten
/// too.
const L0_SIZE_DIVISOR: u64 = 2;
/// Number of runs at which level 0 is compacted regardless of its size, because every read searches each run.
pub(super) const L0_RUNS: usize = 16;
/// Replaces [`L0_RUNS`] during a sorted bulk load, whose lookups search no runs and which leaves nothing to drop.
const BULK_L0_RUNS: usize = 48;
/// The target size of level 1.
pub(super) const L1_BYTES: u64 = 256 << 20;
const LEVEL_FACTOR: u64 = 10;
/// Tree size above which tables of 16 MiB would outnumber the engine's 256 cached file descriptors.
const LARGE_TREE_BYTES: u64 = 4 << 30;

/// The properties of a level that the compaction policy uses.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Level {
    pub(super) tables: usize,
    pub(super) runs: usize,
    pub(super) bytes: u64,
}

/// Returns whether a level exceeds its target size. The first non-empty level below level 0 has depth 0.
fn exceeds((depth, level): (u32, &Level)) -> bool {
    level.bytes > L1_BYTES * LEVEL_FACTOR.pow(depth)
}

/// Returns whether a level between level 0 and the last one exceeds its target size.
fn has_oversized_level(levels: &[Level]) -> bool {
    let [_, upper @ .., _] = levels else {
        return false;
    };
    (0..).zip(upper.iter().skip_while(|level| level.tables == 0)).any(exceeds)
}

/// If level 0 competes with an oversized level, returns a higher threshold to use in place of [`L0_TABLES`].
///
/// The engine compacts the level that exceeds its target by the largest factor. Under sustained writes that is always
/// level 0, so the level below it would keep growing and be rewritten in full each time.
///
/// The engine's target for level 1 is the threshold times the table size, so a higher threshold means smaller tables.
pub(super) fn raised_l0_threshold(levels: &[Level]) -> Option<u8> {
    let is_large = levels.iter().map(|level| level.bytes).sum::<u64>() > LARGE_TREE_BYTES;
    (levels.first()?.tables >= L0_TABLES && has_oversized_level(levels)).then_some(if is_large { 8 } else { 16 })
}

/// If the compaction of level 0 should wait for more data, returns the maximum bytes that it would write now.
pub(super) fn postponed_bytes(levels: &[Level]) -> Option<u64> {
    let (newest, below) = levels.split_first().filter(|(newest, _)| newest.tables >= L0_TABLES)?;
    let first = below.iter().position(|level| level.tables > 0)?;
    let mut depths = (0..).zip(&below[first..]);
    // If all levels exceed their target, which can happen after a snapshot is installed, a new level starts above them.
    if first > 0 && depths.all(|(depth, level)| level.tables == 0 || exceeds((depth, level))) {
        return None;
    }
    let is_small = newest.runs < L0_RUNS && newest.bytes * L0_SIZE_DIVISOR < below[first].bytes;
    (is_small && newest.runs > 1 && !has_oversized_level(levels)).then_some(newest.bytes + below[first].bytes)
}

/// Like [`postponed_bytes`], but for a tree that is receiving a sorted bulk load.
pub(super) fn bulk_postponed_bytes(levels: &[Level]) -> Option<u64> {
    let newest = levels.first()?;
    // A single run, such as a received snapshot, may be moved down without being rewritten.
    ((2..BULK_L0_RUNS).contains(&newest.runs) && !has_oversized_level(levels)).then_some(newest.bytes + L1_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Calls `postponed_bytes` with the runs and size of level 0 and the sizes of the non-empty lower levels. All sizes
    /// are in MiB.
    fn postponed(runs: usize, mib: u64, below: &[(usize, u64)]) -> Option<u64> {
        let mut levels = [Level::default(); 7];
        levels[0] = Level { tables: runs, runs, bytes: mib * MIB };
        for (at, mib) in below {
            levels[*at] = Level { tables: 1, runs: 1, bytes: mib * MIB };
        }
        postponed_bytes(&levels).map(|bytes| bytes / MIB)
    }

    #[test]
    fn level_zero_yields_to_an_oversized_level() {
        let threshold = |tables, upper: u64, last: u64| {
            let mut levels = [Level::default(); 7];
            levels[0] = Level { tables, runs: tables, bytes: MIB };
            levels[5] = Level { tables: 1, runs: 1, bytes: upper * MIB };
            levels[6] = Level { tables: 1, runs: 1, bytes: last * MIB };
            raised_l0_threshold(&levels)
        };
        assert_eq!(threshold(8, 257, 500), Some(16));
        assert_eq!(threshold(8, 257, 9000), Some(8));
        assert_eq!(threshold(8, 256, 9000), None);
        assert_eq!(threshold(3, 257, 500), None);
    }

    #[test]
    fn a_bulk_load_accumulates_more_runs() {
        let is_postponed = |runs, upper: u64| {
            let mut levels = [Level::default(); 7];
            levels[0] = Level { tables: runs, runs, bytes: 300 * MIB };
            levels[5] = Level { tables: 1, runs: 1, bytes: upper * MIB };
            bulk_postponed_bytes(&levels).is_some()
        };
        assert!(is_postponed(BULK_L0_RUNS - 1, 100));
        assert!(!is_postponed(BULK_L0_RUNS, 100));
        assert!(!is_postponed(1, 100));
        assert!(!is_postponed(4, 257));
    }

    #[test]
    fn small_level_zero_compactions_are_postponed_until_runs_accumulate() {
        assert_eq!(postponed(4, 4, &[(6, 200)]), Some(204));
        assert_eq!(postponed(4, 99, &[(6, 200)]), Some(299));
        assert_eq!(postponed(4, 100, &[(6, 200)]), None);
        assert_eq!(postponed(15, 15, &[(6, 200)]), Some(215));
        assert_eq!(postponed(16, 16, &[(6, 200)]), None);
        assert_eq!(postponed(4, 4, &[(5, 200), (6, 9000)]), Some(204));
        // The only level exceeds its target, so level 0 goes into a new one.
        assert_eq!(postponed(4, 4, &[(6, 257)]), None);
        // The engine may compact the level below first.
        assert_eq!(postponed(4, 4, &[(5, 257), (6, 500)]), None);
        assert_eq!(postponed(4, 4, &[(4, 100), (5, 2561), (6, 500)]), None);
    }
}
