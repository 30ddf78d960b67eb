//! Detects hung daemons by counting the supervisor's ticks since their last heartbeat.
//!
//! A tick counts once no matter how late it is, so a pause of the supervisor or the whole machine does not get a daemon
//! killed. Time that a daemon spends waiting for a CPU does not count either (SUP-3): its successor would wait just as
//! long, and would have the work of a restart to do as well. A heartbeat proves only that the main loop is running.

use super::Millis;
use mareedb_planted::planted;

/// Heartbeat timeouts after which a daemon is considered hung.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Interval between ticks.
    pub tick_ms: Millis,
    /// Timeout while the daemon is serving.
    pub serving_ms: Millis,
    /// Timeout before the daemon is serving. Recovery reads the log, which can be slow. This timeout also applies to a
    /// daemon that is waiting for a CPU.
    pub starting_ms: Millis,
}

/// What a tick has found out about a daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// The daemon is within its timeout.
    InTime,
    /// The daemon has waited for a CPU for as long as its timeout. This is returned once until the next heartbeat.
    Starved,
    /// The daemon has exceeded its timeout.
    Hung,
}

/// Tracks the heartbeats of one run of a daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeats {
    beats: u64,
    has_heartbeat: bool,
    silent_ticks: u64,
    /// The time since the last heartbeat that the daemon is known to have waited for a CPU.
    starved_ms: Millis,
}

impl Heartbeats {
    /// Creates a tracker for a process that is about to start. `beats` is the counter value left by the previous run.
    pub fn new(beats: u64) -> Self {
        Heartbeats { beats, has_heartbeat: false, silent_ticks: 0, starved_ms: 0 }
    }

    /// Records the heartbeat counter. Call this once per tick.
    ///
    /// `waiting` returns the thousandths of the last tick that the daemon waited for a CPU. Measuring that has a cost,
    /// so it is called only after half of the timeout has passed.
    pub fn tick(&mut self, beats: u64, serving: bool, limits: &Limits, waiting: impl FnOnce() -> u32) -> Liveness {
        if beats != self.beats {
            *self = Heartbeats { has_heartbeat: true, ..Heartbeats::new(beats) };
            return Liveness::InTime;
        }
        self.silent_ticks += 1;
        let silent_ms = self.silent_for_ms(limits.tick_ms);
        let limit_ms = if self.has_heartbeat && serving { limits.serving_ms } else { limits.starting_ms };
        let was_starved = self.starved_ms >= limit_ms;
        let is_overdue = silent_ms >= limit_ms / 2;
        planted!(StarvedIsHung => let is_overdue = false);
        if is_overdue {
            self.starved_ms += limits.tick_ms * u64::from(waiting()) / 1_000;
        }
        if silent_ms >= (limit_ms + self.starved_ms).min(limits.starting_ms) {
            Liveness::Hung
        } else if self.starved_ms >= limit_ms && !was_starved {
            Liveness::Starved
        } else {
            Liveness::InTime
        }
    }

    /// Returns whether any tick has observed a heartbeat from this run.
    pub fn is_alive(&self) -> bool {
        self.has_heartbeat
    }

    /// Returns whether this run has sent a heartbeat, given a counter value read after the last tick.
    pub fn has_heartbeat(&self, beats: u64) -> bool {
        self.has_heartbeat || beats != self.beats
    }

    /// Returns the time since the last heartbeat, derived from the number of ticks.
    pub fn silent_for_ms(&self, tick_ms: Millis) -> Millis {
        self.silent_ticks * tick_ms
    }
}

#[cfg(test)]
mod tests {
    use super::Liveness::{Hung, InTime, Starved};
    use super::*;

    const LIMITS: Limits = Limits { tick_ms: 50, serving_ms: 1000, starting_ms: 60_000 };

    /// Ticks without a heartbeat until the daemon is hung. Returns the times at which it was not `InTime`.
    fn findings(mut heartbeats: Heartbeats, waiting: u32) -> Vec<(Millis, Liveness)> {
        let mut found = Vec::new();
        while found.last().is_none_or(|(_, last)| *last != Hung) {
            let liveness = heartbeats.tick(heartbeats.beats, true, &LIMITS, || waiting);
            found.extend((liveness != InTime).then_some((heartbeats.silent_for_ms(LIMITS.tick_ms), liveness)));
        }
        found
    }

    fn after_a_heartbeat(mut heartbeats: Heartbeats) -> Heartbeats {
        assert_eq!(heartbeats.tick(heartbeats.beats + 1, true, &LIMITS, || unreachable!()), InTime);
        heartbeats
    }

    #[test]
    fn a_blocked_or_spinning_daemon_is_hung_after_the_timeout() {
        assert_eq!(findings(after_a_heartbeat(Heartbeats::new(7)), 0), [(1000, Hung)]);
    }

    #[test]
    fn recovery_may_take_longer_than_a_hang() {
        // `serving` is a stale value that the previous run left on the status page.
        assert_eq!(findings(Heartbeats::new(7), 0), [(60_000, Hung)]);
        assert_eq!(findings(Heartbeats::new(7), 1000), [(60_000, Hung)]);
    }

    #[test]
    fn sup_3_waiting_for_a_cpu_extends_the_timeout_up_to_a_limit() {
        let heartbeats = after_a_heartbeat(Heartbeats::new(7));
        assert_eq!(findings(heartbeats, 500), [(1550, Hung)]);
        assert_eq!(findings(heartbeats, 900), [(1600, Starved), (5950, Hung)]);
        assert_eq!(findings(heartbeats, 1000), [(1450, Starved), (60_000, Hung)]);
    }

    #[test]
    fn earlier_waits_do_not_delay_the_detection_of_a_hang() {
        let mut heartbeats = after_a_heartbeat(Heartbeats::new(7));
        assert!((0..100).all(|_| heartbeats.tick(8, true, &LIMITS, || 1000) != Hung));
        assert_eq!(findings(after_a_heartbeat(heartbeats), 0), [(1000, Hung)]);
    }
}
