//! Publishes the latency of durable log writes on the status page.

use mareedb_ipc::{Cell, Gauge, Histogram, StatusPageWriter};
use std::collections::VecDeque;
use std::time::Duration;

/// Recent write latencies, and a histogram of all of them.
#[derive(Default)]
pub(super) struct Latencies {
    recent: VecDeque<u64>,
    all: Histogram,
}

impl Latencies {
    pub(super) fn record(&mut self, elapsed: Duration) {
        self.all.record(elapsed);
        if self.recent.len() == 1024 {
            self.recent.pop_front();
        }
        self.recent.push_back(u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX));
    }

    pub(super) fn publish(&self, status_page: &StatusPageWriter) {
        status_page.put(Cell::LogWrites, &self.all.snapshot());
        let mut sorted: Vec<u64> = self.recent.iter().copied().collect();
        sorted.sort_unstable();
        if let Some(last) = sorted.len().checked_sub(1) {
            status_page.set(Gauge::FsyncUsP50, sorted[last / 2]);
            status_page.set(Gauge::FsyncUsP99, sorted[last * 99 / 100]);
        }
    }
}
