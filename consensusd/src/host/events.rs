//! Tasks of the main loop, and the events by which they report back.

use super::tamperlock::ChainEvent;
use crate::gateway_replies::Call;
use crate::members::Rows;
use crate::replica::Replica;
use crate::rt;
use mareedb_ipc::wire::GroupId;
use std::future::Future;
use std::sync::Arc;
use tokio::sync::{Notify, mpsc};

/// The result of a task.
pub(super) enum Event {
    RecordSaved(String),
    ReplicaStarted(Replica),
    /// A group that failed has shut down.
    ReplicaEnded(GroupId),
    /// The rows of the meta group, when it had applied so much.
    RowsRead {
        rows: Result<Option<Rows>, String>,
        applied: u64,
    },
    /// Rows are written, or could not be: then without the call of who has asked for it.
    RowsWritten(Option<Call>),
    /// The members of a group have changed, or could not be.
    MembersChanged {
        group: GroupId,
        has_changed: bool,
    },
    /// A group's level was logged, or not.
    LevelRaised {
        group: GroupId,
        is_raised: bool,
    },
    /// Something of a group's chain.
    Chain(GroupId, ChainEvent),
    /// The process has to end, so that the next run recovers.
    StartFailed(String),
}

pub(super) struct Events {
    wake: Arc<Notify>,
    sender: mpsc::UnboundedSender<Event>,
    receiver: mpsc::UnboundedReceiver<Event>,
}

impl Events {
    pub(super) fn new(wake: Arc<Notify>) -> Events {
        let (sender, receiver) = mpsc::unbounded_channel();
        Events {
            wake,
            sender,
            receiver,
        }
    }

    /// Runs a task whose result comes back as an event.
    pub(super) fn spawn(&self, task: impl Future<Output = Event> + Send + 'static) {
        let (sender, wake) = (self.sender.clone(), self.wake.clone());
        rt::spawn(async move {
            let _ = sender.send(task.await);
            wake.notify_one();
        });
    }

    pub(super) fn next(&mut self) -> Option<Event> {
        self.receiver.try_recv().ok()
    }
}
