//! Combines the measurements of all logs into the node's values on the status page.

use mareedb_ipc::{Cell, Gauge, Histogram, StatusPageWriter};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;

/// Number of writes from which the latency percentiles are computed.
const RECENT_WRITES: usize = 1024;

/// The measurements of all logs.
pub(super) struct LogGauges {
    status_page: StatusPageWriter,
    /// The lock is held until the combined value is published, so that an older one cannot overwrite it.
    logs: Mutex<Vec<Measured>>,
    recent_us: Mutex<VecDeque<u64>>,
    all_writes: Histogram,
}

#[derive(Clone, Default)]
struct Measured {
    is_stalled: bool,
    is_full: bool,
    file_bytes: u64,
}

impl LogGauges {
    pub(super) fn new(status_page: StatusPageWriter, shards: u16) -> LogGauges {
        LogGauges {
            status_page,
            logs: Mutex::new(vec![Measured::default(); usize::from(shards)]),
            recent_us: Mutex::default(),
            all_writes: Histogram::default(),
        }
    }

    /// LIVE-3: the node's disk counts as stalled while any log is.
    pub(super) fn set_stalled(&self, shard: u16, is_stalled: bool) {
        let mut logs = self.logs.lock();
        logs[usize::from(shard)].is_stalled = is_stalled;
        self.status_page.set(Gauge::DiskStalled, u64::from(logs.iter().any(|log| log.is_stalled)));
    }

    /// Records whether a log is waiting for the space for a segment.
    pub(super) fn set_full(&self, shard: u16, is_full: bool) {
        let mut logs = self.logs.lock();
        logs[usize::from(shard)].is_full = is_full;
        self.status_page.set(Gauge::LogFull, u64::from(logs.iter().any(|log| log.is_full)));
    }

    pub(super) fn set_file_bytes(&self, shard: u16, bytes: u64) {
        let mut logs = self.logs.lock();
        logs[usize::from(shard)].file_bytes = bytes;
        let sizes: Vec<u64> = logs.iter().map(|log| log.file_bytes).collect();
        self.status_page.set(Gauge::LogFileBytes, sizes.iter().sum());
        self.status_page.put(Cell::LogSizes, &sizes);
    }

    /// Records the latency of a durable write.
    pub(super) fn record_write(&self, elapsed: Duration) {
        self.all_writes.record(elapsed);
        let mut recent = self.recent_us.lock();
        if recent.len() == RECENT_WRITES {
            recent.pop_front();
        }
        recent.push_back(u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX));
    }

    pub(super) fn publish_latencies(&self) {
        let mut sorted: Vec<u64> = {
            // Publish under the lock, so that the histogram's counts never decrease.
            let recent = self.recent_us.lock();
            self.status_page.put(Cell::LogWrites, &self.all_writes.snapshot());
            recent.iter().copied().collect()
        };
        sorted.sort_unstable();
        if let Some(last) = sorted.len().checked_sub(1) {
            self.status_page.set(Gauge::FsyncUsP50, sorted[last / 2]);
            self.status_page.set(Gauge::FsyncUsP99, sorted[last * 99 / 100]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::Role;
    use mareedb_ipc::testing::NodeInProcess;

    /// LIVE-3
    #[test]
    fn a_healthy_log_does_not_hide_the_trouble_of_another() {
        let node = NodeInProcess::small("{}");
        let status_page = node.attach(Role::Storage).status_page();
        let (reader, gauges) = (status_page.reader(), LogGauges::new(status_page, 2));
        let report = |shard, has_trouble, bytes| {
            gauges.set_stalled(shard, has_trouble);
            gauges.set_full(shard, has_trouble);
            gauges.set_file_bytes(shard, bytes);
            [Gauge::DiskStalled, Gauge::LogFull, Gauge::LogFileBytes].map(|it| reader.get(it))
        };
        assert_eq!(report(1, true, 30), [1, 1, 30]);
        assert_eq!(report(0, false, 20), [1, 1, 50]);
        assert_eq!(report(1, false, 10), [0, 0, 30]);
        assert_eq!(reader.read::<Vec<u64>>(Cell::LogSizes), Some(vec![20, 10]));
    }
}
