//! Tasks and timers that use the simulation on threads that have entered one, and Tokio otherwise.

use futures::future::{Either, select};
use mareedb_ipc::world::{self, Timer};
use std::future::Future;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

/// A future that completes when a timer fires.
pub enum Sleep {
    /// A simulated timer.
    World(Timer),
    /// A Tokio timer.
    Tokio(Pin<Box<tokio::time::Sleep>>),
}

impl Future for Sleep {
    type Output = ();
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        match &mut *self {
            Sleep::World(timer) => Pin::new(timer).poll(context),
            Sleep::Tokio(sleep) => sleep.as_mut().poll(context),
        }
    }
}

/// Runs a task in the background.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    match world::current() {
        Some(world) => world.spawn(Box::pin(task)),
        None => drop(tokio::spawn(task)),
    }
}

/// Waits until `duration` has elapsed.
pub fn sleep(duration: Duration) -> Sleep {
    match world::clock() {
        Some(_) => Sleep::World(Timer::after(duration)),
        None => Sleep::Tokio(Box::pin(tokio::time::sleep(duration))),
    }
}

/// Waits until the given instant.
pub fn sleep_until(at: Instant) -> Sleep {
    match world::clock() {
        Some(_) => Sleep::World(Timer::at(at)),
        None => Sleep::Tokio(Box::pin(tokio::time::sleep_until(at.into()))),
    }
}

/// The error returned when a [`timeout`] expires.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("timed out")]
pub struct Elapsed;

/// Waits up to `duration` for a future to complete.
///
/// # Errors
/// Returns [`Elapsed`] if the timeout expires first.
pub async fn timeout<F: Future>(duration: Duration, future: F) -> Result<F::Output, Elapsed> {
    first(future, sleep(duration)).await
}

async fn first<F: Future>(future: F, sleep: Sleep) -> Result<F::Output, Elapsed> {
    match select(pin!(future), sleep).await {
        Either::Left((output, _)) => Ok(output),
        Either::Right(((), _)) => Err(Elapsed),
    }
}
