//! A monotonic clock that goes on while the machine is suspended. `Instant` stops then, and a lease would look valid after it has expired.

use nix::time::{ClockId, clock_gettime};
use std::ops::Add;
use std::time::Duration;

#[cfg(target_os = "linux")]
const CLOCK: ClockId = ClockId::CLOCK_BOOTTIME;
#[cfg(not(target_os = "linux"))]
const CLOCK: ClockId = ClockId::CLOCK_MONOTONIC;
/// Timers stop during a suspension too, so a wait looks at this clock at least this often.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// A time since the machine was started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Moment(pub(super) Duration);

impl Moment {
    pub(super) fn now() -> Moment {
        Moment(clock_gettime(CLOCK).expect("the system has this clock").into())
    }

    /// The time until then.
    pub(super) fn left(self) -> Duration {
        self.0.saturating_sub(Moment::now().0)
    }

    /// Completes when it has come.
    pub(super) async fn reached(self) {
        while !self.left().is_zero() {
            tokio::time::sleep(self.left().min(LOOK_INTERVAL)).await;
        }
    }
}

impl Add<Duration> for Moment {
    type Output = Moment;

    fn add(self, span: Duration) -> Moment {
        Moment(self.0.saturating_add(span))
    }
}
