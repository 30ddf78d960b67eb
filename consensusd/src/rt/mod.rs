//! Tasks and timers: tokio's, or with the feature `simulation` those of the simulation whose world the thread has entered (ADR 18).
//!
//! All code of this crate takes them from here, so that it can be simulated; `clippy.toml` checks that.

#[cfg(feature = "simulation")]
#[expect(clippy::disallowed_methods, reason = "outside of a simulation they are tokio's")]
mod switch;
#[cfg(feature = "simulation")]
pub use switch::{Elapsed, Sleep, sleep, sleep_until, spawn, timeout};

#[cfg(not(feature = "simulation"))]
pub use tokio_only::{sleep, sleep_until, spawn, timeout};

pub use mareedb_ipc::world::now;

#[cfg(not(feature = "simulation"))]
#[expect(clippy::disallowed_methods, reason = "without the simulation they are tokio's")]
mod tokio_only {
    use std::future::Future;
    use std::time::{Duration, Instant};
    pub use tokio::time::timeout;

    /// Runs a task in the background.
    pub fn spawn(task: impl Future<Output = ()> + Send + 'static) {
        drop(tokio::spawn(task));
    }

    /// Waits for this time.
    pub fn sleep(duration: Duration) -> tokio::time::Sleep {
        tokio::time::sleep(duration)
    }

    /// Waits until this time.
    pub fn sleep_until(at: Instant) -> tokio::time::Sleep {
        tokio::time::sleep_until(at.into())
    }
}
