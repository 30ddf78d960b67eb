//! One of the two clusters. It sends calls, and returns their outcomes with [labels](super::labels).

use super::labels::{LOCK, Labels};
use crate::partitions::client_at;
use crate::support::{TIMEOUT, TestCluster};
use mareedb_api::v1::{self, op_result};
use mareedb_client::{Client, Connection, Error, ErrorCode, Repeat, Watch, prefix};
use mareedb_testbed::cluster::Node;
use tokio::time::timeout;

#[derive(Clone, Debug)]
pub(super) enum Call {
    Put(v1::PutRequest),
    Get(v1::GetRequest),
    Delete(v1::DeleteRequest),
    DeleteRange(v1::DeleteRangeRequest),
    List(v1::RangeRequest),
    Count(v1::RangeRequest),
    Txn(v1::TxnRequest),
    Grant(v1::GrantRequest),
    Look(v1::LeaseRequest),
    Revoke(v1::LeaseRequest),
    Lock(v1::LockRequest),
    Holders,
}

impl Call {
    /// Returns the idempotency key, which is empty if there is none.
    pub(super) fn idempotency_key(&self) -> &str {
        match self {
            Call::Put(request) => &request.idempotency_key,
            Call::Delete(request) => &request.idempotency_key,
            Call::DeleteRange(request) => &request.idempotency_key,
            Call::Txn(request) => &request.idempotency_key,
            _ => "",
        }
    }
}

/// A response. It has a revision only if the call has written something.
#[derive(Debug, PartialEq)]
pub(super) enum Response {
    Put(u64),
    Deleted(v1::DeleteRangeResponse),
    Items(Vec<v1::Item>),
    Count(u64),
    Txn(v1::TxnResponse),
    Lease(v1::Lease),
    Revoked(u64),
    Locked(v1::LockResponse),
}

pub(super) type Outcome = Result<Response, ErrorCode>;

/// Sends a unary request. Unlike the methods of [`Client`], this adds no idempotency key.
macro_rules! send {
    ($client:expr, $service:ident.$method:ident($request:expr)) => {
        $client
            .connection()
            .call(Repeat::Never, |channel, timeout_ms| {
                let mut request = Clone::clone($request);
                request.timeout_ms = timeout_ms;
                async move { Ok(Connection::$service(channel).$method(request).await?.into_inner()) }
            })
            .await
    };
}

pub(super) struct Side<'a> {
    nodes: &'a [Node],
    /// One client for each node.
    clients: Vec<Client>,
    pub labels: Labels,
    /// The number of calls so far.
    calls: u64,
    /// A watch of all keys, and its changes that have not been compared yet.
    watch: Watch,
    changes: Vec<v1::Change>,
}

