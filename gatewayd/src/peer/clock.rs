//! Tracks a peer's clock by polling it. Each forwarded command carries a lower bound of that clock, so the peer can
//! bound the command's age regardless of any pause on the way (ONCE-2, ADR 24).

use super::frame::{Call, Frame, Reply};
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::gateway::Deadline;
use mareedb_ipc::world::uptime_us;
use std::time::Duration;

/// The call number reserved for clock requests. Other calls are numbered from 1.
pub(super) const CLOCK_CALL: u64 = 0;
/// Interval between clock requests.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum age of a command's timestamp. The timestamp is taken as the last bytes are sent, so the rest of the transfer
/// may take any time.
const COMMAND_AGE_MAX: Duration = Duration::from_secs(2);
/// Two free-running clocks drift apart by less than one part in `DRIFT`.
const DRIFT: u64 = 1_000;

/// Returns the deadline for proposing a command stamped with `clock_us`, the sender's estimate of this node's clock.
pub(crate) fn propose_until(clock_us: u64) -> Deadline {
    propose_until_at(uptime_us(), clock_us)
}

fn propose_until_at(now_us: u64, clock_us: u64) -> Deadline {
    // This machine was suspended with its clock while the sender kept running, so the age of the command is unknown.
    if clock_us > Deadline::after(now_us, COMMAND_AGE_MAX).0 {
        return Deadline(0);
    }
    Deadline::after(clock_us.min(now_us), COMMAND_AGE_MAX)
}

/// An estimate of a peer's clock, retained across reconnections.
#[derive(Debug, Default)]
pub(super) struct Clock {
    /// The peer's start id.
    start: Option<RandomId>,
    /// The local time at which the outstanding request was made.
    requested_us: Option<u64>,
    /// The local time of the last completed request, and the peer's time in its reply.
    last_reply: Option<(u64, u64)>,
    /// A local time, and a lower bound of the peer's clock at that time.
    lower_bound: Option<(u64, u64)>,
}

impl Clock {
    /// Resets the estimate if the peer's start id has changed, because a restarted node may run on a different machine.
    pub(super) fn for_start(&mut self, start: RandomId) -> &mut Clock {
        if self.start != Some(start) {
            *self = Clock { start: Some(start), ..Clock::default() };
        }
        self
    }

    /// Creates the clock request for a new stream.
    pub(super) fn request(&mut self) -> Frame {
        self.requested_us = Some(uptime_us());
        let ms = u32::try_from(COMMAND_AGE_MAX.as_millis()).expect("a few seconds fit in a u32 of milliseconds");
        Frame::Call(CLOCK_CALL, ms, Box::new(Call::Clock))
    }

    /// Creates the next clock request, unless one is still outstanding.
    pub(super) fn next_request(&mut self) -> Option<Frame> {
        self.requested_us.is_none().then(|| self.request())
    }

    /// Returns a lower bound of the peer's current clock. The bound falls behind if this machine is suspended with its
    /// clock.
    pub(super) fn now(&self) -> Option<u64> {
        self.lower_bound.map(|lower_bound| lower_bound_us(lower_bound, uptime_us()))
    }

    /// Handles a clock reply. Returns a lower bound of how long this machine was suspended with its clock since the
    /// previous reply. Pauses before `ended_us` are ignored, because another peer's clock has already revealed them.
    pub(super) fn on_reply(&mut self, reply: &Reply, ended_us: u64) -> Option<Duration> {
        let Reply::Clock(clock_us) = *reply else {
            return None;
        };
        let now = (uptime_us(), clock_us);
        let requested_us = self.requested_us.take().unwrap_or(now.0);
        self.lower_bound = Some((now.0, bound_at_reply_us(self.lower_bound, requested_us, now)));
        let before = self.last_reply.replace((requested_us, clock_us));
        let before = before.filter(|before| before.0 >= ended_us);
        let missed = before.map_or(0, |before| missed_us(before, now));
        Some(Duration::from_micros(missed))
    }
}

/// Returns a lower bound, at local time `now`, of a clock that read `remote` at local time `local`.
fn lower_bound_us((local, remote): (u64, u64), now: u64) -> u64 {
    let elapsed = now.saturating_sub(local);
    remote + elapsed - elapsed / DRIFT
}

