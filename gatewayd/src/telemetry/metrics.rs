//! Counters and histograms of what this gateway serves.

use super::partition_writes::PartitionWrites;
use super::slow_log::SlowLog;
use futures::FutureExt;
use mareedb_ipc::wire::gateway::WriteSteps;
use mareedb_ipc::{Counted, Histogram};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Steps of a write with a histogram of their own: admit, forward, order, disk, apply.
pub(crate) const STEPS: usize = 5;
/// Index of the disk among them.
pub(crate) const DISK: usize = 3;

/// A part of a request's path, whose duration has a histogram of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hop {
    /// A proposal to consensusd, until its command is applied.
    Propose,
    /// A command or a read that another node carries out.
    Forward,
    /// A read index from consensusd.
    ReadIndex,
    /// A read by a reader of storaged.
    Read,
    /// A write on its way through this gateway, until it is sent to consensusd or to the leader's node.
    Admit,
    /// A write in this node's consensusd, until it is on its way to the disks.
    Order,
    /// The same write, until enough nodes have it on their disks.
    Quorum,
    /// The same write, until it is applied.
    Apply,
}
/// The value of the label `hop` for each.
const HOPS: [(Hop, &str); 8] = [
    (Hop::Propose, "propose"),
    (Hop::Forward, "forward"),
    (Hop::ReadIndex, "read_index"),
    (Hop::Read, "read"),
    (Hop::Admit, "admit"),
    (Hop::Order, "order"),
    (Hop::Quorum, "quorum"),
    (Hop::Apply, "apply"),
];

impl Hop {
    /// Its value of the label `hop`.
    pub fn label(self) -> &'static str {
        HOPS[self as usize].1
    }
}

// `Metrics::hops` is indexed by a hop's discriminant.
const _: () = {
    let mut at = 0;
    while at < HOPS.len() {
        assert!(HOPS[at].0 as usize == at);
        at += 1;
    }
};

/// Operations that may write.
const WRITES: [&str; 3] = ["put", "delete", "txn"];
/// Operations that only read.
const READS: [&str; 2] = ["get", "range"];

/// Number of requests by operation and code.
type RequestCounts = BTreeMap<(&'static str, &'static str), u64>;

/// Counters and histograms, from the start of this process on.
#[derive(Default)]
pub struct Metrics {
    requests: Mutex<RequestCounts>,
    durations: Mutex<BTreeMap<&'static str, Histogram>>,
    hops: [Histogram; HOPS.len()],
    /// The part of [`Hop::Forward`] that is writes.
    forwarded_writes: Histogram,
    /// The slowest requests.
    pub slow: SlowLog,
    /// Clients' writes, once the keys are split.
    pub partition_writes: PartitionWrites,
}

impl Metrics {
    /// Counts a request that has ended with this code.
    pub fn count_request(&self, operation: &'static str, code: &'static str, took: Duration) {
        *self.requests.lock().entry((operation, code)).or_default() += 1;
        let mut durations = self.durations.lock();
        durations.entry(operation).or_default().record(took);
    }

    /// Awaits an answer, and counts its request with the error's `code`, or as CANCELLED if this is dropped before.
    ///
    /// No `async fn`: that would hold the memory of `answer` twice, which takes some kilobytes.
    pub fn measure<T, E>(
        &self,
        operation: &'static str,
        answer: impl Future<Output = Result<T, E>>,
        code: impl FnOnce(&E) -> &'static str,
    ) -> impl Future<Output = Result<T, E>> {
        let count = CountOnDrop {
            metrics: self,
            operation,
            // The client has gone.
            code: "CANCELLED",
            began: Instant::now(),
        };
        answer.map(|answer| {
            count.end(answer.as_ref().map_or_else(code, |_| "OK"));
            answer
        })
    }

    /// Records how long a hop took, whether it succeeded or not.
    pub fn record_hop(&self, hop: Hop, took: Duration) {
        self.hops[hop as usize].record(took);
    }

    /// Records the steps of a write that this node led.
    pub fn record_steps(&self, steps: &WriteSteps) {
        for (hop, us) in [(Hop::Order, steps.order_us), (Hop::Quorum, steps.quorum_us), (Hop::Apply, steps.apply_us)] {
            self.hops[hop as usize].record_us(us.into());
        }
    }

    /// Records how long another node took for a write.
    pub fn record_forwarded_write(&self, took: Duration) {
        self.forwarded_writes.record(took);
    }

    /// What the steps of writes took: admit, forward, order, disk and apply. That of the disk is on storaged's board, and empty here. Each
    /// gateway counts the writes that pass it: admit and forward as the node that a client asked, order and apply as the leader's. In BFT mode order is all that
    /// consensusd takes.
    pub fn steps(&self, is_bft: bool) -> [Counted; 5] {
        let hop = |hop: Hop| self.hops[hop as usize].counted();
        [
            hop(Hop::Admit),
            self.forwarded_writes.counted(),
            hop(if is_bft { Hop::Propose } else { Hop::Order }),
            Counted::default(),
            hop(Hop::Apply),
        ]
    }

    /// Whole writes that clients sent to this node, refused ones included.
    pub fn writes(&self) -> Counted {
        self.all_of(&WRITES)
    }

    /// Whole reads that clients sent to this node, refused ones included.
    pub fn reads(&self) -> Counted {
        self.all_of(&READS)
    }

    fn all_of(&self, operations: &[&str]) -> Counted {
        let durations = self.durations.lock();
        let mut sum = Counted::default();
        for operation in operations {
            if let Some(durations) = durations.get(operation) {
                sum.add(&durations.counted());
            }
        }
        sum
    }

    /// Number of requests by operation and code.
    pub fn requests(&self) -> RequestCounts {
        self.requests.lock().clone()
    }

    /// Durations of requests by operation.
    pub fn durations(&self) -> Vec<(&'static str, Counted)> {
        let durations = self.durations.lock();
        let counted = durations.iter();
        counted.map(|(operation, durations)| (*operation, durations.counted())).collect()
    }

    /// Durations of hops by their label.
    pub fn hops(&self) -> [(&'static str, Counted); HOPS.len()] {
        HOPS.map(|(hop, label)| (label, self.hops[hop as usize].counted()))
    }
}

struct CountOnDrop<'a> {
    metrics: &'a Metrics,
    operation: &'static str,
    code: &'static str,
    began: Instant,
}

impl CountOnDrop<'_> {
    fn end(mut self, code: &'static str) {
        self.code = code;
    }
}

impl Drop for CountOnDrop<'_> {
    fn drop(&mut self) {
        let took = self.began.elapsed();
        self.metrics.count_request(self.operation, self.code, took);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_and_reads_are_the_sums_of_their_operations() {
        let metrics = Metrics::default();
        for (at, operation) in ["put", "delete", "txn", "get", "range", "elections"].into_iter().enumerate() {
            metrics.count_request(operation, "OK", Duration::from_millis(10 << (4 * at)));
        }
        let (writes, reads) = (metrics.writes(), metrics.reads());
        assert_eq!((writes.count(), writes.sum_us), (3, 2_730_000));
        assert_eq!((reads.count(), reads.sum_us), (2, 696_320_000));
        assert!(metrics.steps(false).iter().all(|step| step.count() == 0));
    }
}
