//! Background tasks for an event loop that must not block. Each task delivers its result as an event.

use crate::rt;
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
        let (sender, wake) = (self.sender.clone(), self.wake.clone());
        rt::spawn(async move {
            let _ = sender.send(task.await.into());
            wake.notify_one();
        });
    }
}
