//! The deadline for a membership change. Such a change moves replicas, so its duration grows with the number of
//! partitions. It violates LIVE-4 only if it is overdue and has also stopped making progress.

use serde_json::Value;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Time within which an overdue change must finish moving another replica.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct MoveDeadline {
    at: Instant,
    /// The ids of the original replicas that still exist. The set only shrinks, so endless moves miss the deadline.
    remaining: Option<BTreeSet<String>>,
}

impl MoveDeadline {
    pub(super) fn new(at: Instant) -> Self {
        Self { at, remaining: None }
    }

    /// Extends the deadline if the cluster status shows that one of the original replicas has been removed.
    pub(super) fn observe(&mut self, status: &Value, now: Instant) {
        let groups = status["groups"].as_array().into_iter().flatten();
        let replicas = groups.filter_map(|group| group["replicas"].as_array()).flatten();
        let current: BTreeSet<_> = replicas.filter_map(|replica| replica["id"].as_str()).map(str::to_owned).collect();
        // A node that has not joined yet lists no replicas.
        if current.is_empty() {
            return;
        }
        let remaining = self.remaining.get_or_insert_with(|| current.clone());
        if !remaining.is_subset(&current) {
            remaining.retain(|id| current.contains(id));
            self.at = self.at.max(now + STALL_TIMEOUT);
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
    fn moving_one_replica_repeatedly_is_not_progress() {
        assert_eq!(passes_at(|second| vec![1, 2, 3 + second]), Some(61));
    }
}
