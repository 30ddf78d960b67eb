//! Counters and latency histograms for the requests that this gateway serves.

use super::etcd_calls::EtcdCalls;
use super::partition_writes::PartitionWrites;
use super::sharded::Sharded;
use super::slow_log::SlowLog;
use futures::FutureExt;
use mareedb_ipc::wire::ETCD_GROUP;
use mareedb_ipc::wire::gateway::WriteSteps;
use mareedb_ipc::{Histogram, HistogramSnapshot};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Number of write steps that have a histogram: admit, forward, order, disk and apply.
pub(crate) const STEPS: usize = 5;
/// Index of the disk step among the write steps.
pub(crate) const DISK: usize = 3;

/// A stage of request processing that has its own latency histogram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hop {
    /// A proposal to consensusd, until its command is applied.
    Propose,
    /// A command or read that is executed by another node.
    Forward,
    /// A read index request to consensusd.
    ReadIndex,
    /// A read on one of storaged's reader threads.
    Read,
    /// A write's time in this gateway, until it is sent to consensusd or forwarded to the leader.
    Admit,
    /// A write's time in the local consensusd, until it is dispatched to the disks.
    Order,
    /// The time from dispatching a write until it is durable on a quorum.
    Quorum,
    /// The time from committing a write until it is applied.
    Apply,
}
/// The `hop` label value of each hop.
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
    /// Returns the value of the `hop` label.
    pub fn label(self) -> &'static str {
        HOPS[self as usize].1
    }
}

// `Shard::hops` is indexed by a hop's discriminant.
const _: () = {
    let mut at = 0;
    while at < HOPS.len() {
        assert!(HOPS[at].0 as usize == at);
        at += 1;
    }
};

/// Operations that may write.
pub(crate) const WRITES: [&str; 6] = ["put", "delete", "txn", "etcd_put", "etcd_delete", "etcd_txn"];
/// Operations that only read.
pub(crate) const READS: [&str; 3] = ["get", "range", "etcd_range"];

/// Number of requests by operation and code.
type RequestCounts = BTreeMap<(&'static str, &'static str), u64>;

/// The measurements of one thread.
#[derive(Default)]
struct Shard {
    requests: Mutex<RequestCounts>,
    durations: Mutex<BTreeMap<&'static str, Histogram>>,
    hops: [Histogram; HOPS.len()],
    /// The subset of [`Hop::Forward`] that covers writes.
    forwarded_writes: Histogram,
}

/// Counters and histograms accumulated since this process started.
#[derive(Default)]
pub struct Metrics {
    shards: Sharded<Shard>,
    pub(crate) etcd_calls: EtcdCalls,
    /// The slowest requests.
    pub slow: SlowLog,
    /// Client writes per group. Partitions are counted once the key space has been split.
    pub partition_writes: PartitionWrites,
}

impl Metrics {
    /// Records a completed request with its result code and latency.
    pub fn count_request(&self, operation: &'static str, code: &'static str, took: Duration) {
        let shard = self.shards.local();
        *shard.requests.lock().entry((operation, code)).or_default() += 1;
        // The router counts native writes, because only it knows their partition.
        if operation.starts_with("etcd_") && code == "OK" && WRITES.contains(&operation) {
            self.partition_writes.count(ETCD_GROUP);
        }
        let mut durations = shard.durations.lock();
        durations.entry(operation).or_default().record(took);
    }

    /// Awaits `response` and records the request as OK, under the error's `code`, or as CANCELLED if the future is
    /// dropped first.
    ///
    /// This is not an `async fn`, which would store the `response` future twice at a cost of several kilobytes.
    pub fn measure<T, E>(
        &self,
        operation: &'static str,
        response: impl Future<Output = Result<T, E>>,
        code: impl FnOnce(&E) -> &'static str,
    ) -> impl Future<Output = Result<T, E>> {
        let count = CountOnDrop {
            metrics: self,
            operation,
            // This code remains if the client disconnects.
            code: "CANCELLED",
            started: Instant::now(),
        };
        response.map(|response| {
            count.finish(response.as_ref().map_or_else(code, |_| "OK"));
            response
        })
    }

    /// Records how long a hop took, whether it succeeded or not.
    pub fn record_hop(&self, hop: Hop, took: Duration) {
        self.shards.local().hops[hop as usize].record(took);
    }

