//! Graceful shutdown. The node first reports on `/readyz` that it is about to stop, but keeps serving. Otherwise a load
//! balancer would keep sending requests until its connections are refused.
//!
//! Only a node that receives periodic health checks waits in this phase. Any other node stops immediately.

use parking_lot::Mutex;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// More frequent health checks do not count as periodic, because they come from a client waiting for the node to start.
const INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Health checks further apart than this do not count as periodic.
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The phases of a shutdown, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Shutdown has not started.
    Running,
    /// The node still serves requests but reports that it is not ready.
    Draining,
    /// The node is finishing the requests in flight.
    Stopping,
}

/// Tracks the shutdown phase, and whether health checks arrive periodically.
pub struct Shutdown {
    phase: watch::Sender<Phase>,
    health_checks: Mutex<HealthChecks>,
}

#[derive(Debug, Default)]
struct HealthChecks {
    last: Option<Instant>,
    /// The last check that followed its predecessor at a regular interval.
    regular: Option<Instant>,
}

impl Default for Shutdown {
    fn default() -> Shutdown {
        Shutdown { phase: watch::Sender::new(Phase::Running), health_checks: Mutex::default() }
    }
}

impl Shutdown {
    /// Records a health check that reported the node as ready.
    pub fn on_health_check(&self) {
        self.health_checks.lock().record(Instant::now());
    }

    /// Reports the node as not ready from now on. Returns whether there is a periodic health check that needs time to
    /// notice.
    pub fn start_drain(&self) -> bool {
        self.advance_to(Phase::Draining);
        self.health_checks.lock().are_regular(Instant::now())
    }

    /// Enters the stopping phase, which cancels waits for events that may never occur, such as a future revision.
    pub fn stop(&self) {
        self.advance_to(Phase::Stopping);
    }

    fn advance_to(&self, phase: Phase) {
        self.phase.send_if_modified(|current| {
            let before = std::mem::replace(current, phase.max(*current));
            before != *current
        });
    }

    /// Returns whether the node is draining or stopping.
    pub fn has_started(&self) -> bool {
        *self.phase.borrow() > Phase::Running
    }

    /// Returns whether requests in flight must finish.
    pub fn is_stopping(&self) -> bool {
        *self.phase.borrow() == Phase::Stopping
    }

    /// Subscribes to phase changes.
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
    fn startup_polling_is_not_a_periodic_health_check() {
        let start = Instant::now();
        let checks_at = |at_ms: &[u64]| {
            let mut health_checks = HealthChecks::default();
            for ms in at_ms {
                health_checks.record(start + Duration::from_millis(*ms));
            }
            let last = at_ms.last().copied().unwrap_or(0);
            move |later_ms| health_checks.are_regular(start + Duration::from_millis(last + later_ms))
        };
        assert!(!checks_at(&[])(0));
        assert!(!checks_at(&[0])(0));
        assert!(!checks_at(&[0, 100, 200, 300])(0));
        assert!(checks_at(&[0, 1000])(10));
        // Checks from several load balancers interleave.
        assert!(checks_at(&[0, 300, 600, 900, 1200])(10));
        assert!(!checks_at(&[0, 1000])(60_000), "the checks have stopped");
        assert!(!checks_at(&[0, 70_000])(10), "the two checks are unrelated");
    }
}
