//! The operations of etcd's v3 API (docs/etcd.md). They work on a key space of their own, which is one Raft group.

mod alarms;
mod auth;
mod cluster;
mod concurrency;
mod convert;
mod delete_space;
mod error;
mod freshness;
mod hash;
mod kv;
mod leader;
mod lease;
mod lease_lists;
mod members;
mod outcome;
mod read;
mod replica_keys;
mod snapshot_file;
mod steps;
#[cfg(test)]
mod tests;
mod users;
mod watch;

pub(crate) use error::EtcdError;
pub(crate) use kv::Delivery;
pub(crate) use members::is_learner;
pub(crate) use read::{Elements, ListPart, Listed, Lists};
pub(crate) use watch::{EVENTS_FIELD, Part, WatchReply};

use crate::auth::Caller;
use crate::limits::admission::{Kind, Slot};
use crate::router::Router;
use crate::service::auth::AuthService;
use crate::service::cluster::ClusterAdmin;
use crate::service::lease::Renewals;
use crate::service::watch::WatchService;
use mareedb_api::etcd as pb;
use mareedb_ipc::file_broker::{SCRATCH_FD, inherited};
use mareedb_ipc::wire::stable::command::{Op, OpResult};
use mareedb_ipc::wire::stable::etcd::{EtcdRequest, EtcdResult};
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{ETCD_GROUP, NodeId, Revision};
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// Serves the calls of the etcd API.
pub(crate) struct EtcdService {
    router: Arc<Router>,
    auth: Arc<AuthService>,
    cluster: Arc<ClusterAdmin>,
    watches: watch::Watches,
    renewals: Arc<Renewals<lease::EtcdRenewal>>,
    /// Bounds the memory of the renewals that streams read ahead.
    renewal_slots: Arc<Semaphore>,
    /// Held while a snapshot has a pin. storaged keeps only a few, so concurrent snapshots would displace backups.
    snapshot_pin: Arc<tokio::sync::Mutex<()>>,
    /// The file in which one snapshot at a time sorts its keys.
    scratch: Option<Arc<tokio::sync::Mutex<File>>>,
    /// The highest term in any header. Patroni leaves a node whose term falls, and the view has none while consensusd
    /// restarts.
    term: AtomicU64,
    reported: freshness::Reported,
    /// The time since which this node has had no leader.
    leaderless_since: parking_lot::Mutex<Option<Instant>>,
    /// The number of elections that this process has seen after it first knew a leader.
    leader_changes: AtomicU64,
    /// When this node last told the others about a rejected put.
    alarm_shared_at: parking_lot::Mutex<Option<Instant>>,
}

/// Returns the cluster's id as a non-zero number.
fn cluster_id(view: &ClusterView) -> u64 {
    view.me.cluster.map_or(0, |id| (id.0 >> 65) as u64).max(1)
}

impl EtcdService {
    pub(super) fn new(
        router: Arc<Router>,
        watches: &WatchService,
        auth: Arc<AuthService>,
        cluster: Arc<ClusterAdmin>,
    ) -> Arc<EtcdService> {
        Arc::new(EtcdService {
            watches: watch::Watches::new(&router, watches),
            renewals: Renewals::new(router.clone()),
            renewal_slots: Arc::new(Semaphore::new(lease::SHARED_RENEWALS_MAX)),
            snapshot_pin: Arc::default(),
            scratch: inherited(SCRATCH_FD).map(|fd| Arc::new(File::from(fd).into())),
            term: AtomicU64::new(1),
            reported: freshness::Reported::new(),
            leaderless_since: None.into(),
            leader_changes: AtomicU64::new(0),
            alarm_shared_at: None.into(),
            auth,
            cluster,
            router,
        })
    }

    /// Returns the id under which etcd clients know a node. Node ids start at 1.
    pub(crate) fn member_id(&self, node: NodeId) -> u64 {
        node.0
    }

    /// Returns the header of a response. The revision must exist, because later reads will reflect it (ETCD-14).
    fn header(&self, revision: Revision) -> Option<pb::ResponseHeader> {
        self.header_from(self.router.view().as_deref(), revision)
    }

    /// Like [`EtcdService::header`], for a response whose other fields come from `view`.
    fn header_from(&self, view: Option<&ClusterView>, revision: Revision) -> Option<pb::ResponseHeader> {
        self.reported.add(revision);
        let term = view.and_then(|view| view.group(ETCD_GROUP)).map_or(0, |group| group.term);
        // A write would take the cache line from all other workers.
        let highest_term = self.term.load(Ordering::Relaxed);
        if term > highest_term {
            self.term.fetch_max(term, Ordering::Relaxed);
        }
        Some(pb::ResponseHeader {
            cluster_id: view.map_or(0, cluster_id),
            member_id: view.and_then(|view| view.me.id).map_or(0, |me| self.member_id(me)),
            revision: revision.0.cast_signed(),
            raft_term: highest_term.max(term),
        })
    }

    /// Waits for an admission slot, because etcd's clients do not retry after `too many requests`.
    async fn admit(&self, kind: Kind, deadline: Instant) -> Result<Slot<'_>, EtcdError> {
        timeout_at(deadline, self.router.admission.acquire(kind)).await.map_err(|_| EtcdError::TooManyRequests)
    }

    /// Authorizes a request and applies it exactly once. Returns its result and the revision after it.
    async fn write(
        &self,
        caller: &Caller,
        operation: &'static str,
        request: EtcdRequest,
        deadline: Instant,
    ) -> Result<(EtcdResult, Revision), EtcdError> {
        let slot = self.admit(Kind::Write, deadline).await?;
        let is_compaction = matches!(request, EtcdRequest::Compact(_));
        let txn = Op::Etcd(Box::new(request)).into();
        let mut outcome = self.router.write(caller, operation, txn, None, None, deadline).await?;
        slot.on_served();
        if is_compaction {
            self.reported.add_compaction();
        }
        match outcome.results.pop() {
            Some(OpResult::Etcd(EtcdResult::Rejected(rejection))) => Err(rejection.into()),
            Some(OpResult::Etcd(result)) => Ok((result, outcome.revision)),
            // The request was applied, so the error must not invite a retry.
            _ => Err(EtcdError::TimedOut),
        }
    }
}
