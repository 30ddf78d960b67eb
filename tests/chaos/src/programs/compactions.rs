//! Checks that a native watch fails with `REVISION_COMPACTED` only if it has fallen behind the history (WATCH-1), or
//! after a replica was corrupted (WATCH-6).
//!
//! The timestamps of revisions cannot show that, because faults shift the clocks. The runner uses its own clock: a
//! revision that is above that of an acknowledged write cannot be older than the start of that write (LIN-3, PART-6).

use super::observations::Shared;
use crate::checks::Finding;
use crate::cluster::{HISTORY, TestCluster};
use std::time::{Duration, Instant, SystemTime};

/// Time by which the logged time, which ends the retention, may run ahead of real time (BFT-22). It also covers the
/// delay of a log line.
pub(crate) const TOLERANCE: Duration = Duration::from_secs(2);
/// Part of the message that storaged logs when it installs a snapshot.
pub(crate) const INSTALLED: &str = "snapshot installed";
/// Parts of the error messages for missing history and for a corrupt replica. The same code has other reasons, such as
/// an unknown revision, which no fault explains.
const LACKS_HISTORY: &str = "compacted";
const INVALIDATED: &str = "quarantined or rebuilt";

/// A watch's `REVISION_COMPACTED`. The times are in ns since the programs started.
#[derive(Debug)]
pub(super) struct Compaction {
    pub watch: usize,
    /// The index of the node that responded.
    pub node: usize,
    /// The time at which the watch was requested. It started at the revision that was current then.
    pub opened_ns: u64,
    pub failed_ns: u64,
    /// The revision up to which the watch had received all changes, or 0 if it failed to open.
    pub progress: u64,
    pub response: String,
}

/// The events that may end a watch which has not fallen behind. The times are since the programs started.
#[derive(Default)]
pub(super) struct Causes {
    /// The time from which a replica was corrupt. A node may learn of its repair at any later time.
    pub tampered: Option<Duration>,
    /// The node and time of each snapshot in BFT mode, where a snapshot has no history.
    pub snapshots: Vec<(usize, Duration)>,
}

impl Causes {
    pub fn collect(cluster: &TestCluster, shared: &Shared, tampered_at: Option<Instant>) -> Causes {
        let started = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(shared.started.elapsed());
        let mut snapshots = Vec::new();
        for (node, (_, log)) in cluster.logs().into_iter().enumerate().filter(|_| cluster.is_bft) {
            let log = std::fs::read(log).unwrap_or_default();
            snapshots.extend(snapshot_times(&String::from_utf8_lossy(&log), started).map(|at| (node, at)));
        }
        Causes { tampered: tampered_at.map(|at| at.saturating_duration_since(shared.started)), snapshots }
    }

    /// Returns whether a replica was corrupted before this time.
    pub fn was_tampered_before(&self, ns: u64) -> bool {
        self.tampered.is_some_and(|at| at <= Duration::from_nanos(ns))
    }
}

/// Returns how long after the Unix time `started` a node has logged each snapshot. Faults do not shift a log's times.
fn snapshot_times(log: &str, started: Duration) -> impl Iterator<Item = Duration> {
    log.lines().filter(|line| line.contains(INSTALLED)).filter_map(move |line| {
        let unix_ms = line.split(' ').find_map(|word| mareedb_api::time::parse(word).ok())?;
        Duration::from_millis(unix_ms).checked_sub(started)
    })
}

impl Compaction {
    /// Returns a finding unless the response's reason is true. `writes` has the start time and revision of acknowledged
    /// writes.
    pub fn check(&self, writes: &[(u64, u64)], causes: &Causes) -> Option<Finding> {
        let Compaction { watch, node, progress, response, .. } = self;
        let passed = writes.iter().filter(|(_, revision)| revision <= progress).map(|(started_ns, _)| *started_ns);
        // No change that the watch lacks is older than this, and so no snapshot that contains one.
        let since = Duration::from_nanos(passed.fold(self.opened_ns, u64::max));
        let failed = Duration::from_nanos(self.failed_ns);
        let lag = failed.saturating_sub(since);
        let has_snapshot =
            causes.snapshots.iter().any(|(on, at)| on == node && (since..=failed + TOLERANCE).contains(at));
        let is_justified = if response.contains(INVALIDATED) {
            causes.was_tampered_before(self.failed_ns)
        } else {
            response.contains(LACKS_HISTORY) && (lag + TOLERANCE >= HISTORY || has_snapshot)
        };
        (!is_justified).then(|| {
            let state = format!("watch {watch} was at most {lag:?} behind, at revision {progress}");
            Finding::new("WATCH-1", format!("{state}, but node{} responded with {response}", node + 1))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;
    const COMPACTED: &str = "REVISION_COMPACTED: the revision has been compacted; the oldest available revision is 40";
    const REBUILT: &str = "REVISION_COMPACTED: a replica that this watch may have read from was quarantined or rebuilt";

    /// Returns whether node 1 may fail a watch after 40 s. One write starts in each second, and has that second as its
    /// revision.
    fn is_accepted(opened_s: u64, progress: u64, response: &str, causes: &Causes) -> bool {
        let writes: Vec<_> = (1..=40).map(|at| (at * SECOND, at)).collect();
        let (opened_ns, failed_ns) = (opened_s * SECOND, 40 * SECOND);
        let compaction = Compaction { watch: 0, node: 1, opened_ns, failed_ns, progress, response: response.into() };
        compaction.check(&writes, causes).is_none()
    }

    #[test]
    fn only_a_watch_that_has_fallen_behind_may_be_compacted() {
        let is_behind = |opened_s, progress| is_accepted(opened_s, progress, COMPACTED, &Causes::default());
        assert!(is_behind(0, 25) && is_behind(0, 0));
        assert!(!is_behind(0, 39) && !is_behind(0, 28));
        assert!(!is_behind(39, 0), "a new watch cannot be behind");
        for other in [REBUILT, "REVISION_COMPACTED: revision 25 does not exist in this cluster"] {
            assert!(!is_accepted(0, 25, other, &Causes::default()), "{other}");
        }
    }

    #[test]
    fn a_snapshot_explains_a_compaction_only_on_its_node_and_for_a_watch_before_it() {
        for (node, at_s, explains) in [(1, 39, true), (0, 39, false), (1, 37, false), (1, 43, false)] {
            let causes = Causes { snapshots: vec![(node, Duration::from_secs(at_s))], ..Causes::default() };
            assert_eq!(is_accepted(0, 38, COMPACTED, &causes), explains, "node {node} after {at_s} s");
        }
    }

    #[test]
    fn a_corrupt_replica_explains_only_a_later_invalidation() {
        for (at_s, response, explains) in [(10, REBUILT, true), (41, REBUILT, false), (10, COMPACTED, false)] {
            let causes = Causes { tampered: Some(Duration::from_secs(at_s)), ..Causes::default() };
            assert_eq!(is_accepted(0, 38, response, &causes), explains, "after {at_s} s: {response}");
        }
    }

    #[test]
    fn the_snapshots_of_a_round_are_read_from_the_log() {
        let line = |second, text| format!("storaged[7] 1970-01-01T00:01:{second}.250000Z  INFO store: {text} tree=3\n");
        let log = [line(10, INSTALLED), line(25, INSTALLED), line(30, "seal computed")].concat();
        assert_eq!(Vec::from_iter(snapshot_times(&log, Duration::from_secs(80))), [Duration::from_millis(5_250)]);
    }
}
