//! Threads, tasks and timers. They come from Tokio or, with the `simulation` feature, from the simulation that the current
//! thread has entered (ADR 18).
//!
//! All code in this crate must use this module so that it can be simulated. `clippy.toml` enforces this.

#[cfg(feature = "simulation")]
#[expect(clippy::disallowed_methods, reason = "falls back to Tokio outside a simulation")]
mod switch;
#[cfg(feature = "simulation")]
pub use switch::{Elapsed, Sleep, sleep, sleep_until, spawn, timeout};

#[cfg(not(feature = "simulation"))]
pub use tokio_only::{sleep, sleep_until, spawn, timeout};

mod thread;
pub use thread::{EVENT_INTERVAL, Thread, thread_number};

pub use mareedb_ipc::world::now;

#[cfg(not(feature = "simulation"))]
#[expect(clippy::disallowed_methods, reason = "wraps Tokio when the simulation is disabled")]
mod tokio_only {
    use std::future::Future;
    use std::time::{Duration, Instant};
    pub use tokio::time::timeout;

    /// Runs a task in the background.
    pub fn spawn(task: impl Future<Output = ()> + Send + 'static) {
        drop(tokio::spawn(task));
    }

    /// Waits until `duration` has elapsed.
    pub fn sleep(duration: Duration) -> tokio::time::Sleep {
        tokio::time::sleep(duration)
    }

    /// Waits until the given instant.
    pub fn sleep_until(at: Instant) -> tokio::time::Sleep {
        tokio::time::sleep_until(at.into())
    }
}
