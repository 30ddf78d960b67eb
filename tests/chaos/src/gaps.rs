//! Records when writes are acknowledged, and finds the longest pause (gap) after each fault.

use crate::outages::{HealthyStatus, Outage};
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;
use tokio::sync::watch;

/// Time after the end of a fault during which pauses are still attributed to it.
pub const AFTERMATH_MS: u64 = 2500;
/// A fault counts as isolated if the previous fault ended at least this long before it.
const SETTLED_MS: u64 = 500;
/// Replaces [`SETTLED_MS`] for two faults on the same node, because its supervisor delays repeated restarts.
const BACKOFF_MS: u64 = 2000;
/// After a longer fault, its victims may need any time to catch up.
const SHORT_MS: u64 = 5000;

/// Records when each node acknowledged writes, in ms since the start. Also records refused connections and malformed
/// responses.
pub struct AckLog {
    started: Instant,
    nodes: Vec<Mutex<Vec<u64>>>,
    /// The number of writes that all nodes together have acknowledged.
    writes: watch::Sender<u64>,
    /// The node index and time of each refused connection.
    refused: Mutex<Vec<(usize, u64)>>,
    /// Descriptions of malformed responses.
    malformed: Mutex<Vec<String>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("the mutex is not poisoned")
}

/// A fault that was injected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InjectedFault {
    /// The fault's name.
    pub kind: &'static str,
    /// The index of the target node, or of the first one if there were several.
    pub node: usize,
    /// Bit set of the nodes that may be unavailable to clients during the fault.
    pub victims: u64,
    /// The time at which the fault started, in ms since the start of the load.
    pub started_ms: u64,
    /// The time at which the fault was undone, in ms since the start of the load.
    pub ended_ms: u64,
}

impl AckLog {
    /// Creates an empty log for `nodes` nodes and starts its clock.
    pub fn new(nodes: usize) -> AckLog {
        AckLog {
            started: Instant::now(),
            nodes: (0..nodes).map(|_| Mutex::default()).collect(),
            writes: watch::Sender::new(0),
            refused: Mutex::default(),
            malformed: Mutex::default(),
        }
    }

    /// Returns the time at which the log was created.
    pub fn started(&self) -> Instant {
        self.started
    }

    /// Returns the milliseconds elapsed since the log was created.
    pub fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Records that a node has just acknowledged a write.
    pub fn record_write(&self, node: usize) {
        let now = self.now_ms();
        self.lock_node(node).push(now);
        self.writes.send_modify(|writes| *writes += 1);
    }

    /// Returns whether a node has acknowledged a write after the given time.
    pub(crate) fn has_write_after(&self, node: usize, at_ms: u64) -> bool {
        self.lock_node(node).last().is_some_and(|last| *last > at_ms)
    }

    /// Waits until at least `count` writes have been acknowledged.
    pub(crate) async fn wait_for_writes(&self, count: u64) {
        self.writes.subscribe().wait_for(|writes| *writes >= count).await.expect("the log owns the sender");
    }

