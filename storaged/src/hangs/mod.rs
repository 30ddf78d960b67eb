//! Detects a read or an apply that is deadlocked or spins (SUP-4).
//!
//! Such a job may take any time, because it can be large or wait for a stalled disk. Its thread therefore reports
//! [`progress`], and the [`Watchdog`] asks the kernel what a thread without progress is doing.

#[cfg(feature = "faults")]
mod injected;
mod watchdog;

#[cfg(feature = "faults")]
pub(crate) use injected::wait_while_stuck;
pub(crate) use watchdog::Watchdog;

use nix::unistd::{Pid, gettid};
use parking_lot::Mutex;
use std::cell::OnceCell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// What a thread publishes about itself.
struct Activity {
    id: Pid,
    name: String,
    /// Incremented when a job starts and when it ends. It stays 0 in a thread that runs no jobs.
    jobs: AtomicU64,
    steps: AtomicU64,
}

static THREADS: Mutex<Vec<Weak<Activity>>> = Mutex::new(Vec::new());

thread_local! {
    static OWN: OnceCell<Arc<Activity>> = const { OnceCell::new() };
}

fn new_activity() -> Arc<Activity> {
    let name = std::thread::current().name().unwrap_or_default().to_owned();
    let activity = Arc::new(Activity { id: gettid(), name, jobs: AtomicU64::new(0), steps: AtomicU64::new(0) });
    let mut threads = THREADS.lock();
    threads.retain(|thread| thread.strong_count() > 0);
    threads.push(Arc::downgrade(&activity));
    activity
}

/// Only its own thread writes a counter, so this needs no atomic addition.
fn increment(counter: &AtomicU64) {
    counter.store(counter.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
}

/// Declares that this thread may hold a lock of the store or the log while it works or waits for the disk. A job that
/// waits for that lock would otherwise count as deadlocked.
pub(crate) fn register_thread() {
    OWN.with(|own| {
        own.get_or_init(new_activity);
    });
}

/// Runs a job that is watched. The thread must hold no lock for long between its jobs.
pub(crate) fn watched<T>(job: impl FnOnce() -> T) -> T {
    OWN.with(|own| {
        let own = own.get_or_init(new_activity);
        increment(&own.jobs);
        #[cfg(feature = "faults")]
        injected::hang_if_requested(&own.name);
        let result = job();
        increment(&own.jobs);
        result
    })
}

/// Records that this thread has read or written an entry, or a block of a file.
#[inline]
pub(crate) fn progress() {
    // This fails only while the thread exits.
    let _ = OWN.try_with(|own| {
        if let Some(own) = own.get() {
            increment(&own.steps);
        }
    });
}

/// Returns how often `work` reports progress.
#[cfg(test)]
pub(crate) fn steps_of(work: impl FnOnce()) -> u64 {
    let steps = || OWN.with(|own| own.get_or_init(new_activity).steps.load(Ordering::Relaxed));
    let before = steps();
    work();
    steps() - before
}
