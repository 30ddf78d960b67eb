//! Dispatches to the simulated world that the current thread has entered, or else to the system.

use super::machine;
use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// The time, randomness and tasks of a single-threaded simulation. Methods act on the simulated process that calls
/// them.
pub trait World {
    /// Returns the monotonic time of the current process.
    fn now(&self) -> Instant;
    /// Returns the wall clock time of the current process, in Unix milliseconds.
    fn wall_ms(&self) -> u64;
    /// Returns the microseconds since the current process's machine booted.
    fn uptime_us(&self) -> u64;
    /// Fills `bytes` with pseudorandom data derived from the seed.
    fn fill_random(&self, bytes: &mut [u8]);
    /// Returns the number of the current logical thread within its process.
    fn thread(&self) -> u16;
    /// Spawns a task on a logical thread. It runs until it completes or the current process exits.
    fn spawn_on(&self, thread: u16, task: Pin<Box<dyn Future<Output = ()> + Send>>);
    /// Spawns a task on the current logical thread.
    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.spawn_on(self.thread(), task);
    }
    /// Wakes a task when the current process's clock reaches `at`. Returns a timer id for [`World::cancel`].
    fn wake_at(&self, at: Instant, waker: &Waker) -> (u64, u64);
    /// Cancels a timer that has not fired.
    fn cancel(&self, timer: (u64, u64));
    /// Returns whether the current process stands for a release that uses format level 0.
    fn is_old_release(&self) -> bool;
    /// Rings a doorbell on the current process's node.
    fn ring(&self, waiter: crate::Waiter);
}

thread_local! {
    static WORLD: RefCell<Option<Rc<dyn World>>> = const { RefCell::new(None) };
}

/// A guard that makes the thread leave its simulated world when dropped.
#[must_use = "dropping the guard leaves the simulated world"]
pub struct WorldGuard(());

impl Drop for WorldGuard {
    fn drop(&mut self) {
        WORLD.set(None);
    }
}

/// Enters a simulated world on this thread.
///
/// # Panics
/// Panics if this thread is already in one.
pub fn enter(world: Rc<dyn World>) -> WorldGuard {
    let before = WORLD.replace(Some(world));
    assert!(before.is_none(), "this thread is already in a simulated world");
    WorldGuard(())
}

/// Returns this thread's simulated world, or `None` if the thread uses the system clocks.
pub fn current() -> Option<Rc<dyn World>> {
    WORLD.with_borrow(Clone::clone)
}

/// Returns whether this thread is in a simulated world.
pub fn is_simulated() -> bool {
    WORLD.with_borrow(Option::is_some)
}

/// Returns the monotonic time, which is simulated if this thread is in a world.
pub fn now() -> Instant {
    clock().unwrap_or_else(machine::now)
}

/// Returns the simulated monotonic time, or `None` outside a world.
pub fn clock() -> Option<Instant> {
    WORLD.with_borrow(|world| world.as_ref().map(|world| world.now()))
}

/// Returns the wall clock time in Unix milliseconds. This clock can jump.
pub fn wall_ms() -> u64 {
    current().map_or_else(machine::wall_ms, |world| world.wall_ms())
}

/// Returns the lowest format level at which this node serves. It is 0 on a node that stands for an old release.
pub fn min_level() -> u32 {
    if current().is_some_and(|world| world.is_old_release()) { 0 } else { machine::min_level() }
}

/// Returns the microseconds since boot.
pub fn uptime_us() -> u64 {
    current().map_or_else(machine::uptime_us, |world| world.uptime_us())
}

/// Fills `bytes` from the world's seeded generator, or from the kernel's random source outside a world.
pub fn fill_random(bytes: &mut [u8]) {
    match current() {
        Some(world) => world.fill_random(bytes),
        None => machine::fill_random(bytes),
    }
}

/// A future that completes at a given simulated time.
pub struct Timer {
    at: Instant,
    /// The id of the registered timer and the waker of the waiting task.
    set: Option<((u64, u64), Waker)>,
}

impl Timer {
    /// Creates a timer that fires at `at`.
    pub fn at(at: Instant) -> Timer {
        Timer { at, set: None }
    }

    /// Creates a timer that fires after `duration`.
    pub fn after(duration: Duration) -> Timer {
        // Treat a duration that overflows the clock as effectively infinite.
        let now = now();
        let at = now.checked_add(duration);
        Timer::at(at.unwrap_or(now + Duration::from_secs(1 << 30)))
    }

    fn unset(&mut self) {
        if let (Some((timer, _)), Some(world)) = (self.set.take(), current()) {
            world.cancel(timer);
        }
    }
}

impl Future for Timer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        // A task that is polled outside its world is about to be dropped.
        let Some(world) = current() else {
            return Poll::Pending;
        };
        if world.now() >= self.at {
            self.unset();
            return Poll::Ready(());
        }
        let is_same_task = |waker: &Waker| waker.will_wake(context.waker());
        if !self.set.as_ref().is_some_and(|(_, waker)| is_same_task(waker)) {
            self.unset();
            let timer = world.wake_at(self.at, context.waker());
            self.set = Some((timer, context.waker().clone()));
        }
        Poll::Pending
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.unset();
    }
}
