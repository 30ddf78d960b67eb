//! The operations of the public API, shared by REST and gRPC.
//!
//! A service validates a request, translates it into commands and queries, and executes those through the router.

mod auth;
pub mod backup;
pub(crate) mod bft;
pub(crate) mod cluster;
pub(crate) mod etcd;
pub mod kv;
mod lease;
pub(crate) mod licence;
mod lock;
pub(crate) mod partitions;
pub(crate) mod security;
pub(crate) mod stats_client;
pub(crate) mod tamperlock;
pub(crate) mod watch;

use crate::router::Router;
use auth::AuthService;
use backup::BackupService;
use cluster::ClusterAdmin;
use kv::KvService;
use lease::LeaseService;
use lock::LockService;
use std::sync::Arc;
use watch::WatchService;

/// All services of a gateway.
pub(crate) struct Services {
    pub(crate) kv: Arc<KvService>,
    pub(crate) leases: Arc<LeaseService>,
    pub(crate) watches: Arc<WatchService>,
    pub(crate) locks: Arc<LockService>,
    pub(crate) cluster: Arc<ClusterAdmin>,
    pub(crate) auth: Arc<AuthService>,
    pub(crate) backups: Arc<BackupService>,
    pub(crate) etcd: Arc<etcd::EtcdService>,
}

impl Services {
    pub(crate) fn new(router: &Arc<Router>) -> Arc<Services> {
        let kv = KvService::new(router.clone());
        let leases = LeaseService::new(router.clone(), kv.clone());
        let watches = WatchService::new(router.clone(), kv.clone());
        let locks = LockService::new(router.clone(), kv.clone(), leases.clone(), watches.clone());
        let cluster = ClusterAdmin::new(router.clone());
        let auth = AuthService::new(router.clone(), cluster.clone());
        let backups = BackupService::new(router.clone(), kv.clone(), auth.clone(), cluster.clone());
        let etcd = etcd::EtcdService::new(router.clone(), &watches, auth.clone(), cluster.clone());
        Arc::new(Services { kv, leases, watches, locks, cluster, auth, backups, etcd })
    }

    /// Spawns the background tasks of the services. They run until the process exits.
    pub(crate) fn spawn_tasks(&self) {
        tokio::spawn(lease::run_expiry(self.leases.clone()));
        tokio::spawn(watch::run_periodic_work(self.watches.clone()));
        tokio::spawn(self.watches.clone().wake_on_policy_change());
        tokio::spawn(self.kv.clone().complete_retention());
        tokio::spawn(self.backups.clone().track_restores());
        tokio::spawn(self.cluster.clone().admit_expected());
        tokio::spawn(self.etcd.clone().track_leader());
        tokio::spawn(self.etcd.clone().cover_events());
    }
}
