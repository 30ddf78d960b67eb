//! Background tasks for an event loop that must not block. Each task delivers its result as an event.

use crate::rt::Thread;
use std::sync::Arc;
use tokio::sync::{Notify, mpsc};

/// Spawns tasks and queues their completion events.
pub(crate) struct Tasks<E> {
    spawner: Spawner<E>,
    receiver: mpsc::UnboundedReceiver<E>,
}

/// Spawns tasks for a [`Tasks`] queue without borrowing it.
pub(crate) struct Spawner<E> {
    wake: Arc<Notify>,
    sender: mpsc::UnboundedSender<E>,
}

impl<E: Send + 'static> Tasks<E> {
    /// Creates an empty queue that notifies `wake` of each event.
    pub(crate) fn new(wake: Arc<Notify>) -> Tasks<E> {
        let (sender, receiver) = mpsc::unbounded_channel();
        Tasks { spawner: Spawner { wake, sender }, receiver }
    }

    /// Spawns a task whose result is delivered as an event.
    pub(crate) fn spawn(&self, task: impl Future<Output = E> + Send + 'static) {
        self.spawner.spawn(task);
    }

    pub(crate) fn spawner(&self) -> Spawner<E> {
        Spawner { wake: self.spawner.wake.clone(), sender: self.spawner.sender.clone() }
    }

    pub(crate) fn next(&mut self) -> Option<E> {
        self.receiver.try_recv().ok()
    }
}

impl<E: Send + 'static> Spawner<E> {
    /// Spawns a task whose result is delivered as an event.
    pub(crate) fn spawn(&self, task: impl Future<Output: Into<E>> + Send + 'static) {
        self.spawn_on(&Thread::current(), task);
    }

    /// Like [`Spawner::spawn`], but runs the task on the given thread.
    pub(crate) fn spawn_on(&self, thread: &Thread, task: impl Future<Output: Into<E>> + Send + 'static) {
        let spawner = Spawner { wake: self.wake.clone(), sender: self.sender.clone() };
        thread.spawn(async move {
            let event = task.await.into();
            spawner.send(event);
        });
    }

    /// Delivers an event.
    pub(crate) fn send(&self, event: E) {
        let _ = self.sender.send(event);
        self.wake.notify_one();
    }
}
