//! The deadline for a membership change. Such a change moves replicas, so its duration grows with the number of
//! partitions. It violates LIVE-4 only if it is overdue and has also stopped making progress.

use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Time within which an overdue change must finish moving another replica.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct MoveDeadline {
    at: Instant,
    /// The original replicas of each group that still exist. A set only shrinks, so endless moves miss the deadline.
    remaining: BTreeMap<String, BTreeSet<String>>,
}

impl MoveDeadline {
    pub(super) fn new(at: Instant) -> Self {
        Self { at, remaining: BTreeMap::new() }
    }

    /// Extends the deadline if the cluster status shows that one of the original replicas has been removed.
    pub(super) fn observe(&mut self, status: &Value, now: Instant) {
        for group in status["groups"].as_array().into_iter().flatten() {
            let replicas = group["replicas"].as_array().into_iter().flatten();
            let current: BTreeSet<_> = replicas.map(|replica| replica["id"].to_string()).collect();
            // A node that is joining or starting knows the replicas of only some groups.
            if current.is_empty() {
                continue;
            }
            let remaining = self.remaining.entry(group["id"].to_string()).or_insert_with(|| current.clone());
            if !remaining.is_subset(&current) {
                remaining.retain(|id| current.contains(id));
                self.at = self.at.max(now + STALL_TIMEOUT);
            }
        }
    }

    pub(super) fn has_passed(&self, now: Instant) -> bool {
        now > self.at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Returns the second in which a deadline of 60 s passes, given the replica ids in each second.
    fn passes_at(replicas: impl Fn(u64) -> Vec<u64>) -> Option<u64> {
        let start = Instant::now();
        let mut deadline = MoveDeadline::new(start + Duration::from_secs(60));
        (0..1000).find(|&second| {
            let now = start + Duration::from_secs(second);
            let replicas: Vec<_> = replicas(second).iter().map(|id| json!({ "id": id.to_string() })).collect();
            deadline.observe(&json!({ "groups": [{ "replicas": replicas }] }), now);
            deadline.has_passed(now)
        })
    }

    #[test]
    fn a_change_without_progress_gets_no_extension() {
        assert_eq!(passes_at(|_| vec![1, 2, 3]), Some(61));
        assert_eq!(passes_at(|second| if second < 50 { vec![1, 2, 3] } else { vec![] }), Some(61));
    }

    #[test]
    fn a_slow_change_continues_until_it_stalls() {
        // One replica is removed every 20 s, and the last one at 100 s.
        assert_eq!(passes_at(|second| ((second / 20).min(5)..10).collect()), Some(131));
    }

    #[test]
    fn a_status_that_omits_a_group_is_not_progress_and_hides_none() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let group = |id, replica| json!({ "id": id, "replicas": [{ "id": replica }] });
        let mut deadline = MoveDeadline::new(after(60));
        deadline.observe(&json!({ "groups": [group("0", "1"), group("1", "2")] }), start);
        deadline.observe(&json!({ "groups": [group("0", "1")] }), after(40));
        assert!(deadline.has_passed(after(61)));
        deadline.observe(&json!({ "groups": [group("0", "1"), group("1", "3")] }), after(50));
        assert!(!deadline.has_passed(after(80)));
    }

    #[test]
    fn moving_one_replica_repeatedly_is_not_progress() {
        assert_eq!(passes_at(|second| vec![1, 2, 3 + second]), Some(61));
    }
}