    fn lock_node(&self, node: usize) -> MutexGuard<'_, Vec<u64>> {
        lock(&self.nodes[node])
    }

    /// Records that a node has just refused a connection.
    pub fn record_refusal(&self, node: usize) {
        lock(&self.refused).push((node, self.now_ms()));
    }

    /// Records a malformed response.
    pub fn record_malformed(&self, message: String) {
        lock(&self.malformed).push(message);
    }

    /// Returns all refused connections and malformed responses.
    pub fn refused_and_malformed(&self) -> (Vec<(usize, u64)>, Vec<String>) {
        (lock(&self.refused).clone(), lock(&self.malformed).clone())
    }

    /// Returns the longest interval between `from_ms` and `to_ms` in which a node acknowledged no write.
    fn longest_pause(&self, node: usize, from_ms: u64, to_ms: u64) -> u64 {
        let acks = self.lock_node(node);
        let first = acks.partition_point(|at| *at < from_ms);
        let mut last = from_ms;
        let mut longest = 0;
        for at in acks[first..].iter().copied().chain([to_ms]) {
            let at = at.min(to_ms);
            longest = longest.max(at.saturating_sub(last));
            if at == to_ms {
                break;
            }
            last = at;
        }
        longest
    }

    /// Returns the index and gap of each isolated fault. The gap is the longest time for which any one healthy node
    /// acknowledged no write. It is measured from the start of the fault until [`AFTERMATH_MS`] after its end, or until
    /// the next fault. If the fault hit a cluster that was `healthy`, the `outages` of single groups count too.
    ///
    /// `end_ms` is the time at which the clients stopped. A fault has no gap if it left no node healthy, overlapped
    /// another fault, preceded the first write, or hit a node less than `BACKOFF_MS` after another fault did. Nor has
    /// it one if the cluster has not been healthy since a long fault.
    pub fn gaps(
        &self,
        faults: &[InjectedFault],
        outages: &[Outage],
        healthy: &[HealthyStatus],
        end_ms: u64,
    ) -> Vec<(usize, u64)> {
        let mut gaps = Vec::new();
        for (at, fault) in faults.iter().enumerate() {
            let others = || faults.iter().enumerate().filter(move |(other, _)| *other != at).map(|(_, other)| other);
            let earlier = || others().filter(|other| other.started_ms <= fault.ended_ms);
            let healthy_at =
                healthy.iter().filter(|it| it.received_ms <= fault.started_ms).map(|it| it.requested_ms).max();
            let has_healed = |other: &InjectedFault| healthy_at >= Some(other.ended_ms);
            let disturbed = earlier().any(|other| {
                let settled = if other.node == fault.node { BACKOFF_MS } else { SETTLED_MS };
                other.ended_ms + settled > fault.started_ms
                    || (other.ended_ms - other.started_ms > SHORT_MS && !has_healed(other))
            });
            let next = others().map(|other| other.started_ms).filter(|started| *started > fault.ended_ms).min();
            let until = (fault.ended_ms + AFTERMATH_MS).min(next.unwrap_or(u64::MAX)).min(end_ms);
            // Hundreds of clients can take seconds to connect, and a fault did not cause that pause.
            let has_started = |node| self.lock_node(node).first().is_some_and(|at| *at <= fault.started_ms);
            let is_early = !(0..self.nodes.len()).any(has_started);
            // Also skip the fault if the clients stopped too early to observe its effect.
            if disturbed || is_early || until < fault.ended_ms.max(fault.started_ms + 200) {
                continue;
            }
            let worst = (0..self.nodes.len())
                .filter(|node| fault.victims & (1 << node) == 0)
                .map(|node| self.longest_pause(node, fault.started_ms, until))
                .max();
            let overlaps =
                outages.iter().map(|it| it.to_ms.min(until).saturating_sub(it.from_ms.max(fault.started_ms)));
            let outage = overlaps.max().filter(|_| earlier().all(has_healed)).unwrap_or(0);
            gaps.extend(worst.map(|worst| (at, worst.max(outage))));
        }
        gaps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acks(of: &[&[u64]]) -> AckLog {
        let acks = AckLog::new(of.len());
        for (node, times) in of.iter().enumerate() {
            acks.lock_node(node).extend_from_slice(times);
        }
        acks
    }

    fn fault(victims: u64, started_ms: u64, ended_ms: u64) -> InjectedFault {
        at_node(0, victims, started_ms, ended_ms)
    }

    fn at_node(node: usize, victims: u64, started_ms: u64, ended_ms: u64) -> InjectedFault {
        InjectedFault { kind: "x", node, victims, started_ms, ended_ms }
    }

    #[test]
    fn gap_is_longest_pause_of_any_healthy_node() {
        let acks = acks(&[&[900, 1000, 1010, 1600, 9000], &[1000, 1005], &[990, 8000]]);
        // Node 1 acknowledges nothing more until the clients stop. That pause counts only if it is not a victim.
        let gaps = acks.gaps(&[fault(0b110, 1000, 1200)], &[], &[], 3000);
        assert_eq!(gaps, [(0, 1400)]);
        let gaps = acks.gaps(&[fault(0b100, 1000, 1200)], &[], &[], 3000);
        assert_eq!(gaps, [(0, 1995)]);
    }

    #[test]
    fn gap_is_measured_until_next_fault_starts() {
        let times: Vec<u64> = (0..200).map(|n| n * 10).chain([4000]).collect();
        let acks = acks(&[&times]);
        let faults = [at_node(0, 0, 500, 600), at_node(1, 0, 1200, 1990)];
        assert_eq!(acks.gaps(&faults, &[], &[], 5000), [(0, 10), (1, 2010)]);
    }

    #[test]
    fn a_second_fault_of_a_node_within_the_backoff_has_no_gap() {
        let acks = acks(&[&[10, 20]]);
        let count = |node, started_ms| {
            let faults = [at_node(0, 0, 10, 20), at_node(node, 0, started_ms, started_ms + 10)];
            acks.gaps(&faults, &[], &[], 9000).len()
        };
        assert_eq!((count(0, 1020), count(0, 2020)), (1, 2));
        // A second fault on a different node does have a gap.
        assert_eq!(count(1, 1020), 2);
    }

    #[test]
    fn a_fault_before_the_first_write_has_no_gap() {
        let acks = acks(&[&[2500, 2600]]);
        assert_eq!(acks.gaps(&[fault(0, 300, 300)], &[], &[], 9000), []);
        assert_eq!(acks.gaps(&[fault(0, 2550, 2550)], &[], &[], 9000).len(), 1);
    }

    #[test]
    fn the_outage_of_one_group_is_a_gap_if_the_cluster_had_healed() {
        let acks = acks(&[&Vec::from_iter((0..3_000).map(|n| n * 10))]);
        let outages = [Outage { key: "k".into(), from_ms: 12_500, to_ms: 21_000 }];
        let healthy = [HealthyStatus { node: 0, requested_ms: 11_000, received_ms: 11_100 }];
        let last_gap = |first_ms, healthy: &[HealthyStatus]| {
            let faults = [at_node(1, 0, first_ms, 10_000), at_node(2, 0, 12_000, 21_000)];
            acks.gaps(&faults, &outages, healthy, 29_000).get(1).map(|(_, gap_ms)| *gap_ms)
        };
        assert_eq!((last_gap(9_000, &healthy), last_gap(1_000, &healthy)), (Some(8_500), Some(8_500)));
        assert_eq!((last_gap(9_000, &[]), last_gap(1_000, &[])), (Some(10), None));
    }

    #[test]
    fn overlapping_faults_have_no_gap() {
        let acks = acks(&[&[10, 20]]);
        assert_eq!(acks.gaps(&[fault(0, 10, 1000), fault(0, 900, 2000)], &[], &[], 9000), []);
        // A fault that hits all nodes has no gap, either.
        assert_eq!(acks.gaps(&[fault(1, 10, 20)], &[], &[], 9000), []);
    }
}
