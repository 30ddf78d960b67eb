//! Measures how long each step of a write took in this node's consensusd, for reporting to gatewayd.

use crate::raft::Raft;
use crate::raft::timeline::Times;
use mareedb_ipc::wire::gateway::{DiskTime, WriteSteps};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The number of slowest write batches tracked per minute. This is twice as many as gatewayd retains, because gatewayd
/// has two lists.
const SLOWEST_PER_MINUTE: usize = 20;
const MINUTE: Duration = Duration::from_secs(60);

/// Identifies the slowest writes of each minute. Writes that completed all steps in the same batch count once.
#[derive(Default)]
pub struct Slowest(Mutex<Minute>);

#[derive(Default)]
struct Minute {
    started: Option<Instant>,
    /// The longest durations so far, in ascending order.
    durations: Vec<Duration>,
}

impl Slowest {
    fn try_insert(&self, now: Instant, elapsed: Duration) -> bool {
        let mut minute = self.0.lock();
        let is_over = |started| now.saturating_duration_since(started) >= MINUTE;
        if minute.started.is_none_or(is_over) {
            minute.started = Some(now);
            minute.durations.clear();
        }
        if minute.durations.len() == SLOWEST_PER_MINUTE {
            if minute.durations[0] >= elapsed {
                return false;
            }
            minute.durations.remove(0);
        }
        let at = minute.durations.partition_point(|other| *other < elapsed);
        minute.durations.insert(at, elapsed);
        true
    }
}

fn micros(from: Instant, until: Instant) -> u32 {
    let time = until.saturating_duration_since(from);
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

/// Looks up the step durations of writes that were proposed together. Writes must be looked up in log order.
pub struct WriteTracer {
    raft: Raft,
    slowest: Arc<Slowest>,
    /// The times of the previous write, which also apply to the rest of its batch, and the disk times if it was slow.
    last: Option<(Times, Vec<DiskTime>)>,
}

impl WriteTracer {
    /// Creates a tracer for writes to the given group.
    pub fn new(raft: Raft, slowest: Arc<Slowest>) -> WriteTracer {
        WriteTracer { raft, slowest, last: None }
    }

    /// Returns the step durations of an applied write, or `None` if any is unknown. `arrived` is when this process
    /// received the write.
    pub fn trace(&mut self, index: u64, arrived: Instant) -> Option<WriteSteps> {
        if self.last.as_ref().is_none_or(|(times, _)| times.upto < index) {
            let times = self.raft.timeline().times(index)?;
            let elapsed = times.applied.saturating_duration_since(arrived);
            let disks =
                if self.slowest.try_insert(times.applied, elapsed) { self.disks(index, &times) } else { Vec::new() };
            self.last = Some((times, disks));
        }
        let (times, disks) = self.last.as_ref()?;
        Some(WriteSteps {
            order_us: micros(arrived, times.logged),
            quorum_us: micros(times.logged, times.committed),
            apply_us: micros(times.committed, times.applied),
            disks: disks.clone(),
        })
    }

    fn disks(&self, index: u64, times: &Times) -> Vec<DiskTime> {
        let members = self.raft.members();
        let disks = self.raft.persisted_by(index, times.committed);
        let disk =
            |(replica, at)| Some(DiskTime { node: members.location(replica)?.node, took_us: micros(times.logged, at) });
        disks.into_iter().filter_map(disk).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rt;

    #[test]
    fn slowest_writes_of_each_minute_are_identified() {
        let slowest = Slowest::default();
        let started = rt::now();
        let ms = Duration::from_millis;
        for elapsed in 1..=20 {
            assert!(slowest.try_insert(started, ms(elapsed)));
        }
        assert!(!slowest.try_insert(started, ms(1)), "not slower than any tracked write");
        assert!(slowest.try_insert(started, ms(2)));
        assert!(!slowest.try_insert(started, ms(2)), "ties with the fastest tracked writes");
        assert!(slowest.try_insert(started + MINUTE, ms(1)), "a new minute has started");
    }
}
