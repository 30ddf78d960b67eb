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
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A point in time, measured from system boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BootInstant(pub(super) Duration);

impl BootInstant {
    pub(super) fn now() -> BootInstant {
        BootInstant(clock_gettime(CLOCK).expect("the system should support the monotonic clock").into())
    }

    /// Returns the time remaining until this instant.
    pub(super) fn remaining(self) -> Duration {
        self.0.saturating_sub(BootInstant::now().0)
    }

    /// Waits until this instant.
    pub(super) async fn reached(self) {
        while !self.remaining().is_zero() {
            tokio::time::sleep(self.remaining().min(POLL_INTERVAL)).await;
        }
    }
}

impl Add<Duration> for BootInstant {
    type Output = BootInstant;

    fn add(self, span: Duration) -> BootInstant {
        BootInstant(self.0.saturating_add(span))
    }
}
