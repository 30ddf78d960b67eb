//! Background tasks for an event loop that must not block. Each task delivers its result as an event.

use crate::rt;
use std::sync::Arc;
use tokio::sync::{Notify, mpsc};

/// Spawns tasks and queues their completion events.
pub(crate) struct Tasks<E> {
    wake: Arc<Notify>,
    sender: mpsc::UnboundedSender<E>,
    receiver: mpsc::UnboundedReceiver<E>,
}

impl<E: Send + 'static> Tasks<E> {
    /// Creates an empty queue that notifies `wake` of each event.
    pub(crate) fn new(wake: Arc<Notify>) -> Tasks<E> {
        let (sender, receiver) = mpsc::unbounded_channel();
        Tasks { wake, sender, receiver }
    }

    /// Spawns a task whose result is delivered as an event.
    pub(crate) fn spawn(&self, task: impl Future<Output = E> + Send + 'static) {
        let (sender, wake) = (self.sender.clone(), self.wake.clone());
        rt::spawn(async move {
            let _ = sender.send(task.await);
            wake.notify_one();
        });
    }

    pub(crate) fn next(&mut self) -> Option<E> {
        self.receiver.try_recv().ok()
    }
}