/// Returns a lower bound of the peer's clock when a reply arrives. If the reply was delayed, earlier replies give a
/// tighter bound. That bound is discarded if it is impossibly high, which means that the peer's clock was stopped or
/// restarted.
fn bound_at_reply_us(before: Option<(u64, u64)>, requested_us: u64, now: (u64, u64)) -> u64 {
    let elapsed = now.0.saturating_sub(requested_us);
    let upper_bound = now.1 + elapsed + elapsed / DRIFT;
    let before = before.map(|before| lower_bound_us(before, now.0));
    before.filter(|bound| *bound <= upper_bound).map_or(now.1, |bound| bound.max(now.1))
}

/// Returns the time that elapsed on the peer but not locally, between one request and its reply (`before`) and the next
/// reply (`now`).
fn missed_us(before: (u64, u64), now: (u64, u64)) -> u64 {
    let local = now.0.saturating_sub(before.0);
    let remote = now.1.saturating_sub(before.1);
    remote.saturating_sub(local + local / DRIFT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn once_2_only_time_that_elapsed_solely_on_the_peer_counts_as_missed() {
        const S: u64 = 1_000_000;
        let before = (10 * S, 500 * S);
        assert_eq!(missed_us(before, (11 * S, 501 * S)), 0);
        assert_eq!(missed_us(before, (19 * S, 501 * S)), 0, "the reply was delayed");
        assert_eq!(missed_us(before, (11 * S, 3 * S)), 0, "the peer restarted");
        let day = 24 * 3600 * S;
        let drifted = (10 * S + day, 500 * S + day + 8 * S);
        assert_eq!(missed_us(before, drifted), 0, "a day passed without contact");
        let missed = missed_us(before, (11 * S, 561 * S));
        assert!((58 * S..60 * S).contains(&missed), "{missed}");
    }

    #[test]
    fn a_node_that_moved_to_an_older_machine_shows_no_pause() {
        const DAY: u64 = 24 * 3_600_000_000;
        let missed = |clock: &mut Clock, us| clock.on_reply(&Reply::Clock(us), 0).unwrap();
        let mut clock = Clock::default();
        assert!(missed(clock.for_start(RandomId(1)), DAY).is_zero());
        assert!(!missed(clock.for_start(RandomId(1)), 2 * DAY).is_zero());
        assert!(missed(clock.for_start(RandomId(2)), 9 * DAY).is_zero());
    }

    #[test]
    fn once_2_a_pause_revealed_by_another_peer_is_not_detected_again() {
        let now = uptime_us();
        for (ended_us, noticed) in [(0, true), (now, false)] {
            let mut clock = Clock { last_reply: Some((now - 1, 500)), ..Clock::default() };
            let remote = Reply::Clock(500 + 3_600_000_000);
            let missed = clock.on_reply(&remote, ended_us).unwrap();
            assert_eq!(missed > Duration::from_secs(60), noticed, "{missed:?}");
        }
    }

    #[test]
    fn once_2_the_fastest_reply_bounds_the_clock_until_a_pause() {
        const S: u64 = 1_000_000;
        let before = Some((10 * S, 500 * S));
        let bound = |requested, now| bound_at_reply_us(before, requested, now);
        assert_eq!(bound_at_reply_us(None, 10 * S, (11 * S, 500 * S)), 500 * S);
        // The request is sent at 11, and the reply arrives at 16 with the reading taken at 12.
        let late = bound(11 * S, (16 * S, 502 * S));
        assert!((505 * S..506 * S).contains(&late), "{late}");
        assert_eq!(bound(11 * S, (11 * S, 560 * S)), 560 * S, "the local clock was stopped");
        assert_eq!(bound(70 * S, (70 * S, 501 * S)), 501 * S, "the peer's clock was stopped");
        assert_eq!(propose_until_at(500 * S, 499 * S), Deadline(501 * S));
        assert_eq!(propose_until_at(500 * S, 501 * S), Deadline(502 * S));
        assert_eq!(propose_until_at(500 * S, 560 * S), Deadline(0));
    }
}
