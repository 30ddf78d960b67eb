//! Decides when a leader with holds takes a ticket of its own, to learn its decisions or to let a hold expire (ADR 70).
//! This affects only liveness.

use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::two_phase::HOLD_MS;
use mareedb_ipc::wire::storage::HoldStatus;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The interval between checks, which is also the idle time before the first ticket. A commit usually takes less.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// The interval to which that grows while the partition is active, and so gets its decisions with its batches.
const ACTIVE_CHECK_INTERVAL_MAX: Duration = Duration::from_millis(20);
/// The longest time between two tickets.
pub(in crate::replica) const TICKET_INTERVAL_MAX: Duration = Duration::from_millis(100);

pub(in crate::replica) struct HoldTimer {
    /// The partition's clock at the last check.
    clock: Revision,
    /// When the partition was last active or a ticket was due, and the idle time after which the next one is.
    idle: (Instant, Duration),
    last_ticket: Instant,
    check_interval: Duration,
    /// The samples that may still cover a hold, oldest first. With only one, a hold that it has just missed would have
    /// to wait for that sample's second, and then for another.
    samples: VecDeque<Sample>,
}

/// The state of a partition with holds at one time.
struct Sample {
    at: Instant,
    clock: Revision,
    /// A deadline that neither the earliest hold nor any first attempt's exceeded.
    deadline: Revision,
}

impl HoldTimer {
    pub(in crate::replica) fn new(now: Instant, status: HoldStatus) -> HoldTimer {
        let (idle, check_interval) = ((now, CHECK_INTERVAL), CHECK_INTERVAL);
        HoldTimer { clock: status.clock, idle, last_ticket: now, check_interval, samples: VecDeque::new() }
    }

    /// Returns the time until the next check.
    pub(in crate::replica) fn check_interval(&self) -> Duration {
        self.check_interval
    }

    /// Returns the revision that a ticket must exceed, if one is due. A partition that `is_busy` gets its decisions with
    /// its batches.
    pub(in crate::replica) fn check(&mut self, now: Instant, status: HoldStatus, is_busy: bool) -> Option<Revision> {
        if std::mem::replace(&mut self.clock, status.clock) != status.clock || is_busy {
            self.idle = (now, CHECK_INTERVAL);
            self.check_interval = ACTIVE_CHECK_INTERVAL_MAX.min(self.check_interval + CHECK_INTERVAL);
        } else {
            self.check_interval = CHECK_INTERVAL;
        }
        let (above, (since, pause)) = (self.overdue(now, status), self.idle);
        if now < since + pause && now < self.last_ticket + TICKET_INTERVAL_MAX {
            return None;
        }
        (self.idle, self.last_ticket) = ((now, TICKET_INTERVAL_MAX.min(2 * pause)), now);
        Some(above)
    }

    /// Returns a revision at or above the deadlines of the holds that have lasted too long, or 0. Revisions that are
    /// ahead of the time would not reach those deadlines by themselves. A longer hold's deadline is approached at the
    /// pace of the time.
    fn overdue(&mut self, now: Instant, status: HoldStatus) -> Revision {
        let Some(earliest) = status.earliest_deadline else {
            self.samples.clear();
            return Revision(0);
        };
        let after = |clock: Revision, ms| Revision(clock.0.saturating_add(Revision::from_unix_ms(ms).0));
        let deadline = after(status.clock, HOLD_MS).max(earliest);
        self.samples.retain(|sample| earliest <= sample.deadline);
        if self.samples.back().is_none_or(|last| last.deadline < deadline && last.at + TICKET_INTERVAL_MAX <= now) {
            self.samples.push_back(Sample { at: now, clock: status.clock, deadline });
        }
        let reached = |sample: &Sample| {
            let elapsed_ms = u64::try_from(now.saturating_duration_since(sample.at).as_millis()).unwrap_or(u64::MAX);
            (elapsed_ms >= HOLD_MS).then(|| sample.deadline.min(after(sample.clock, elapsed_ms)))
        };
        self.samples.iter().filter_map(reached).max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the status of a partition whose oldest hold is from `held_ms`.
    fn status(clock_ms: u64, held_ms: u64) -> HoldStatus {
        let earliest_deadline = Some(Revision::from_unix_ms(held_ms + HOLD_MS));
        HoldStatus {
            clock: Revision::from_unix_ms(clock_ms),
            count: 1,
            earliest_deadline,
            latest_deadline: earliest_deadline,
            ..HoldStatus::default()
        }
    }

    /// Returns the time of each ticket and the time that it must exceed, in milliseconds.
    fn tickets(until_ms: u64, is_busy: bool, status_at: impl Fn(u64) -> HoldStatus) -> Vec<(u64, u64)> {
        let start = crate::rt::now();
        let mut timer = HoldTimer::new(start, status_at(0));
        let check = |ms| Some((ms, timer.check(start + Duration::from_millis(ms), status_at(ms), is_busy)?.unix_ms()));
        (5..=until_ms).step_by(5).filter_map(check).collect()
    }

    #[test]
    fn an_idle_leader_asks_soon_and_a_busy_one_rarely() {
        let times = |is_busy| Vec::from_iter(tickets(300, is_busy, |_| status(7, 7)).into_iter().map(|(ms, _)| ms));
        assert_eq!(times(false), [5, 15, 35, 75, 155, 255]);
        assert_eq!(times(true), [100, 200, 300]);
    }

    #[test]
    fn an_active_partition_is_checked_less_often() {
        let now = crate::rt::now();
        let mut timer = HoldTimer::new(now, status(7, 7));
        let intervals = [true, true, true, true, false].map(|is_busy| {
            timer.check(now, status(7, 7), is_busy);
            timer.check_interval().as_millis()
        });
        assert_eq!(intervals, [10, 15, 20, 20, 5]);
    }

    #[test]
    fn only_a_hold_that_lasts_a_second_makes_the_tickets_jump() {
        let first_jump = |tickets: Vec<(u64, u64)>| tickets.into_iter().find(|(_, above)| *above > 0);
        assert_eq!(first_jump(tickets(3_000, true, |_| status(9, 7))), Some((1_100, 9 + HOLD_MS)));
        assert_eq!(first_jump(tickets(3_000, true, |ms| status(ms + 50, ms))), None);
    }

    #[test]
    fn a_second_abandoned_hold_does_not_wait_twice() {
        // The revisions are ahead of the time. The second hold arrives after 50 ms, and the first ends with its ticket.
        let tickets = tickets(3_000, true, |ms| match ms {
            0..50 => status(9, 9),
            50..=1_100 => status(12, 9),
            _ => status(9 + HOLD_MS, 12),
        });
        assert_eq!(tickets.into_iter().find(|(_, above)| *above >= 12 + HOLD_MS), Some((1_200, 12 + HOLD_MS)));
    }

    #[test]
    fn a_longer_hold_is_not_overtaken_before_its_time() {
        let tickets = tickets(5_000, true, |_| status(9, 3_009));
        assert_eq!(tickets.into_iter().find(|(_, above)| *above >= 4_009), Some((4_100, 4_009)));
    }
}
