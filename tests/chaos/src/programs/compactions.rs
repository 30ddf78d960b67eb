//! Checks that a native watch fails with `REVISION_COMPACTED` only if it has fallen behind the history (WATCH-1).
//!
//! The timestamps of revisions cannot show that, because faults shift the clocks. The runner uses its own clock: a
//! revision that is above that of an acknowledged write cannot be older than the start of that write (LIN-3, PART-6).

use crate::checks::Finding;
use crate::cluster::{HISTORY, TestCluster};
use std::time::Duration;

/// Time by which the logged time, which ends the retention, may run ahead of real time (BFT-22).
const TOLERANCE: Duration = Duration::from_secs(2);
/// Part of the message that a validator logs when it installs a snapshot.
const INSTALLED: &str = "installed a snapshot";

/// A watch's `REVISION_COMPACTED`. The times are in ns since the programs started.
#[derive(Debug)]
pub(super) struct Compaction {
    pub watch: usize,
    /// The time at which the watch was requested. It started at the revision that was current then.
    pub opened_ns: u64,
    pub failed_ns: u64,
    /// The revision up to which the watch had received all changes, or 0 if it failed to open.
    pub progress: u64,
    pub response: String,
}

impl Compaction {
    /// Returns a finding if all changes that the watch lacks must still be retained. `writes` has the start time and
    /// revision of acknowledged writes.
    pub fn check(&self, writes: &[(u64, u64)]) -> Option<Finding> {
        let Compaction { watch, progress, response, .. } = self;
        let passed = writes.iter().filter(|(_, revision)| revision <= progress).map(|(started_ns, _)| *started_ns);
        let lag = Duration::from_nanos(self.failed_ns.saturating_sub(passed.fold(self.opened_ns, u64::max)));
        (lag + TOLERANCE < HISTORY).then(|| {
            let evidence = format!("watch {watch} was at most {lag:?} behind, at revision {progress}: {response}");
            Finding::new("WATCH-1", evidence)
        })
    }
}

/// Returns the number of snapshots that validators have logged. Each of them discards a node's history.
pub(super) fn count_bft_snapshots(cluster: &TestCluster) -> usize {
    let logs = cluster.logs().into_iter().filter(|_| cluster.is_bft);
    logs.map(|(_, log)| String::from_utf8_lossy(&std::fs::read(log).unwrap_or_default()).matches(INSTALLED).count())
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_watch_that_has_fallen_behind_may_be_compacted() {
        let second = 1_000_000_000;
        // One write starts in each second, and has that second as its revision.
        let writes: Vec<_> = (1..=40).map(|at| (at * second, at)).collect();
        let is_accepted = |opened_s: u64, progress| {
            let (opened_ns, failed_ns) = (opened_s * second, 40 * second);
            Compaction { watch: 0, opened_ns, failed_ns, progress, response: String::new() }.check(&writes).is_none()
        };
        assert!(is_accepted(0, 25) && is_accepted(0, 0));
        assert!(!is_accepted(0, 39) && !is_accepted(0, 28));
        assert!(!is_accepted(39, 0), "a new watch cannot be behind");
    }
}
