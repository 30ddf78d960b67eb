//! Graceful shutdown: `/readyz` first reports that the node is about to stop, while it serves on. A load balancer that notices only refused
//! connections sends requests there until then.
//!
//! Only where a health check comes regularly; any other node stops at once.

use parking_lot::Mutex;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Health checks closer together are not regular: somebody waits for the node to start.
const INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Nor do those that are further apart.
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Phases of a shutdown, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// No shutdown has begun.
    Running,
    /// The node serves, and reports that it is not ready.
    Draining,
    /// Requests in flight are completed.
    Stopping,
}

/// The shutdown's phase, and the health checks that wait for it.
pub struct Shutdown {
    phase: watch::Sender<Phase>,
    health_checks: Mutex<HealthChecks>,
}

#[derive(Debug, Default)]
struct HealthChecks {
    last: Option<Instant>,
    /// The last one that came in time after another.
    regular: Option<Instant>,
}

impl Default for Shutdown {
    fn default() -> Shutdown {
        Shutdown { phase: watch::Sender::new(Phase::Running), health_checks: Mutex::default() }
    }
}

impl Shutdown {
    /// A health check was answered that the node is ready.
    pub fn on_health_check(&self) {
        self.health_checks.lock().record(Instant::now());
    }

    /// Reports the node as not ready from now on. `false`: no regular health check needs time to notice.
    pub fn begin_drain(&self) -> bool {
        self.reach(Phase::Draining);
        self.health_checks.lock().are_regular(Instant::now())
    }

    /// Ends waits for changes that may never come, such as a future revision.
    pub fn stop(&self) {
        self.reach(Phase::Stopping);
    }

    fn reach(&self, phase: Phase) {
        self.phase.send_if_modified(|now| {
            let before = std::mem::replace(now, phase.max(*now));
            before != *now
        });
    }

    /// Whether the node drains or stops.
    pub fn has_begun(&self) -> bool {
        *self.phase.borrow() > Phase::Running
    }

    /// Whether requests in flight have to end.
    pub fn is_stopping(&self) -> bool {
        *self.phase.borrow() == Phase::Stopping
    }

    /// Notifies of each new phase.
    pub fn watch(&self) -> watch::Receiver<Phase> {
        self.phase.subscribe()
    }
}

impl HealthChecks {
    fn record(&mut self, now: Instant) {
        match self.last {
            Some(last) if now.saturating_duration_since(last) < INTERVAL_MIN => {}
            Some(last) => {
                let in_time = now.saturating_duration_since(last) < INTERVAL_MAX;
                self.regular = in_time.then_some(now);
                self.last = Some(now);
            }
            None => self.last = Some(now),
        }
    }

    fn are_regular(&self, now: Instant) -> bool {
        let since = |at| now.saturating_duration_since(at);
        self.regular.is_some_and(|at| since(at) < INTERVAL_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_for_a_start_is_no_regular_health_check() {
        let begin = Instant::now();
        let checks_at = |at_ms: &[u64]| {
            let mut health_checks = HealthChecks::default();
            for ms in at_ms {
                health_checks.record(begin + Duration::from_millis(*ms));
            }
            let last = at_ms.last().copied().unwrap_or(0);
            move |later_ms| health_checks.are_regular(begin + Duration::from_millis(last + later_ms))
        };
        assert!(!checks_at(&[])(0));
        assert!(!checks_at(&[0])(0));
        assert!(!checks_at(&[0, 100, 200, 300])(0));
        assert!(checks_at(&[0, 1000])(10));
        // Of several load balancers.
        assert!(checks_at(&[0, 300, 600, 900, 1200])(10));
        assert!(!checks_at(&[0, 1000])(60_000), "it has gone away");
        assert!(!checks_at(&[0, 70_000])(10), "two that know nothing of each other");
    }
}
