//! Reports the size of the local replica of the etcd key space, and how long it has gone without a compaction.

use mareedb_api::v1;
use mareedb_ipc::EtcdUsage;
use std::time::Instant;

/// The last compact revision, and when this process first saw it. etcd revisions do not encode a time.
#[derive(Default)]
pub(super) struct CompactionTimer(Option<(u64, Instant)>);

impl CompactionTimer {
    /// Converts storaged's figures to a report, and restarts the timer if there has been a compaction.
    pub(super) fn report(&mut self, usage: EtcdUsage, now: Instant) -> v1::EtcdUsage {
        self.0.take_if(|(revision, _)| *revision != usage.compact_revision);
        let (_, since) = *self.0.get_or_insert((usage.compact_revision, now));
        v1::EtcdUsage {
            revision: usage.revision,
            compact_revision: usage.compact_revision,
            data_bytes: usage.data_bytes,
            disk_bytes: usage.disk_bytes,
            quota_bytes: usage.quota_bytes,
            history_ms: usage.history_ms,
            leases: usage.leases,
            restoring: usage.is_restoring,
            uncompacted_ms: u64::try_from(now.duration_since(since).as_millis()).unwrap_or(u64::MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn only_a_compaction_restarts_the_timer() {
        let (mut timer, start) = (CompactionTimer::default(), Instant::now());
        let ages = [(0, 0), (40, 0), (50, 7), (80, 7)].map(|(ms, compact_revision)| {
            let usage = EtcdUsage { revision: ms, compact_revision, ..EtcdUsage::default() };
            timer.report(usage, start + Duration::from_millis(ms)).uncompacted_ms
        });
        assert_eq!(ages, [0, 40, 0, 30]);
    }
}
