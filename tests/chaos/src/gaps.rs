//! Records when writes are acknowledged, and finds the longest pause (gap) after each fault.

use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

/// Time after a fault in which pauses still count as its effect.
pub const AFTERMATH_MS: u64 = 2500;
/// A fault is alone if the one before it ended at least this long ago.
const SETTLED_MS: u64 = 500;
/// [`SETTLED_MS`] for two faults of one node, whose supervisor delays repeated restarts.
const BACKOFF_MS: u64 = 2000;

/// Times of acknowledged writes by node, in ms since the start, and refused connections and unreadable answers.
pub struct AckLog {
    started: Instant,
    nodes: Vec<Mutex<Vec<u64>>>,
    /// Refused connections: the node, and when.
    refused: Mutex<Vec<(usize, u64)>>,
    /// Descriptions of answers that do not have the promised form.
    unreadable: Mutex<Vec<String>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("nobody panics while holding it")
}

/// A fault that was injected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InjectedFault {
    /// Its name.
    pub kind: &'static str,
    /// Index of the node that it hit, or hit first.
    pub node: usize,
    /// Bit set of the nodes whose clients need not be served meanwhile.
    pub victims: u64,
    /// When it began, in ms since the start of the load.
    pub began_ms: u64,
    /// When it was undone, in ms since the start of the load.
    pub ended_ms: u64,
}

impl AckLog {
    /// An empty log for this number of nodes, which starts now.
    pub fn new(nodes: usize) -> AckLog {
        AckLog {
            started: Instant::now(),
            nodes: (0..nodes).map(|_| Mutex::default()).collect(),
            refused: Mutex::default(),
            unreadable: Mutex::default(),
        }
    }

    /// When the log was started.
    pub fn started(&self) -> Instant {
        self.started
    }

    /// Milliseconds since the start.
    pub fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Records that a node has acknowledged a write now.
    pub fn record_write(&self, node: usize) {
        let now = self.now_ms();
        self.lock_node(node).push(now);
    }

    fn lock_node(&self, node: usize) -> MutexGuard<'_, Vec<u64>> {
        lock(&self.nodes[node])
    }

    /// Records that a node has refused a connection now.
    pub fn record_refusal(&self, node: usize) {
        lock(&self.refused).push((node, self.now_ms()));
    }

    /// Records an answer that does not have the promised form.
    pub fn record_unreadable(&self, what: String) {
        lock(&self.unreadable).push(what);
    }

    /// All refused connections and unreadable answers.
    pub fn refusals_and_unreadable(&self) -> (Vec<(usize, u64)>, Vec<String>) {
        (lock(&self.refused).clone(), lock(&self.unreadable).clone())
    }

    /// The longest pause of a node's acknowledgements between two moments.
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

    /// Index and gap of each fault that was alone: the longest time without an acknowledged write through any one healthy node, from its beginning until
    /// [`AFTERMATH_MS`] after its end, or until the next fault.
    ///
    /// `end_ms`: when clients stopped. Faults have no gap if they left no node healthy, overlapped another one, or hit a node less than
    /// `BACKOFF_MS` after another one did.
    pub fn gaps(&self, faults: &[InjectedFault], end_ms: u64) -> Vec<(usize, u64)> {
        let mut gaps = Vec::new();
        for (at, fault) in faults.iter().enumerate() {
            let others = || faults.iter().enumerate().filter(move |(other, _)| *other != at).map(|(_, other)| other);
            let disturbed = others().any(|other| {
                let settled = if other.node == fault.node { BACKOFF_MS } else { SETTLED_MS };
                other.began_ms <= fault.ended_ms && other.ended_ms + settled > fault.began_ms
            });
            let next = others().map(|other| other.began_ms).filter(|started| *started > fault.ended_ms).min();
            let until = (fault.ended_ms + AFTERMATH_MS).min(next.unwrap_or(u64::MAX)).min(end_ms);
            // The last condition: clients stopped too early to show the effect.
            if disturbed || until < fault.ended_ms.max(fault.began_ms + 200) {
                continue;
            }
            let worst = (0..self.nodes.len())
                .filter(|node| fault.victims & (1 << node) == 0)
                .map(|node| self.longest_pause(node, fault.began_ms, until))
                .max();
            gaps.extend(worst.map(|worst| (at, worst)));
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

    fn fault(victims: u64, began_ms: u64, ended_ms: u64) -> InjectedFault {
        at_node(0, victims, began_ms, ended_ms)
    }

    fn at_node(node: usize, victims: u64, began_ms: u64, ended_ms: u64) -> InjectedFault {
        InjectedFault { kind: "x", node, victims, began_ms, ended_ms }
    }

    #[test]
    fn the_gap_is_that_of_the_worst_healthy_node() {
        let acks = acks(&[&[900, 1000, 1010, 1600, 9000], &[1000, 1005], &[990, 8000]]);
        // If node 1 is no victim, it counts that it acknowledges nothing until the clients stop.
        let gaps = acks.gaps(&[fault(0b110, 1000, 1200)], 3000);
        assert_eq!(gaps, [(0, 1400)]);
        let gaps = acks.gaps(&[fault(0b100, 1000, 1200)], 3000);
        assert_eq!(gaps, [(0, 1995)]);
    }

    #[test]
    fn a_fault_is_watched_until_the_next_one_begins() {
        let times: Vec<u64> = (0..200).map(|n| n * 10).chain([4000]).collect();
        let acks = acks(&[&times]);
        let faults = [at_node(0, 0, 500, 600), at_node(1, 0, 1200, 1990)];
        assert_eq!(acks.gaps(&faults, 5000), [(0, 10), (1, 2010)]);
    }

    #[test]
    fn a_second_fault_of_a_node_within_the_backoff_has_no_gap() {
        let acks = acks(&[&[10, 20]]);
        let count = |node, began_ms| {
            let faults = [at_node(0, 0, 10, 20), at_node(node, 0, began_ms, began_ms + 10)];
            acks.gaps(&faults, 9000).len()
        };
        assert_eq!((count(0, 1020), count(0, 2020)), (1, 2));
        // On another node it has one.
        assert_eq!(count(1, 1020), 2);
    }

    #[test]
    fn overlapping_faults_have_no_gap() {
        let acks = acks(&[&[10, 20]]);
        assert_eq!(acks.gaps(&[fault(0, 10, 1000), fault(0, 900, 2000)], 9000), []);
        // A fault that hits all nodes has no gap, either.
        assert_eq!(acks.gaps(&[fault(1, 10, 20)], 9000), []);
    }
}
