//! Programs that run alongside a round's workload: watches on all its keys, contenders for one lock, expiring keys, and
//! backups.
//!
//! The `events` and `locks` checkers validate their observations. A backup must match the state that a watch observed
//! at the backup's revision.

mod backups;
mod etcd;
mod native;
mod observations;

use crate::checks::{Finding, HEAL_TIMEOUT, violations};
use crate::cluster::TestCluster;
use mareedb_history::check::{events, locks};
use observations::Shared;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between two steps of a program.
const STEP_INTERVAL: Duration = Duration::from_millis(100);
const HOLDERS: usize = 3;

/// The programs of a round.
pub struct Programs {
    shared: Arc<Shared>,
    client: Client,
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
        tasks.working.spawn(backups::take_periodically(
            shared.clone(),
            native::connect(&endpoints, 2),
            dir,
            cluster.has_etcd_clients(),
        ));
        Ok(Programs { shared, client, tasks })
    }

    /// Stops all programs except the watches.
    pub async fn stop(&mut self) {
        self.tasks.working.shutdown().await;
    }

    async fn settle(&mut self) -> Result<(), mareedb_client::Error> {
        match &mut self.client {
            Client::Native(client) => native::settle(&self.shared, client).await?,
            Client::Etcd(client) => client.settle().await,
        }
        Ok(())
    }

    /// Checks the programs' observations on a healed cluster. Returns the findings and the number of items checked of
    /// each kind. `is_tampered` means that a replica was deliberately corrupted and may have returned arbitrary data.
    pub async fn check(mut self, is_tampered: bool) -> (Vec<Finding>, BTreeMap<String, u64>) {
        let settled = timeout(HEAL_TIMEOUT, self.settle()).await;
        self.tasks.watching.shutdown().await;
        let mut seen = std::mem::take(&mut *self.shared.seen());
        match settled {
            Ok(Ok(())) => {}
            Ok(Err(error)) => seen
                .findings
                .push(Finding::new("LIVE-4", format!("cannot list keys after the cluster was healed: {error}"))),
            Err(_) => seen
                .findings
                .push(Finding::new("LIVE-4", "keys did not expire, or watches stalled, after the cluster was healed")),
        }
        let watches: Vec<events::Watch> = seen.watches.into_values().filter(|_| !is_tampered).collect();
        if !is_tampered {
            seen.findings.extend(seen.cancellations.iter().map(|evidence| Finding::new("ETCD-3", evidence)));
        }
        seen.findings.extend(watches.iter().filter_map(etcd::check_dense));
        let mut backups = 0;
        for (revision, contents) in &seen.backups {
            let Some(watch) =
                watches.iter().find(|watch| self.shared.covers_all_prefixes(watch) && watch.progress() >= *revision)
            else {
                continue;
            };
            backups += 1;
            if let Some(key) = backups::find_mismatch(&self.shared, contents, watch, *revision) {
                seen.findings.push(Finding::new(
                    "BACKUP",
                    format!("'{}' in the backup does not match its state at revision {revision}", key.escape_ascii()),
                ));
            }
        }
        let reports = vec![events::check(&watches, &seen.writes), locks::check(&seen.holds, &seen.expirations)];
        seen.findings.extend(violations(&reports));
        let checked = reports.iter().map(|it| (it.checker.into(), it.operations));
        (seen.findings, checked.chain([("backups".into(), backups)]).collect())
    }
}
