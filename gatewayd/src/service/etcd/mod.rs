//! The operations of etcd's v3 API (docs/etcd.md). They work on a key space of their own, which is one Raft group.

mod auth;
mod cluster;
mod concurrency;
mod convert;
mod error;
mod kv;
mod lease;
mod read;
mod steps;
#[cfg(test)]
mod tests;
mod watch;

pub(crate) use error::EtcdError;

use crate::auth::Caller;
use crate::limits::admission::Kind;
use crate::router::Router;
use crate::service::lease::Renewals;
use crate::service::watch::WatchService;
use mareedb_api::etcd as pb;
use mareedb_ipc::wire::stable::command::{Op, OpResult};
use mareedb_ipc::wire::stable::etcd::{EtcdRequest, EtcdResult};
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{ETCD_GROUP, NodeId, Revision};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

/// The interval at which a stream that requires a leader checks for one.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive checks without a leader after which such a stream ends.
const LEADER_CHECKS: u32 = 5;

/// Serves the calls of the etcd API.
pub(crate) struct EtcdService {
    router: Arc<Router>,
    watches: watch::Watches,
    reads: read::Reads,
    renewals: Arc<Renewals<lease::EtcdRenewal>>,
    /// Bounds the memory of the renewals that streams read ahead.
    renewal_slots: Arc<Semaphore>,
    /// The highest term in any header. Patroni leaves a node whose term falls, and the view has none while consensusd
    /// restarts.
    term: AtomicU64,
}

/// Returns the cluster's id as a non-zero number.
fn cluster_id(view: &ClusterView) -> u64 {
    view.me.cluster.map_or(0, |id| (id.0 >> 65) as u64).max(1)
}

impl EtcdService {
    pub(super) fn new(router: Arc<Router>, watches: &WatchService) -> Arc<EtcdService> {
        Arc::new(EtcdService {
            watches: watch::Watches::new(watches),
            reads: read::Reads::default(),
            renewals: Renewals::new(router.clone()),
            renewal_slots: Arc::new(Semaphore::new(lease::SHARED_RENEWALS_MAX)),
            term: AtomicU64::new(1),
            router,
        })
    }

    /// Returns the id under which etcd clients know a node. Node ids start at 1.
    fn member_id(&self, node: NodeId) -> u64 {
        node.0
    }

    fn header(&self, revision: Revision) -> Option<pb::ResponseHeader> {
        let view = self.router.view();
        let view = view.as_deref();
        let term = view.and_then(|view| view.group(ETCD_GROUP)).map_or(0, |group| group.term);
        Some(pb::ResponseHeader {
            cluster_id: view.map_or(0, cluster_id),
            member_id: view.and_then(|view| view.me.id).map_or(0, |me| self.member_id(me)),
            revision: revision.0.cast_signed(),
            raft_term: self.term.fetch_max(term, Ordering::Relaxed).max(term),
        })
    }

    /// Waits until this node has known no working leader for several seconds, or its watches have stopped following it.
    pub(crate) async fn leader_lost(&self) {
        let mut failed_checks = 0;
        while failed_checks < LEADER_CHECKS {
            sleep(LEADER_CHECK_INTERVAL).await;
            failed_checks = if self.follows_leader() { 0 } else { failed_checks + 1 };
        }
    }

    fn follows_leader(&self) -> bool {
        let has_leader = self.router.view().is_some_and(|view| {
            let group = view.group(ETCD_GROUP).filter(|group| group.leader.is_some());
            group.is_some_and(|group| group.leader != view.me.id || group.quorum_ok)
        });
        has_leader && !self.watches.feeds.is_stale()
    }

    /// Authorizes a request and applies it exactly once. Returns its result and the revision after it.
    async fn write(
        &self,
        caller: &Caller,
        operation: &'static str,
        request: EtcdRequest,
        deadline: Instant,
    ) -> Result<(EtcdResult, Revision), EtcdError> {
        let slot = self.router.admit(Kind::Write)?;
        let txn = Op::Etcd(Box::new(request)).into();
        let mut outcome = self.router.write(caller, operation, txn, None, None, deadline).await?;
        slot.on_served();
        match outcome.results.pop() {
            Some(OpResult::Etcd(EtcdResult::Rejected(rejection))) => Err(rejection.into()),
            Some(OpResult::Etcd(result)) => Ok((result, outcome.revision)),
            // The request was applied, so the error must not invite a retry.
            _ => Err(EtcdError::TimedOut),
        }
    }
}
