//! Programs that run alongside a round's workload: watches on all its keys, contenders for one lock, expiring keys, and
//! backups.
//!
//! The `events` and `locks` checkers validate their observations. A backup must match the state that a watch observed
//! at the backup's revision, and both must show the banks with their totals.

mod backups;
mod etcd;
mod native;
mod observations;
mod totals;

use crate::checks::{Finding, HEAL_TIMEOUT, violations};
use crate::cluster::TestCluster;
use mareedb_history::check::{events, locks};
use observations::{Contents, Shared};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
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

/// The programs of a round.
pub struct Programs {
    shared: Arc<Shared>,
    client: Client,
    backup_client: mareedb_client::Client,
    tasks: Tasks,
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
    pub async fn start(cluster: &TestCluster, label: &str) -> Result<Programs, String> {
        let (shared, mut tasks) = (Arc::new(Shared::new(label)), Tasks::default());
        let endpoints: Vec<_> = (0..cluster.honest()).map(|at| cluster.node(at).grpc()).collect();
        let client = if cluster.has_etcd_clients() {
            let addrs: Vec<_> = (0..cluster.honest()).map(|at| cluster.node(at).etcd()).collect();
            Client::Etcd(Box::new(etcd::start(&shared, &addrs, &mut tasks).await?))
        } else {
            Client::Native(native::start(&shared, &endpoints, &mut tasks).await?)
        };
        let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
        let backup_timeout = if cluster.has_partitions { PARTITIONED_BACKUP_TIMEOUT } else { TIMEOUT };
        let backup_client = native::connect(&endpoints, 2).with_timeout(backup_timeout);
        tasks.working.spawn(backups::take_periodically(
            shared.clone(),
            backup_client.clone(),
            dir,
            cluster.has_etcd_clients(),
        ));
        Ok(Programs { shared, client, backup_client, tasks })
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
                Finding::new("LIVE-4", "keys did not expire, or watches stalled, after the cluster was healed")
            })?
            .map_err(|error| Finding::new("LIVE-4", format!("cannot list keys after the cluster was healed: {error}")))
    }

    /// Compares a new backup with a listing. Unlike the backups during the faults, this needs no watch, so every round
    /// checks at least one backup.
    async fn settle_and_check_backup(&mut self) -> Result<(), Finding> {
        let uses_etcd = matches!(self.client, Client::Etcd(_));
        let mut listing = self.settle().await?;
        for _ in 0..FINAL_BACKUP_ATTEMPTS {
            let backup = backups::take_final(&self.shared, &self.backup_client, uses_etcd).await?;
            let Some(key) = backups::find_difference(&backup, &listing) else { return Ok(()) };
            // A write with an unknown outcome may have been applied after the listing.
            let later = self.settle().await?;
            if later == listing {
                let evidence = format!("'{}' in the final backup does not match the cluster", key.escape_ascii());
                return Err(Finding::new("BACKUP", evidence));
            }
            listing = later;
        }
        Err(Finding::new("LIVE-4", "keys kept changing after the clients had stopped and the cluster was healed"))
    }

    /// Checks the programs' observations on a healed cluster. Returns the findings and the number of items checked of
    /// each kind. `is_tampered` means that a replica was deliberately corrupted and may have returned arbitrary data.
    pub async fn check(mut self, is_tampered: bool) -> (Vec<Finding>, BTreeMap<String, u64>) {
        let settled = self.settle_and_check_backup().await;
        shut_down(&self.shared, &mut self.tasks.watching).await;
        let mut seen = std::mem::take(&mut *self.shared.seen());
        let final_backups = u64::from(settled.is_ok());
        seen.findings.extend(settled.err());
        let watches = if is_tampered { Vec::new() } else { seen.take_watches() };
        if !is_tampered {
            seen.findings.extend(seen.cancellations.iter().map(|evidence| Finding::new("ETCD-3", evidence)));
        }
        seen.findings.extend(watches.iter().filter_map(etcd::check_dense));
        let (mut backups, mut transfers) = (0, 0);
        for watch in &watches {
            match totals::check_watch(watch) {
                Ok(count) => transfers += count,
                Err(finding) => seen.findings.push(finding),
            }
        }
        for backup in &seen.backups {
            seen.findings.extend(totals::check_backup(backup).err().filter(|_| !is_tampered));
            if let Some(result) = backups::check(&self.shared, backup, &watches) {
                backups += 1;
                seen.findings.extend(result.err());
            }
        }
        let reports = vec![events::check(&watches, &seen.writes), locks::check(&seen.holds, &seen.expirations)];
        seen.findings.extend(violations(&reports));
        let checked = reports.iter().map(|it| (it.checker.into(), it.operations));
        let own = [("backups", backups), ("final-backups", final_backups), ("watched-transfers", transfers)];
        (seen.findings, checked.chain(own.map(|(kind, count)| (kind.to_owned(), count))).collect())
    }
}

/// Stops the tasks, and records a finding for each one that has panicked.
async fn shut_down(shared: &Shared, tasks: &mut JoinSet<()>) {
    tasks.abort_all();
    while let Some(result) = tasks.join_next().await {
        shared.seen().findings.extend(result.err().filter(JoinError::is_panic).map(Finding::runner));
    }
}
