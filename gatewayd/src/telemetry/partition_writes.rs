//! Measures the write throughput of this gateway's clients per partition. The console sums the rates of all nodes.

use super::sharded::Sharded;
use mareedb_api::v1::PartitionRate;
use mareedb_ipc::wire::GroupId;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Write counts per partition, reset at the end of each interval.
#[derive(Default)]
pub struct PartitionWrites {
    writes: Sharded<Mutex<BTreeMap<GroupId, u32>>>,
    intervals: Mutex<Intervals>,
}

#[derive(Default)]
struct Intervals {
    since_ms: u64,
    last_rates: BTreeMap<u64, f64>,
}

impl PartitionWrites {
    pub(crate) fn count(&self, group: GroupId) {
        *self.writes.local().lock().entry(group).or_default() += 1;
    }

    /// Closes the current interval and computes its rates. Called about once per second.
    pub(crate) fn rotate(&self, now_ms: u64) {
        let mut intervals = self.intervals.lock();
        let since_ms = std::mem::replace(&mut intervals.since_ms, now_ms);
        let span_ms = u32::try_from(now_ms.abs_diff(since_ms)).unwrap_or(u32::MAX).max(1);
        intervals.last_rates.clear();
        for (group, writes) in self.writes.all().flat_map(|shard| std::mem::take(&mut *shard.lock())) {
            let rate = f64::from(writes) * 1_000.0 / f64::from(span_ms);
            *intervals.last_rates.entry(group.0.into()).or_default() += rate;
        }
    }

    /// Returns the writes per second in the last interval, omitting idle partitions.
    pub(crate) fn rates(&self) -> Vec<PartitionRate> {
        let intervals = self.intervals.lock();
        let rates = intervals.last_rates.iter();
        rates.map(|(&id, &writes_per_s)| PartitionRate { id, writes_per_s }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_cover_the_last_interval() {
        let writes = PartitionWrites::default();
        writes.rotate(1_000);
        [2, 2, 2, 5].into_iter().for_each(|id| writes.count(GroupId(id)));
        writes.rotate(3_000);
        let rates = writes.rates().into_iter().map(|it| (it.id, it.writes_per_s));
        assert_eq!(Vec::from_iter(rates), [(2, 1.5), (5, 0.5)]);
        writes.rotate(4_000);
        assert_eq!(writes.rates(), []);
    }
}
