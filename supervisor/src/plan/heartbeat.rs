//! Detects hung daemons by their heartbeats, counted in the supervisor's own ticks.
//!
//! A tick counts once, however late it comes: when the whole machine (or only the supervisor) was paused, no daemon has missed more ticks
//! than the supervisor has made, so a pause kills nobody. A heartbeat proves only that the main loop runs.

use super::Millis;

/// How long a daemon may be without a heartbeat before it counts as hung.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Time between two ticks.
    pub tick_ms: Millis,
    /// Limit while it serves.
    pub serving_ms: Millis,
    /// Limit before it serves: recovery reads the log, which may take long.
    pub starting_ms: Millis,
}

/// Heartbeats of one run of a daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeats {
    beats: u64,
    has_beaten: bool,
    silent_ticks: u64,
}

impl Heartbeats {
    /// For a process that is about to start, with the counter that the previous run left.
    pub fn new(beats: u64) -> Self {
        Heartbeats { beats, has_beaten: false, silent_ticks: 0 }
    }

    /// Call once a tick with the counter and whether the daemon serves. Returns whether it has been silent for too long.
    pub fn tick(&mut self, beats: u64, serving: bool, limits: &Limits) -> bool {
        if beats != self.beats {
            self.beats = beats;
            self.has_beaten = true;
            self.silent_ticks = 0;
            return false;
        }
        self.silent_ticks += 1;
        let limit_ms = if self.has_beaten && serving { limits.serving_ms } else { limits.starting_ms };
        self.silent_for_ms(limits.tick_ms) >= limit_ms
    }

    /// Whether a tick has seen a heartbeat of this run.
    pub fn is_alive(&self) -> bool {
        self.has_beaten
    }

    /// Whether this run has had a heartbeat, by a counter that is newer than the last tick's.
    pub fn has_beaten(&self, beats: u64) -> bool {
        self.has_beaten || beats != self.beats
    }

    /// Time without a heartbeat, in ticks of the supervisor.
    pub fn silent_for_ms(&self, tick_ms: Millis) -> Millis {
        self.silent_ticks * tick_ms
    }
}
