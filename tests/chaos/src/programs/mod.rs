//! Programs that run alongside a round's workload: watches on all its keys, contenders for one lock, expiring keys, and
//! backups.
//!
//! The `events` and `locks` checkers validate their observations. A backup must match the state that a watch observed
//! at the backup's revision, and both must show the banks with their totals.

mod backups;
mod compactions;
mod etcd;
mod native;
mod observations;
mod restore;
mod totals;
mod verdict;

pub(crate) use compactions::{INSTALLED, TOLERANCE};

use crate::checks::{Finding, HEAL_TIMEOUT};
use crate::cluster::TestCluster;
use crate::round::Plan;
use compactions::Causes;
use observations::{Contents, Shared};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(3);
/// A backup starts by pinning every partition, which rarely fits into one endpoint's share of [`TIMEOUT`].
const PARTITIONED_BACKUP_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay between two steps of a program.
const STEP_INTERVAL: Duration = Duration::from_millis(100);
const HOLDERS: usize = 3;
/// The clients have stopped by the time of the final backup, so only a few late writes can invalidate it.
const FINAL_BACKUP_ATTEMPTS: usize = 5;
/// The pause before a backup is this fraction of the load's duration, because a backup's cost grows with it.
const BACKUPS_PER_ROUND: u32 = 6;
/// The file names of the last backup during the faults, and of the one after healing.
const DURING_FAULTS: &str = "during-faults";
const FINAL: &str = "final";

/// The programs of a round.
pub struct Programs {
    shared: Arc<Shared>,
    client: Client,
    /// The client for backups, or `None` if the round takes none.
    backup_client: Option<mareedb_client::Client>,
    restores: bool,
    tasks: Tasks,
    backup_dir: TempDir,
}

/// The result of [`Programs::check`].
pub struct Checked {
    /// The violations.
    pub findings: Vec<Finding>,
    /// The number of items that were checked, by kind.
    pub counts: BTreeMap<String, u64>,
    /// The errors that ended backups and watches.
    pub responses: Vec<String>,
}

enum Client {
    Native(mareedb_client::Client),
    Etcd(Box<etcd::Client>),
}

#[derive(Default)]
struct Tasks {
    watching: JoinSet<()>,
    working: JoinSet<()>,
}

impl Programs {
    /// Starts the programs. The cluster must be healthy and have no keys under `label`. Each watch initially connects
    /// to a different endpoint.
    ///
    /// # Errors
    /// Returns an error if a watch cannot be opened.
    pub async fn start(cluster: &TestCluster, label: &str, plan: &Plan) -> Result<Programs, String> {
        let (shared, mut tasks) = (Arc::new(Shared::new(label, cluster.uses_etcd)), Tasks::default());
        let endpoints: Vec<_> = (0..cluster.honest()).map(|at| cluster.node(at).grpc()).collect();
        let client = if cluster.uses_etcd {
            let addrs: Vec<_> = (0..cluster.honest()).map(|at| cluster.node(at).etcd()).collect();
            Client::Etcd(Box::new(etcd::start(&shared, &addrs, &mut tasks).await?))
        } else {
            Client::Native(native::start(cluster, &shared, &endpoints, &mut tasks).await?)
        };
        let backup_dir = tempfile::tempdir().map_err(|error| error.to_string())?;
        let backup_timeout = if cluster.has_partitions { PARTITIONED_BACKUP_TIMEOUT } else { TIMEOUT };
        // Each backup of a filled cluster takes CPU time from the load for much of a round.
        let takes_backups = plan.restores || !cluster.is_filled();
        let backup_client = takes_backups.then(|| native::connect(&endpoints, 2).with_timeout(backup_timeout));
        if let Some(client) = backup_client.clone() {
            let (path, pause) = (backup_dir.path().join(DURING_FAULTS), plan.load / BACKUPS_PER_ROUND);
            tasks.working.spawn(backups::take_periodically(shared.clone(), client, path, pause));
        }
        Ok(Programs { shared, client, backup_client, restores: plan.restores, tasks, backup_dir })
    }

    /// Stops all programs except the watches.
    pub async fn stop(&mut self) {
        shut_down(&self.shared, &mut self.tasks.working).await;
    }

