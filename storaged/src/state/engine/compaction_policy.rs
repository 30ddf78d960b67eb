//! Decides when to compact level 0. A compaction rewrites the level below, but every read must search each uncompacted
//! run.

/// Minimum number of tables at which the engine compacts level 0.
pub(super) const L0_TABLES: usize = 4;
/// Level 0 is not compacted until it reaches `1 / L0_SIZE_DIVISOR` of the size of the level below, which is rewritten
/// too.
const L0_SIZE_DIVISOR: u64 = 2;
/// Number of runs at which level 0 is compacted regardless of its size, because every read searches each run.
pub(super) const L0_RUNS: usize = 16;
/// The target size of level 1.
pub(super) const L1_BYTES: u64 = 256 << 20;
const LEVEL_FACTOR: u64 = 10;

/// The properties of a level that the compaction policy uses.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Level {
    pub(super) tables: usize,
    pub(super) runs: usize,
    pub(super) bytes: u64,
}

/// If the compaction of level 0 should wait for more data, returns the maximum bytes that it would write now.
pub(super) fn postponed_bytes(levels: &[Level]) -> Option<u64> {
    let (newest, below) = levels.split_first().filter(|(newest, _)| newest.tables >= L0_TABLES)?;
    let first = below.iter().position(|level| level.tables > 0)?;
    let exceeds = |(depth, level): (u32, &Level)| level.bytes > L1_BYTES * LEVEL_FACTOR.pow(depth);
    let mut depths = (0..).zip(&below[first..]);
    // If all levels exceed their target, which can happen after a snapshot is installed, a new level starts above them.
    if first > 0 && depths.all(|(depth, level)| level.tables == 0 || exceeds((depth, level))) {
        return None;
    }
    // The last level is never compacted further down, regardless of its size.
    let upper = &below[first..below.len() - 1];
    let is_small = newest.runs < L0_RUNS && newest.bytes * L0_SIZE_DIVISOR < below[first].bytes;
    (is_small && newest.runs > 1 && !(0..).zip(upper).any(exceeds)).then_some(newest.bytes + below[first].bytes)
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