    /// Records the step latencies of a write that this node handled as leader.
    pub fn record_steps(&self, steps: &WriteSteps) {
        for (hop, us) in [(Hop::Order, steps.order_us), (Hop::Quorum, steps.quorum_us), (Hop::Apply, steps.apply_us)] {
            self.shards.local().hops[hop as usize].record_us(us.into());
        }
    }

    /// Records the latency of a write that was forwarded to another node.
    pub fn record_forwarded_write(&self, took: Duration) {
        self.shards.local().forwarded_writes.record(took);
    }

    /// Returns the latency histograms of the write steps: admit, forward, order, disk and apply.
    ///
    /// The disk histogram is empty here because it is in storaged's status page. The node that received a write records
    /// admit and forward, and the leader records order and apply. In BFT mode, order covers all time spent in
    /// consensusd.
    pub fn steps(&self, is_bft: bool) -> [HistogramSnapshot; 5] {
        let hop = |hop: Hop| self.merged(|shard| &shard.hops[hop as usize]);
        [
            hop(Hop::Admit),
            self.merged(|shard| &shard.forwarded_writes),
            hop(if is_bft { Hop::Propose } else { Hop::Order }),
            HistogramSnapshot::default(),
            hop(Hop::Apply),
        ]
    }

    /// Returns the end-to-end latency of the writes that clients sent to this node, including rejected ones.
    pub fn writes(&self) -> HistogramSnapshot {
        self.merged_durations(&WRITES)
    }

    /// Returns the end-to-end latency of the reads that clients sent to this node, including rejected ones.
    pub fn reads(&self) -> HistogramSnapshot {
        self.merged_durations(&READS)
    }

    fn merged_durations(&self, operations: &[&str]) -> HistogramSnapshot {
        let mut sum = HistogramSnapshot::default();
        for shard in self.shards.all() {
            let durations = shard.durations.lock();
            for histogram in operations.iter().filter_map(|operation| durations.get(operation)) {
                sum.add(&histogram.snapshot());
            }
        }
        sum
    }

    /// Returns the sum of one histogram over all threads.
    fn merged(&self, histogram: impl Fn(&Shard) -> &Histogram) -> HistogramSnapshot {
        let mut sum = HistogramSnapshot::default();
        for shard in self.shards.all() {
            sum.add(&histogram(shard).snapshot());
        }
        sum
    }

    /// Returns the number of requests by operation and code.
    pub fn requests(&self) -> RequestCounts {
        let mut sums = RequestCounts::new();
        for (labels, count) in self.shards.all().flat_map(|shard| shard.requests.lock().clone()) {
            *sums.entry(labels).or_default() += count;
        }
        sums
    }

    /// Returns the request latency histograms by operation.
    pub fn durations(&self) -> Vec<(&'static str, HistogramSnapshot)> {
        let mut sums = BTreeMap::<&'static str, HistogramSnapshot>::new();
        for shard in self.shards.all() {
            for (operation, histogram) in shard.durations.lock().iter() {
                sums.entry(*operation).or_default().add(&histogram.snapshot());
            }
        }
        sums.into_iter().collect()
    }

    /// Returns the hop latency histograms by label.
    pub fn hops(&self) -> [(&'static str, HistogramSnapshot); HOPS.len()] {
        HOPS.map(|(hop, label)| (label, self.merged(|shard| &shard.hops[hop as usize])))
    }
}

struct CountOnDrop<'a> {
    metrics: &'a Metrics,
    operation: &'static str,
    code: &'static str,
    started: Instant,
}

impl CountOnDrop<'_> {
    fn finish(mut self, code: &'static str) {
        self.code = code;
    }
}

impl Drop for CountOnDrop<'_> {
    fn drop(&mut self) {
        let took = self.started.elapsed();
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

    #[test]
    fn the_measurements_of_all_threads_are_added_up() {
        let metrics = Metrics::default();
        std::thread::scope(|scope| {
            for _ in 0..20 {
                scope.spawn(|| {
                    metrics.count_request("etcd_put", "OK", Duration::from_millis(1));
                    metrics.record_hop(Hop::Admit, Duration::from_millis(1));
                });
            }
        });
        assert_eq!(metrics.requests()[&("etcd_put", "OK")], 20);
        let histograms = [metrics.writes(), metrics.durations().remove(0).1, metrics.steps(false)[0].clone()];
        assert_eq!(histograms.map(|histogram| histogram.count()), [20; 3]);
        metrics.partition_writes.rotate(1_000);
        assert_eq!(metrics.partition_writes.rates()[0].writes_per_s, 20.0);
    }
}
