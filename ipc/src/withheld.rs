//! Logs the thread for which a daemon withholds its heartbeats (SUP-3), which the supervisor cannot know.

use crate::world::uptime_us;

/// Tracks the current gap in a daemon's heartbeats.
pub struct WithheldHeartbeats {
    delay_us: u64,
    since_us: Option<u64>,
    is_logged: bool,
}

impl WithheldHeartbeats {
    /// Creates a tracker that logs a gap once it has lasted for half of the hang limit.
    pub fn new(hang_limit_ms: u64) -> WithheldHeartbeats {
        WithheldHeartbeats { delay_us: hang_limit_ms * 1_000 / 2, since_us: None, is_logged: false }
    }

    /// Records that a heartbeat was sent.
    pub fn end(&mut self) {
        (self.since_us, self.is_logged) = (None, false);
    }

    /// Records that a heartbeat was withheld. `thread` returns the name of the thread that is responsible.
    pub fn record(&mut self, thread: impl FnOnce() -> String) {
        let now_us = uptime_us();
        let gap_us = now_us.saturating_sub(*self.since_us.get_or_insert(now_us));
        if gap_us >= self.delay_us && !std::mem::replace(&mut self.is_logged, true) {
            let thread = thread();
            tracing::warn!("withholding heartbeats, because the thread {thread} does not respond");
        }
    }
}
