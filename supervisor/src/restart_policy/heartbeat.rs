//! Detects hung daemons by counting the supervisor's ticks since their last heartbeat.
//!
//! A tick counts once no matter how late it is, so a pause of the supervisor or the whole machine does not get a daemon
//! killed. A heartbeat proves only that the daemon's main loop is running.

use super::Millis;

/// Heartbeat timeouts after which a daemon is considered hung.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Interval between ticks.
    pub tick_ms: Millis,
    /// Timeout while the daemon is serving.
    pub serving_ms: Millis,
    /// Timeout before the daemon is serving. Recovery reads the log, which can be slow.
    pub starting_ms: Millis,
}

/// Tracks the heartbeats of one run of a daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeats {
    beats: u64,
    has_heartbeat: bool,
    silent_ticks: u64,
}

impl Heartbeats {
    /// Creates a tracker for a process that is about to start. `beats` is the counter value left by the previous run.
    pub fn new(beats: u64) -> Self {
        Heartbeats { beats, has_heartbeat: false, silent_ticks: 0 }
    }

    /// Records the heartbeat counter and returns whether the daemon has timed out. Call this once per tick.
    pub fn tick(&mut self, beats: u64, serving: bool, limits: &Limits) -> bool {
        if beats != self.beats {
            self.beats = beats;
            self.has_heartbeat = true;
            self.silent_ticks = 0;
            return false;
        }
        self.silent_ticks += 1;
        let limit_ms = if self.has_heartbeat && serving { limits.serving_ms } else { limits.starting_ms };
        self.silent_for_ms(limits.tick_ms) >= limit_ms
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
