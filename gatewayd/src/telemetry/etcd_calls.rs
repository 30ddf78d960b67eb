//! Counts the calls of the etcd API by method and gRPC code, as etcd's metrics do. Recording a call takes no lock.

use super::sharded::Sharded;
use mareedb_ipc::{Histogram, HistogramSnapshot};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tonic::Code;

/// The maximum number of methods. A method is identified by an index below this number.
pub(crate) const CALLS_MAX: usize = 64;
/// The number of gRPC codes.
pub(crate) const CODES: usize = Code::Unauthenticated as usize + 1;

#[derive(Default)]
struct Counters {
    started: AtomicU64,
    handled: [AtomicU64; CODES],
    durations: Histogram,
}

/// The counters of one thread, which are allocated when it first serves a method.
struct Shard([OnceLock<Box<Counters>>; CALLS_MAX]);

impl Default for Shard {
    fn default() -> Shard {
        Shard([const { OnceLock::new() }; CALLS_MAX])
    }
}

/// The calls of one method since this process started.
#[derive(Default)]
pub(crate) struct CallTotals {
    pub(crate) started: u64,
    /// The calls that have ended, indexed by their code.
    pub(crate) handled: [u64; CODES],
    pub(crate) durations: HistogramSnapshot,
}

/// The counters of all methods.
#[derive(Default)]
pub(crate) struct EtcdCalls(Sharded<Shard>);

impl EtcdCalls {
    fn local(&self, method: usize) -> &Counters {
        self.0.local().0[method].get_or_init(Box::default)
    }

    pub(crate) fn count_start(&self, method: usize) {
        self.local(method).started.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_end(&self, method: usize, code: Code, took: Duration) {
        let counters = self.local(method);
        counters.handled[code as usize].fetch_add(1, Ordering::Relaxed);
        counters.durations.record(took);
    }

    /// Counts a call that was rejected before it reached its handler.
    pub(crate) fn count_rejection(&self, method: usize, code: Code) {
        self.count_start(method);
        self.count_end(method, code, Duration::ZERO);
    }

    /// Returns the sums of a method's counters over all threads.
    pub(crate) fn totals(&self, method: usize) -> CallTotals {
        let mut totals = CallTotals::default();
        for counters in self.0.all().filter_map(|shard| shard.0[method].get()) {
            totals.started += counters.started.load(Ordering::Relaxed);
            for (total, count) in totals.handled.iter_mut().zip(&counters.handled) {
                *total += count.load(Ordering::Relaxed);
            }
            totals.durations.add(&counters.durations.snapshot());
        }
        totals
    }
}
