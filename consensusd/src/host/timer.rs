//! Timers for the main loop's periodic work.

/// The usual interval of [`Schedule::maintenance`].
pub(super) const MAINTENANCE_MS: u64 = 100;
/// The usual interval of [`Schedule::ping`].
pub(super) const PING_MS: u64 = 300;
/// The usual interval of [`Schedule::reconcile`].
pub(super) const RECONCILE_MS: u64 = 100;

/// A deadline in milliseconds since the process started. A new timer is due immediately.
#[derive(Debug, Default)]
pub(super) struct Timer(u64);

impl Timer {
    pub(super) fn is_due(&self, now: u64) -> bool {
        now >= self.0
    }

    /// Returns whether the timer is due and, if so, restarts it with `every_ms`.
    pub(super) fn fires(&mut self, now: u64, every_ms: u64) -> bool {
        let is_due = self.is_due(now);
        if is_due {
            self.start(now, every_ms);
        }
        is_due
    }

    pub(super) fn start(&mut self, now: u64, after_ms: u64) {
        self.0 = now + after_ms;
    }

    /// Makes the timer due after `after_ms` at the latest.
    pub(super) fn within(&mut self, now: u64, after_ms: u64) {
        self.0 = self.0.min(now + after_ms);
    }

    /// Makes the timer due immediately.
    pub(super) fn expire(&mut self) {
        self.0 = 0;
    }
}

/// The timers that one part of the main loop may bring forward for another.
#[derive(Default)]
pub(super) struct Schedule {
    /// Bootstrap, the start of replicas, chain polls, log retention and leader co-location.
    pub maintenance: Timer,
    /// The pings, which carry this node's state to the other members.
    pub ping: Timer,
    /// The next build of the cluster view.
    pub view: Timer,
    /// The evaluation of operators' requests, and the coordinator's next step.
    pub reconcile: Timer,
    /// The report on the partitions that this node leads.
    pub partition_report: Timer,
}
