//! The deadline for an operation that may copy replicas. In a filled cluster, it follows the growth of the nodes'
//! state directories, which shows joins, moves, rebuilds and snapshots alike, whatever the nodes report.

use super::TestCluster;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::task::block_in_place;

/// The growth that counts as progress. A node writes a received snapshot in steps of at least 8 MiB.
const STEP_BYTES: u64 = 4 << 20;
/// Time within which a copy must make its next step, not counting the seal that follows the last one.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for a seal of each megabyte of initial data. All nodes compute it at once, on the same machine.
const SEAL_TIME_PER_MB: Duration = Duration::from_millis(125);
/// Time after the end of the load during which a fault may still abort a copy.
const LAST_FAULT: Duration = Duration::from_secs(15);
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct CopyDeadline {
    at: Instant,
    /// The time that each step grants.
    extension: Duration,
    faults_end_at: Instant,
    /// The size of each node's state at its last step. It never falls after the faults, so a copy that keeps starting
    /// again misses the deadline.
    marks: Vec<u64>,
    measure_at: Instant,
    /// The lowest number of unsettled partitions so far.
    fewest_unsettled: Option<usize>,
}

impl CopyDeadline {
    fn new(at: Instant, extension: Duration, faults_end_at: Instant) -> CopyDeadline {
        let measure_at = Instant::now();
        CopyDeadline { at, extension, faults_end_at, marks: Vec::new(), measure_at, fewest_unsettled: None }
    }

    fn observe(&mut self, sizes: &[u64], now: Instant) {
        if self.marks.is_empty() {
            self.marks = sizes.to_vec();
        }
        for (mark, &size) in self.marks.iter_mut().zip(sizes) {
            if size >= *mark + STEP_BYTES {
                (*mark, self.at) = (size, self.at.max(now + self.extension));
            } else if now < self.faults_end_at {
                *mark = size.min(*mark);
            }
        }
    }

    /// Counts a new low in the number of unsettled partitions as a step. A sweep or the move of a small partition may
    /// have to read all of the data that the partition has inherited, without making any state grow.
    pub(crate) fn observe_unsettled(&mut self, count: usize, now: Instant) {
        let fewest = self.fewest_unsettled.get_or_insert(count);
        if count < *fewest {
            (*fewest, self.at) = (count, self.at.max(now + self.extension));
        }
    }

    /// Returns whether the operation is overdue and no copy is advancing. Call this throughout the operation.
    pub(crate) fn has_passed(&mut self, cluster: &TestCluster) -> bool {
        let now = Instant::now();
        if cluster.is_filled() && now >= self.measure_at {
            self.measure_at = now + MEASURE_INTERVAL;
            let members = (0..cluster.count()).map(|at| cluster.node(at).data.clone());
            let dirs: Vec<_> = members.chain(cluster.spare_data.clone()).collect();
            let sizes: Vec<_> = block_in_place(|| dirs.iter().map(|data| bytes_in(&data.join("state"))).collect());
            self.observe(&sizes, now);
        }
        now > self.at
    }
}

/// Returns the size of all files below a directory, without those that disappear meanwhile.
fn bytes_in(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let size = |entry: std::fs::DirEntry| {
        entry.metadata().map_or(0, |it| if it.is_dir() { bytes_in(&entry.path()) } else { it.len() })
    };
    entries.map(size).sum()
}

impl TestCluster {
    /// Returns the time allowed for a seal of the initial data.
    pub(crate) fn seal_time(&self) -> Duration {
        SEAL_TIME_PER_MB * self.setup.fill_mb
    }

    /// Returns a deadline that passes no earlier than `at`.
    pub(crate) fn copy_deadline(&self, at: Instant) -> CopyDeadline {
        CopyDeadline::new(at, STEP_TIMEOUT + self.seal_time(), *self.load_ends_at.lock() + LAST_FAULT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second in which a deadline of 100 s passes, given the steps that a node has made in each second. The
    /// faults end at 50 s.
    fn passes_at(steps: impl Fn(u64) -> u64) -> Option<u64> {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut deadline = CopyDeadline::new(after(100), STEP_TIMEOUT, after(50));
        (0..1000).find(|&second| {
            deadline.observe(&[1 << 30, steps(second) * STEP_BYTES], after(second));
            after(second) > deadline.at
        })
    }

    #[test]
    fn a_slow_copy_continues_until_it_stalls() {
        assert_eq!(passes_at(|_| 7), Some(101));
        assert_eq!(passes_at(|second| second.min(300) / 10), Some(331));
    }

    #[test]
    fn partitions_may_settle_slowly_but_not_in_circles() {
        let passes_at = |unsettled: fn(usize) -> usize| {
            let start = Instant::now();
            let mut deadline = CopyDeadline::new(start + Duration::from_secs(25), STEP_TIMEOUT, start);
            (0..1000).find(|&second| {
                let now = start + Duration::from_secs(second as u64);
                deadline.observe_unsettled(unsettled(second), now);
                now > deadline.at
            })
        };
        assert_eq!(passes_at(|second| 21 - second.min(400) / 20), Some(431));
        assert_eq!(passes_at(|second| 2 - second / 20 % 2), Some(51));
        assert_eq!(passes_at(|_| 5), Some(26));
    }

    #[test]
    fn a_copy_may_start_again_only_during_the_faults() {
        let aborted_once = |second: u64| if second < 40 { second * 10 } else { second.min(200) - 40 };
        assert_eq!(passes_at(aborted_once), Some(231));
        // The first attempt after the faults is the last to get further than before. It ends at 79 s.
        assert_eq!(passes_at(|second| second % 40), Some(110));
    }
}