impl<'a> Side<'a> {
    pub(super) async fn new(testbed: &'a TestCluster) -> Side<'a> {
        let clients: Vec<Client> = testbed.cluster.nodes.iter().map(client_at).collect();
        let request = v1::WatchRequest { ranges: vec![prefix("")], previous: true, ..Default::default() };
        let watch = clients[0].watch_by(request).await.expect("the watch should open");
        Side { nodes: &testbed.cluster.nodes, clients, labels: Labels::default(), calls: 0, watch, changes: Vec::new() }
    }

    /// Sends a call to the next node. No call may fail because of a split.
    pub(super) async fn send(&mut self, call: &Call) -> Outcome {
        self.calls += 1;
        self.clients.rotate_left(1);
        let response = Box::pin(self.try_send(call)).await;
        response.map_err(|error| match error.code() {
            Some(code) if !error.is_temporary() => code,
            _ => panic!("{call:?}: {error}\n{}", self.nodes.iter().map(Node::log_tail).collect::<String>()),
        })
    }

    async fn try_send(&mut self, call: &Call) -> Result<Response, Error> {
        let (client, labels, label) = (&self.clients[0], &mut self.labels, self.calls);
        let labelled = |labels: &Labels, mut items: Vec<v1::Item>| {
            labels.label_items(&mut items);
            Response::Items(items)
        };
        let deleted = |labels: &mut Labels, deleted: u64, revision: u64| {
            let revision = if deleted == 0 { 0 } else { labels.add(revision, label) };
            Response::Deleted(v1::DeleteRangeResponse { deleted, revision })
        };
        Ok(match call {
            Call::Put(request) => Response::Put(labels.add(send!(client, kv.put(request))?.revision, label)),
            Call::Get(request) => labelled(labels, send!(client, kv.get(request))?.item.into_iter().collect()),
            Call::Delete(request) => {
                let response = send!(client, kv.delete(request))?;
                deleted(labels, response.deleted.into(), response.revision.unwrap_or(0))
            }
            Call::DeleteRange(request) => {
                let response = send!(client, kv.delete_range(request))?;
                deleted(labels, response.deleted, response.revision)
            }
            Call::List(request) => labelled(labels, client.list_by(request.clone()).await?.items),
            Call::Count(request) => Response::Count(send!(client, kv.count(request))?.count),
            Call::Txn(request) => Response::Txn(label_txn(labels, label, send!(client, kv.txn(request))?)),
            Call::Grant(request) => {
                let lease = send!(client, leases.grant(request))?;
                Response::Lease(v1::Lease { lease: labels.add(lease.lease, label), ..lease })
            }
            Call::Look(request) => {
                let mut lease = send!(client, leases.look(request))?;
                lease.keys.iter_mut().for_each(|key| labels.label_key(key));
                Response::Lease(v1::Lease { lease: labels.label(lease.lease), expires_unix_ms: 0, ..lease })
            }
            Call::Revoke(request) => {
                Response::Revoked(labels.add(send!(client, leases.revoke(request))?.revision, label))
            }
            Call::Lock(request) => {
                let held = send!(client, locks.lock(request));
                // No response has the revision at which the contender's key was written.
                if let Some(item) = client.get(format!("{LOCK}/{}", request.lease)).await? {
                    labels.add(item.mod_revision, label);
                }
                let v1::LockResponse { mut key, lease, token } = held?;
                labels.label_key(&mut key);
                Response::Locked(v1::LockResponse { key, lease: labels.label(lease), token: labels.label(token) })
            }
            Call::Holders => {
                let request = v1::HoldersRequest { name: LOCK.into(), timeout_ms: 0 };
                labelled(labels, send!(client, locks.holders(&request))?.items)
            }
        })
    }

    /// Reads the watch up to the revision with a change that satisfies `predicate`, and returns that revision.
    async fn watch_until(&mut self, predicate: impl Fn(&v1::Change) -> bool) -> u64 {
        loop {
            let changes = timeout(TIMEOUT, self.watch.changes()).await.expect("the change should arrive").unwrap();
            let found = changes.iter().find(|change| predicate(change)).map(|change| change.revision);
            self.changes.extend(changes);
            if let Some(revision) = found {
                return revision;
            }
        }
    }

    /// Waits until the key that was put with this label expires, and labels the revision of the expiry.
    pub(super) async fn await_expiry(&mut self, label: u64) {
        let written = self.labels.revision(label);
        let replaces = |change: &v1::Change| change.previous.as_ref().is_some_and(|it| it.mod_revision == written);
        let revision = self.watch_until(replaces).await;
        self.calls += 1;
        self.labels.add(revision, self.calls);
    }

    /// Removes and returns the watch's changes up to the write with this label.
    pub(super) async fn take_changes(&mut self, label: u64) -> Vec<v1::Change> {
        let written = self.labels.revision(label);
        self.watch_until(|change| change.revision == written).await;
        let mut changes = std::mem::take(&mut self.changes);
        assert!(changes.is_sorted_by(|a, b| (a.revision, &a.key) < (b.revision, &b.key)), "{changes:?}");
        for change in &mut changes {
            change.revision = self.labels.label(change.revision);
            self.labels.label_key(&mut change.key);
            self.labels.label_items(change.item.iter_mut().chain(&mut change.previous));
        }
        // The keys in the lock's queue have other names now.
        changes.sort_by_key(|change| (change.revision, change.key.clone()));
        changes
    }
}

fn label_txn(labels: &mut Labels, label: u64, mut response: v1::TxnResponse) -> v1::TxnResponse {
    let has_written = response.results.iter().any(|result| match &result.result {
        Some(op_result::Result::Put(_)) => true,
        Some(op_result::Result::Delete(delete)) => delete.deleted,
        Some(op_result::Result::DeleteRange(range)) => range.deleted > 0,
        Some(op_result::Result::Take(take)) => take.item.is_some(),
        _ => false,
    });
    response.revision = if has_written { labels.add(response.revision, label) } else { 0 };
    labels.label_items(items_of(&mut response));
    for result in &mut response.results {
        if let Some(op_result::Result::Take(op_result::Take { moved_to: Some(key), .. })) = &mut result.result {
            labels.label_key(key);
        }
    }
    response
}

fn items_of(response: &mut v1::TxnResponse) -> impl Iterator<Item = &mut v1::Item> {
    response.results.iter_mut().flat_map(|result| match &mut result.result {
        Some(op_result::Result::Get(get)) => get.item.as_mut_slice(),
        Some(op_result::Result::Range(range)) => range.items.as_mut_slice(),
        Some(op_result::Result::Take(take)) => take.item.as_mut_slice(),
        _ => &mut [],
    })
}

/// Removes the expiry times of the leased keys that a transaction has read.
pub(super) fn clear_expiry_times(outcome: &mut Outcome) {
    if let Ok(Response::Txn(response)) = outcome {
        items_of(response).filter(|item| item.lease != 0).for_each(|item| item.expires_unix_ms = 0);
    }
}
