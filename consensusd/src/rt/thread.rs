//! The threads of consensusd (ADR 63). Each has a single-threaded runtime, so a task never changes its thread.

use futures::future::BoxFuture;
use mareedb_ipc::world::is_simulated;
use std::cell::Cell;
use std::io;
use std::mem::ManuallyDrop;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// The number of tasks that run before a thread's loop gets a turn. It suffices for each group to take several steps, so
/// that the frames of a wave leave together.
pub const EVENT_INTERVAL: u32 = 256;
/// As much as the first thread usually has, because both run the same tasks.
const STACK_BYTES: usize = 8 << 20;

thread_local! {
    static NUMBER: Cell<u16> = const { Cell::new(0) };
}

/// Returns the number of the calling thread, which is that of its storage shard. The main loop runs on thread 0.
pub fn thread_number() -> u16 {
    #[cfg(feature = "simulation")]
    if let Some(world) = mareedb_ipc::world::current() {
        return world.thread();
    }
    NUMBER.get()
}

/// A handle for running tasks on one thread.
#[derive(Clone)]
pub struct Thread {
    number: u16,
    /// This is `None` in a simulation.
    runtime: Option<Handle>,
}

impl Thread {
    /// Returns the calling thread.
    pub fn current() -> Thread {
        Thread { number: thread_number(), runtime: Handle::try_current().ok() }
    }

    /// Starts a thread that runs until the process exits. In a simulation, this is a logical thread.
    ///
    /// # Errors
    /// Returns an error if the process may not have another thread, or has no memory or file descriptors for it.
    pub fn start(number: u16) -> io::Result<Thread> {
        if is_simulated() {
            return Ok(Thread { number, runtime: None });
        }
        // If the thread cannot start, dropping its runtime within the caller's would panic.
        let runtime =
            ManuallyDrop::new(Builder::new_current_thread().enable_all().event_interval(EVENT_INTERVAL).build()?);
        let handle = runtime.handle().clone();
        std::thread::Builder::new().name(format!("groups-{number}")).stack_size(STACK_BYTES).spawn(move || {
            NUMBER.set(number);
            runtime.block_on(std::future::pending::<()>());
        })?;
        Ok(Thread { number, runtime: Some(handle) })
    }

    /// Returns the number of this thread, which is that of its storage shard.
    pub fn number(&self) -> u16 {
        self.number
    }

    /// Returns whether this is the calling thread.
    pub fn is_current(&self) -> bool {
        self.number == thread_number()
    }

    /// Runs a task in the background on this thread.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        #[cfg(feature = "simulation")]
        if let Some(world) = mareedb_ipc::world::current() {
            return world.spawn_on(self.number, Box::pin(task));
        }
        match &self.runtime {
            Some(runtime) => drop(runtime.spawn(task)),
            None => super::spawn(task),
        }
    }

    /// Runs a task on this thread and returns its result. If the caller is cancelled, a task on another thread is not.
    pub fn run<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> BoxFuture<'static, T> {
        if self.is_current() {
            return Box::pin(task);
        }
        let (sender, result) = oneshot::channel();
        self.spawn(async move { drop(sender.send(task.await)) });
        Box::pin(async {
            match result.await {
                Ok(result) => result,
                // The process is exiting.
                Err(_) => std::future::pending().await,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_task_and_the_tasks_that_it_spawns_run_on_the_chosen_thread() {
        let (first, other) = (Thread::current(), Thread::start(3).unwrap());
        let (sender, spawned) = oneshot::channel();
        let seen = other.run(async move {
            crate::rt::spawn(async move { sender.send(thread_number()).unwrap() });
            (std::thread::current().name().map(str::to_owned), first.run(async { thread_number() }).await)
        });
        assert_eq!(seen.await, (Some("groups-3".to_owned()), 0));
        assert_eq!((spawned.await, other.is_current()), (Ok(3), false));
    }
}
