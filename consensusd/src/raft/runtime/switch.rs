//! A runtime that delegates to the simulation on threads that have entered one, and to Tokio otherwise.

use crate::rt::{Elapsed, Sleep, sleep, sleep_until};
use futures::channel::oneshot;
use mareedb_ipc::world;
use openraft::{AsyncRuntime, OptionalSend};
use openraft_rt_tokio::TokioRuntime;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use std::fmt;
use std::future::Future;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

/// An instant on the monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RuntimeInstant(Instant);

impl openraft::Instant for RuntimeInstant {
    fn now() -> Self {
        // Tokio's `Instant` follows the Tokio clock, which tests may pause.
        RuntimeInstant(world::clock().unwrap_or_else(|| tokio::time::Instant::now().into_std()))
    }
    fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration).map(RuntimeInstant)
    }
    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        self.0.checked_sub(duration).map(RuntimeInstant)
    }
}
impl Add<Duration> for RuntimeInstant {
    type Output = Self;
    fn add(self, duration: Duration) -> Self {
        RuntimeInstant(self.0 + duration)
    }
}
impl AddAssign<Duration> for RuntimeInstant {
    fn add_assign(&mut self, duration: Duration) {
        self.0 += duration;
    }
}
impl Sub<Duration> for RuntimeInstant {
    type Output = Self;
    fn sub(self, duration: Duration) -> Self {
        RuntimeInstant(self.0 - duration)
    }
}
impl Sub for RuntimeInstant {
    type Output = Duration;
    fn sub(self, earlier: Self) -> Duration {
        self.0 - earlier.0
    }
}
impl SubAssign<Duration> for RuntimeInstant {
    fn sub_assign(&mut self, duration: Duration) {
        self.0 -= duration;
    }
}

/// A handle for awaiting a task's result.
pub enum Handle<T> {
    /// A simulated task.
    World(oneshot::Receiver<T>),
    /// A Tokio task.
    Tokio(tokio::task::JoinHandle<T>),
}

/// The error returned when a task panicked or was dropped.
#[derive(Debug, thiserror::Error)]
#[error("the task {}", if *panicked { "panicked" } else { "was dropped" })]
pub struct TaskError {
    panicked: bool,
}

impl<T> Future for Handle<T> {
    type Output = Result<T, TaskError>;
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut *self {
            // The task cannot have panicked, because a panic aborts the simulation.
            Handle::World(result) => Pin::new(result).poll(context).map_err(|_| TaskError { panicked: false }),
            Handle::Tokio(task) => {
                Pin::new(task).poll(context).map_err(|error| TaskError { panicked: error.is_panic() })
            }
        }
    }
}

/// A future with a timeout.
pub struct Timeout<F> {
    future: Pin<Box<F>>,
    sleep: Sleep,
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(output) = self.future.as_mut().poll(context) {
            return Poll::Ready(Ok(output));
        }
        Pin::new(&mut self.sleep).poll(context).map(|()| Err(Elapsed))
    }
}

/// The runtime that openraft uses. Channels and locks always come from Tokio, because they do not need a runtime.
pub struct Runtime(TokioRuntime);

impl fmt::Debug for Runtime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl AsyncRuntime for Runtime {
    type JoinError = TaskError;
    type JoinHandle<T: OptionalSend + 'static> = Handle<T>;
    type Sleep = Sleep;
    type Instant = RuntimeInstant;
    type TimeoutError = Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    type ThreadLocalRng = SmallRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Handle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let Some(world) = world::current() else {
            return Handle::Tokio(tokio::spawn(future));
        };
        let (sender, receiver) = oneshot::channel();
        world.spawn(Box::pin(async move {
            // The handle may have been dropped.
            let _ = sender.send(future.await);
        }));
        Handle::World(receiver)
    }

    fn sleep(duration: Duration) -> Sleep {
        sleep(duration)
    }

    fn sleep_until(deadline: RuntimeInstant) -> Sleep {
        sleep_until(deadline.0)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Timeout<F> {
        Timeout { future: Box::pin(future), sleep: sleep(duration) }
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: RuntimeInstant, future: F) -> Timeout<F> {
        Timeout { future: Box::pin(future), sleep: sleep_until(deadline.0) }
    }

    fn is_panic(error: &TaskError) -> bool {
        error.panicked
    }

    fn thread_rng() -> SmallRng {
        let mut seed = [0; 8];
        world::fill_random(&mut seed);
        SmallRng::seed_from_u64(u64::from_le_bytes(seed))
    }

    fn new(threads: usize) -> Self {
        Runtime(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}
