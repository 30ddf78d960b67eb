//! When level 0 of a tree is merged into the level below: a merge writes that anew, and reads look into each run that waits.

/// From so many tables on the engine merges level 0, ...
pub(super) const L0_TABLES: usize = 4;
/// ... but not before it has this part of the bytes below, since a merge writes those, too, ...
const L0_PART: u64 = 2;
/// ... or so many runs, each of which every read looks into.
const L0_RUNS: usize = 16;
/// The target size of level 1.
pub(super) const L1_BYTES: u64 = 256 << 20;
const LEVEL_FACTOR: u64 = 10;

/// The properties of a level that merges depend on.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Level {
    pub(super) tables: usize,
    pub(super) runs: usize,
    pub(super) bytes: u64,
}

/// What the engine would do with level 0.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Merge {
    /// Nothing: other levels may be merged.
    Nothing,
    /// It is merged into the next level, which writes so many bytes at most.
    Writes(u64),
    /// It should wait until more has gathered. Now that would write so many bytes.
    Later(u64),
}

pub(super) fn next_merge(levels: &[Level]) -> Merge {
    let Some((newest, below)) = levels.split_first() else {
        return Merge::Nothing;
    };
    if newest.tables < L0_TABLES {
        return Merge::Nothing;
    }
    let Some(first) = below.iter().position(|level| level.tables > 0) else {
        // Tables of one run do not overlap: they are moved as they are. An installed snapshot is one run, of any size.
        return if newest.runs > 1 { Merge::Writes(newest.bytes) } else { Merge::Nothing };
    };
    let exceeds = |(depth, level): (u32, &Level)| level.bytes > L1_BYTES * LEVEL_FACTOR.pow(depth);
    let mut depths = (0..).zip(&below[first..]);
    // If all levels exceed their target, as the one that a snapshot was moved to may, a new one begins above them.
    if first > 0 && depths.all(|(depth, level)| level.tables == 0 || exceeds((depth, level))) {
        return Merge::Writes(newest.bytes);
    }
    // Nothing leaves the last level, whatever its size.
    let upper = &below[first..below.len() - 1];
    let is_small = newest.runs < L0_RUNS && newest.bytes * L0_PART < below[first].bytes;
    if is_small && newest.runs > 1 && !(0..).zip(upper).any(exceeds) {
        return Merge::Later(newest.bytes + below[first].bytes);
    }
    Merge::Writes(newest.bytes + below[first].bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Runs, tables and MiB of level 0; MiB of those below that are not empty. The result is in MiB, too.
    fn merge(newest: (usize, usize, u64), below: &[(usize, u64)]) -> Merge {
        let mut levels = [Level::default(); 7];
        let (runs, tables, mib) = newest;
        levels[0] = Level { tables, runs, bytes: mib * MIB };
        for (at, mib) in below {
            levels[*at] = Level { tables: 1, runs: 1, bytes: mib * MIB };
        }
        match next_merge(&levels) {
            Merge::Writes(bytes) => Merge::Writes(bytes / MIB),
            Merge::Later(bytes) => Merge::Later(bytes / MIB),
            other => other,
        }
    }

    #[test]
    fn a_merge_needs_room_for_what_it_writes_and_not_for_what_it_moves_or_leaves() {
        use Merge::{Nothing, Writes};
        assert_eq!(merge((3, 3, 90), &[(6, 100)]), Nothing, "it is not due");
        assert_eq!(merge((4, 4, 40), &[]), Writes(40));
        assert_eq!(merge((1, 900, 9000), &[]), Nothing, "one run is moved");
        assert_eq!(merge((4, 4, 128), &[(6, 256)]), Writes(384));
        // The only level exceeds its target: a new one begins above it.
        assert_eq!(merge((4, 4, 40), &[(6, 257)]), Writes(40));
        assert_eq!(merge((4, 4, 40), &[(5, 30), (6, 9000)]), Writes(70));
        assert_eq!(merge((4, 4, 40), &[(5, 257), (6, 2560)]), Writes(297));
        assert_eq!(merge((4, 4, 40), &[(5, 257), (6, 2561)]), Writes(40));
        // No level can begin above level 1.
        assert_eq!(merge((4, 4, 40), &[(1, 257)]), Writes(297));
    }

    #[test]
    fn little_is_not_merged_with_much_before_reads_would_notice() {
        use Merge::{Later, Writes};
        assert_eq!(merge((4, 4, 4), &[(6, 200)]), Later(204));
        assert_eq!(merge((4, 4, 99), &[(6, 200)]), Later(299));
        assert_eq!(merge((4, 4, 100), &[(6, 200)]), Writes(300));
        assert_eq!(merge((15, 15, 15), &[(6, 200)]), Later(215));
        assert_eq!(merge((16, 16, 16), &[(6, 200)]), Writes(216));
        assert_eq!(merge((4, 4, 4), &[(5, 200), (6, 9000)]), Later(204));
        // The engine may merge the level below first.
        assert_eq!(merge((4, 4, 4), &[(5, 257), (6, 500)]), Writes(261));
        assert_eq!(merge((4, 4, 4), &[(4, 100), (5, 2561), (6, 500)]), Writes(104));
    }
}