    /// Waits until keys have expired and the watches have caught up. Returns the workload's keys.
    async fn settle(&mut self) -> Result<Contents, Finding> {
        let listing = async {
            match &mut self.client {
                Client::Native(client) => native::settle(&self.shared, client).await,
                Client::Etcd(client) => Ok(client.settle().await),
            }
        };
        timeout(HEAL_TIMEOUT, listing)
            .await
            .map_err(|_| {
                let seen = self.shared.seen();
                let watches: Vec<_> = seen.watches.iter().map(|(number, watch)| (number, watch.progress())).collect();
                let state = format!("the watches are at {watches:?}, and the last error was {:?}", seen.errors.back());
                Finding::new("LIVE-4", format!("keys did not expire, or watches stalled, after healing: {state}"))
            })?
            .map_err(|error| Finding::new("LIVE-4", format!("cannot list keys after the cluster was healed: {error}")))
    }

    /// Compares a new backup with a listing. Unlike the backups during the faults, this needs no watch, so a round that
    /// takes backups checks at least one.
    async fn settle_and_check_backup(&mut self) -> Result<(), Finding> {
        let mut listing = self.settle().await?;
        let Some(client) = self.backup_client.clone() else { return Ok(()) };
        let path = self.backup_dir.path().join(FINAL);
        for _ in 0..FINAL_BACKUP_ATTEMPTS {
            let backup = backups::take_final(&self.shared, &client, &path).await?;
            let Some(difference) = backups::find_difference(&backup, &listing) else { return Ok(()) };
            // A write with an unknown outcome may have been applied after the listing.
            let later = self.settle().await?;
            if later == listing {
                let evidence = format!("the final backup does not match the cluster: {difference}");
                return Err(Finding::new("BACKUP", evidence));
            }
            listing = later;
        }
        Err(Finding::new("LIVE-4", "keys kept changing after the clients had stopped and the cluster was healed"))
    }

    /// Restores the last backup that was completed during the faults, or else the final one. Returns the number of keys
    /// that were compared.
    async fn check_restore(&self, cluster: &TestCluster) -> Result<u64, Finding> {
        let [during_faults, last] = [DURING_FAULTS, FINAL].map(|name| self.backup_dir.path().join(name));
        let path = if during_faults.exists() { during_faults } else { last };
        Box::pin(restore::check(cluster, &self.shared, &path)).await
    }

    /// Checks the programs' observations on a healed cluster. `tampered_at` is the time at which a replica was first
    /// corrupted, which may end watches (WATCH-6).
    pub async fn check(mut self, cluster: &TestCluster, tampered_at: Option<Instant>) -> Checked {
        let settled = self.settle_and_check_backup().await;
        shut_down(&self.shared, &mut self.tasks.watching).await;
        let final_backups = u64::from(settled.is_ok() && self.backup_client.is_some());
        let restored = if self.restores && settled.is_ok() { Some(self.check_restore(cluster).await) } else { None };
        let mut checked = self.check_observations(cluster, tampered_at).await;
        checked.findings.extend(settled.err());
        let restored_keys = restored.and_then(|result| result.map_err(|finding| checked.findings.push(finding)).ok());
        let own = [
            ("final-backups", final_backups),
            ("restores", u64::from(restored_keys.is_some())),
            ("restored-keys", restored_keys.unwrap_or(0)),
        ];
        checked.counts.extend(own.map(|(kind, count)| (kind.to_owned(), count)));
        checked
    }

    /// Stops the watches and checks what the programs have observed. The cluster need not have recovered.
    pub async fn check_observations(mut self, cluster: &TestCluster, tampered_at: Option<Instant>) -> Checked {
        shut_down(&self.shared, &mut self.tasks.watching).await;
        verdict::check(&self.shared, &Causes::collect(cluster, &self.shared, tampered_at))
    }
}

/// Stops the tasks, and records a finding for each one that has panicked.
async fn shut_down(shared: &Shared, tasks: &mut JoinSet<()>) {
    tasks.abort_all();
    while let Some(result) = tasks.join_next().await {
        shared.seen().findings.extend(result.err().filter(JoinError::is_panic).map(Finding::runner));
    }
}
