//! A group's storage session, which ties its requests to storaged to a single run of the group.
//!
//! A failed group is restarted individually within the same process. Raft's shutdown waits for its core but not for its
//! state machine task. Without sessions, a pending request from that task would be resent to the next storaged, and
//! could install an old snapshot underneath the group's next run, which started from a state without it. Requests
//! already in the ring are safe: they precede the `Hello` whose response starts the next run, and storaged completes
//! them first.

use super::holds::AppliedHolds;
use super::log_link::LogLink;
use super::unchanged::UnchangedRecords;
use mareedb_ipc::wire::LogPosition;
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Sends the storage requests of one run of a group. Clones share the same session.
#[derive(Clone)]
pub struct StorageSession {
    link: Arc<LogLink>,
    closed: Arc<AtomicBool>,
    applying: Arc<Mutex<Option<LogPosition>>>,
    holds: AppliedHolds,
    unchanged: UnchangedRecords,
}

impl StorageSession {
    /// Creates the session for a new run.
    pub fn new(link: Arc<LogLink>) -> StorageSession {
        StorageSession {
            link,
            closed: Arc::default(),
            applying: Arc::default(),
            holds: AppliedHolds::default(),
            unchanged: UnchangedRecords::default(),
        }
    }

    /// Like [`LogLink::request`], but fails once the session is closed.
    pub async fn request(&self, body: StorageRequest) -> StorageResponse {
        if let StorageRequest::Apply { upto, .. } = &body
            && !self.closed.load(Ordering::Relaxed)
        {
            *self.applying.lock() = Some(*upto);
        }
        let response = self.link.request_until(Some(self.closed.clone()), body).await;
        if let StorageResponse::Applied { holds, .. } = &response {
            self.holds.set(*holds);
        }
        response
    }

    /// Returns the holds as of the last entry that was applied through this session.
    pub fn holds(&self) -> &AppliedHolds {
        &self.holds
    }

    /// Returns the latest entries of this run that have left the records unchanged. Only the meta group tracks them.
    pub fn unchanged(&self) -> &UnchangedRecords {
        &self.unchanged
    }

    /// Returns the last entry that storaged was requested to apply. Raft learns of the completion only later.
    pub fn applying(&self) -> Option<LogPosition> {
        *self.applying.lock()
    }

    /// Closes the session. Pending requests fail and are never resent.
    pub fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);
        self.link.drop_closed_requests();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::testing::NodeInProcess;
    use mareedb_ipc::wire::stable::log::SnapshotMeta;
    use mareedb_ipc::wire::storage::{FromStorage, ToStorage};
    use mareedb_ipc::wire::{FIRST_DATA_GROUP, RandomId};
    use mareedb_ipc::{Channel, Receiver, Role};

    fn drain(receiver: &mut Receiver) -> Vec<ToStorage> {
        let mut messages = Vec::new();
        while let Some((message, end)) = receiver.try_recv::<ToStorage>().unwrap() {
            receiver.release(end);
            messages.push(message);
        }
        messages
    }

    fn finish() -> StorageRequest {
        StorageRequest::FinishInstall {
            group: FIRST_DATA_GROUP,
            install: RandomId(7),
            meta: SnapshotMeta { last_applied: None, membership: None },
        }
    }

    /// RAFT-2: an old snapshot must not be installed after its group has restarted.
    #[tokio::test]
    #[expect(clippy::disallowed_methods, reason = "the test needs the tasks' join handles")]
    async fn requests_of_a_closed_session_are_not_sent_to_the_next_storaged() {
        let node = NodeInProcess::small("{}");
        let mut consensus = node.attach(Role::Consensus);
        let sender = consensus.sender(Role::Storage, Channel::Log(0));
        let mut storage = node.attach(Role::Storage);
        let mut receiver = storage.receiver(Role::Consensus, Channel::Log(0));
        let link = LogLink::new(sender, Arc::default());
        let (old, new) = (StorageSession::new(link.clone()), StorageSession::new(link.clone()));
        let mut responses = Vec::new();
        for storage_session in [&old, &new] {
            let storage_session = storage_session.clone();
            responses.push(tokio::spawn(async move { storage_session.request(finish()).await }));
        }
        tokio::task::yield_now().await;
        assert_eq!(drain(&mut receiver).len(), 2);
        old.close();
        link.receive(FromStorage::Up { attachment: 9 });
        assert_eq!(drain(&mut receiver).len(), 1, "only the new session's request is resent");
        let failed = StorageResponse::Failed { message: "the request was dropped".into() };
        assert_eq!(responses.remove(0).await.unwrap(), failed);
        let rejected = old.request(finish()).await;
        assert!(matches!(rejected, StorageResponse::Failed { .. }));
        assert_eq!(drain(&mut receiver), Vec::new());
    }

    #[tokio::test]
    async fn a_queued_request_is_sent_by_the_next_turn_of_the_main_loop() {
        let node = NodeInProcess::small("{}");
        let mut consensus = node.attach(Role::Consensus);
        let sender = consensus.sender(Role::Storage, Channel::Log(0));
        let mut storage = node.attach(Role::Storage);
        let mut receiver = storage.receiver(Role::Consensus, Channel::Log(0));
        let link = LogLink::new(sender, Arc::default());
        let snapshot = RandomId(3);
        link.request_later(StorageRequest::CloseSnapshot { snapshot });
        assert_eq!(drain(&mut receiver), Vec::new());
        link.progress().unwrap();
        let sent = drain(&mut receiver);
        assert!(
            matches!(sent[..], [ToStorage::Request { body: StorageRequest::CloseSnapshot { .. }, .. }]),
            "{sent:?}"
        );
    }
}
