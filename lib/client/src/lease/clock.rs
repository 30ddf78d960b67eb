//! A monotonic clock that keeps running while the machine is suspended. `Instant` stops during suspension, which would
//! make an expired lease appear valid.

use nix::time::{ClockId, clock_gettime};
use std::ops::Add;
use std::time::Duration;

#[cfg(target_os = "linux")]
const CLOCK: ClockId = ClockId::CLOCK_BOOTTIME;
#[cfg(not(target_os = "linux"))]
const CLOCK: ClockId = ClockId::CLOCK_MONOTONIC;
/// Maximum interval between clock checks while waiting. Polling is needed because timers also stop during suspension.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// A point in time, measured from system boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Moment(pub(super) Duration);

impl Moment {
    pub(super) fn now() -> Moment {
        Moment(clock_gettime(CLOCK).expect("the system should support the monotonic clock").into())
    }

    /// Returns the time remaining until this instant.
    pub(super) fn left(self) -> Duration {
        self.0.saturating_sub(Moment::now().0)
    }

    /// Waits until this instant.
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
