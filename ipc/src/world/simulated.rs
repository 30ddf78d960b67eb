//! Switches between the machine's clocks and those of the simulated world that this thread has entered.

use super::{Failpoint, machine};
use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// Time, randomness and tasks of a simulation, in one thread. The process that runs now is the one whose code calls.
pub trait World {
    /// Monotone time of the process that runs now.
    fn now(&self) -> Instant;
    /// Wall clock of the process that runs now, in milliseconds since 1970.
    fn wall_ms(&self) -> u64;
    /// Microseconds since the machine of the process that runs now was started.
    fn up_us(&self) -> u64;
    /// Fills bytes with random ones that follow from the seed.
    fn draw(&self, bytes: &mut [u8]);
    /// Runs a task until it ends, or the process that runs now does.
    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>);
    /// Wakes a task at a time of the process that runs now. Returns the timer's id for [`World::cancel`].
    fn wake_at(&self, at: Instant, waker: &Waker) -> (u64, u64);
    /// Cancels a timer that has not fired.
    fn cancel(&self, timer: (u64, u64));
    /// Rings a doorbell of the node whose process runs now.
    fn ring(&self, waiter: crate::Waiter);
}

thread_local! {
    static WORLD: RefCell<Option<Rc<dyn World>>> = const { RefCell::new(None) };
    static PLANTED: Cell<Option<Failpoint>> = const { Cell::new(None) };
}

/// Keeps this thread in a world until it is dropped.
#[must_use = "dropping it leaves the world"]
pub struct WorldGuard(());

impl Drop for WorldGuard {
    fn drop(&mut self) {
        WORLD.set(None);
    }
}

/// Puts this thread into a world.
///
/// # Panics
/// This thread is in a world already.
pub fn enter(world: Rc<dyn World>) -> WorldGuard {
    let before = WORLD.replace(Some(world));
    assert!(before.is_none(), "one world at a time");
    WorldGuard(())
}

/// The world that this thread is in; `None`: the machine's clocks are used.
pub fn current() -> Option<Rc<dyn World>> {
    WORLD.with_borrow(Clone::clone)
}

/// Whether this thread is in a world.
pub fn is_simulated() -> bool {
    WORLD.with_borrow(Option::is_some)
}

/// Monotone time, of the world if this thread is in one.
pub fn now() -> Instant {
    clock().unwrap_or_else(machine::now)
}

/// Monotone time of the world; `None`: this thread is in none.
pub fn clock() -> Option<Instant> {
    WORLD.with_borrow(|world| world.as_ref().map(|world| world.now()))
}

/// Milliseconds since 1970 by the wall clock; it may jump.
pub fn wall_ms() -> u64 {
    current().map_or_else(machine::wall_ms, |world| world.wall_ms())
}

/// Microseconds since the machine was started.
pub fn up_us() -> u64 {
    current().map_or_else(machine::up_us, |world| world.up_us())
}

/// Fills bytes from the kernel's random source, or by the world's seed.
pub fn draw(bytes: &mut [u8]) {
    match current() {
        Some(world) => world.draw(bytes),
        None => machine::draw(bytes),
    }
}

/// Turns one failpoint on for this thread, or none.
pub fn plant(fault: Option<Failpoint>) {
    PLANTED.set(fault);
}

/// Whether a failpoint is on in this thread.
pub fn failpoint(fault: Failpoint) -> bool {
    PLANTED.get() == Some(fault)
}

/// A future that ends at a time of the world that this thread is in.
pub struct Timer {
    at: Instant,
    /// The id that cancels it, and the task that waits.
    set: Option<((u64, u64), Waker)>,
}

impl Timer {
    /// A timer that ends at `at`.
    pub fn at(at: Instant) -> Timer {
        Timer { at, set: None }
    }

    /// A timer that ends after `duration`.
    pub fn after(duration: Duration) -> Timer {
        // A duration beyond the clock's range is as good as for ever.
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
        // A task outside of its world is about to be dropped.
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
