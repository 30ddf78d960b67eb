//! A gateway whose storaged is a list of changes that the test controls.

use crate::daemons::tests::gateway;
use crate::router::Router;
use crate::service::Services;
use bytes::Bytes;
use mareedb_config::Config;
use mareedb_ipc::once::Sessions;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::read::{Read, ReadCall, ReadReply, SentReadCall};
use mareedb_ipc::wire::stable::command::LEVEL;
use mareedb_ipc::wire::stable::forwarded::ReadError;
use mareedb_ipc::wire::stable::local_query::{
    Change, ChangeKind, ChangesPage, ChangesQuery, LocalQueryError, LocalQueryKind, LocalQueryResponse, Position,
    ReplicaStatus,
};
use mareedb_ipc::wire::{ETCD_GROUP, Revision};
use mareedb_ipc::{Channel, Role};
use parking_lot::Mutex;
use std::sync::Arc;

/// Maximum number of changes in a page.
const PAGE_CHANGES: usize = 4;

#[derive(Default)]
pub(super) struct Replica {
    pub(super) log: Vec<Change>,
    pub(super) newest: Revision,
    pub(super) oldest: Revision,
    pub(super) rebuild: Option<u64>,
    /// Whether queries for changes are left unanswered.
    pub(super) is_slow: bool,
}

impl Replica {
    /// Deletes these keys in one revision, in the given order.
    pub(super) fn delete(&mut self, keys: &[&'static str]) {
        self.newest = self.newest.next();
        self.log.extend(keys.iter().map(|key| Change {
            revision: self.newest,
            key: Bytes::from(*key),
            kind: ChangeKind { is_deletion: true, is_expiry: false },
            by: String::new(),
            item: None,
            previous: None,
        }));
    }

    fn page(&self, ChangesQuery { after, until, filter, .. }: &ChangesQuery) -> ChangesPage {
        let start = match &after.key {
            Some(key) => self.log.iter().position(|it| it.revision == after.revision && it.key == key).unwrap() + 1,
            None => self.log.partition_point(|it| it.revision <= after.revision),
        };
        let later = self.log[start..].iter().filter(|it| it.revision <= *until);
        let mut matching = later.filter(|it| filter.matches(&it.key, it.kind));
        let mut changes: Vec<Change> = matching.by_ref().take(PAGE_CHANGES).cloned().collect();
        let upto = match matching.next().map(|next| next.revision) {
            None => Position::after(self.newest.min(*until).max(after.revision)),
            Some(revision) if revision == changes[0].revision => {
                Position { revision, key: changes.last().map(|last| last.key.clone()) }
            }
            Some(revision) => Position::after(Revision(revision.0 - 1)),
        };
        changes.retain(|change| change.revision <= upto.revision);
        ChangesPage {
            changes,
            upto,
            previous_omitted: false,
            applied_index: 1,
            newest: self.newest,
            rebuild: self.rebuild,
        }
    }

    /// Returns the response to a call, or `None` if the call has to wait.
    fn respond(&self, call: &ReadCall) -> Option<Result<LocalQueryResponse, LocalQueryError>> {
        let Read::LocalQuery(query) = &call.read else { panic!("unexpected call: {call:?}") };
        assert_eq!(query.group, ETCD_GROUP);
        match &query.kind {
            LocalQueryKind::Status => Some(Ok(LocalQueryResponse::Status(ReplicaStatus {
                level: LEVEL,
                revision: self.newest,
                clock_ms: 0,
                due_ms: None,
                leases: 0,
                is_restoring: false,
                oldest: self.oldest,
                retained: Vec::new(),
            }))),
            LocalQueryKind::Changes(_) if self.is_slow => None,
            LocalQueryKind::Changes(query) if query.after.last_complete_revision() < self.oldest => {
                Some(Err(ReadError::Compacted { oldest: self.oldest }.into()))
            }
            LocalQueryKind::Changes(query) if call.awaits_revision && query.after == Position::after(self.newest) => {
                None
            }
            LocalQueryKind::Changes(query) => Some(Ok(LocalQueryResponse::Changes(self.page(query)))),
            other => panic!("unexpected query: {other:?}"),
        }
    }
}

/// Starts a gateway that knows no leader, and a task that serves its reads from a replica at revision 1.
pub(super) fn start(config: Config) -> (Arc<Services>, Arc<Mutex<Replica>>) {
    let node = NodeInProcess::small("{}");
    let mut pump = gateway(&node);
    let router = Router::new(pump.calls.clone(), pump.peers.clone(), Sessions::new(), config);
    let replica = Arc::new(Mutex::new(Replica { newest: Revision(1), ..Replica::default() }));
    let started = (Services::new(&router), replica.clone());
    tokio::spawn(async move {
        let mut storage = node.attach(Role::Storage);
        let mut replies = storage.sender(Role::Gateway, Channel::Read(0));
        let mut calls = storage.receiver(Role::Gateway, Channel::Read(0));
        let mut waiting = Vec::new();
        loop {
            pump.turn().unwrap();
            while let Some((SentReadCall { call, .. }, end)) = calls.try_recv().unwrap() {
                calls.release(end);
                waiting.push(call);
            }
            waiting.retain(|call| {
                let Some(result) = replica.lock().respond(call) else { return true };
                replies.try_send(&ReadReply::LocalQuery { call: call.call, result }).unwrap().is_none()
            });
            replies.publish();
            tokio::task::yield_now().await;
        }
    });
    started
}
