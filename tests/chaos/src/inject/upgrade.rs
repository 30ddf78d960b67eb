//! Upgrades a separate cluster from an earlier release, and kills a member during finalization (MEM-6).

use super::ActiveFault;
use crate::checks::Finding;
use crate::release::LONG_HANG_LIMIT;
use mareedb_ipc::wire::stable::command::LEVEL;
use mareedb_testbed::cluster::{Addresses, Cluster, Node, Options};
use mareedb_testbed::http::Client;
use mareedb_testbed::release::Release;
use nix::sys::signal::Signal;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::task::block_in_place;

const MEMBERS: u8 = 3;
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
const HEALTH_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The error code that release 0.1.0 logs for a record that only a later release can read.
const UNREADABLE: &str = "RECORD_DAMAGED";

/// Returns the releases from which an upgrade raises the format level.
pub(super) fn older_formats() -> impl Iterator<Item = Release> {
    Release::all().filter(|release| release.level < LEVEL)
}

impl ActiveFault<'_> {
    pub(super) async fn inject_upgrade(&mut self) -> Option<u64> {
        let cluster = self.cluster;
        let _operator = cluster.operator.try_lock().ok()?;
        let dir = cluster.dir.join("raising");
        let addresses = Addresses::claim(MEMBERS);
        // Remove any directory left by an earlier fault of this kind.
        let _ = std::fs::remove_dir_all(&dir);
        let from = *self.random.pick(&older_formats().collect::<Vec<_>>());
        let options = Options {
            server: from.server().ok()?,
            dir: dir.clone(),
            hosts: addresses.hosts.clone(),
            config: String::new(),
        };
        let victim = usize::try_from(self.random.below(MEMBERS.into())).ok()?;
        match self.upgrade(&options, from, &cluster.server, victim).await {
            // If removal fails, the next fault of this kind retries it.
            Ok(()) => drop(std::fs::remove_dir_all(&dir)),
            Err(Finding { invariant, evidence }) => cluster.report_violation(&invariant, evidence),
        }
        Some(0)
    }

    async fn upgrade(&self, options: &Options, from: Release, new: &Path, victim: usize) -> Result<(), Finding> {
        let unhealthy = |reason: String| Finding::new("LIVE-4", format!("during an upgrade: {reason}"));
        let mut cluster = Cluster::prepare(options).map_err(Finding::runner)?;
        for node in &cluster.nodes {
            node.add_setting("server", LONG_HANG_LIMIT).map_err(Finding::runner)?;
        }
        cluster.start_all().map_err(Finding::runner)?;
        let healthy = cluster.await_healthy(HEALTH_TIMEOUT).await;
        healthy.map_err(unhealthy)?;
        for at in 0..cluster.nodes.len() {
            let node = &mut cluster.nodes[at];
            node.signal(Signal::SIGTERM);
            block_in_place(|| node.await_exit(STOP_TIMEOUT)).map_err(Finding::runner)?;
            node.set_executable(new.to_owned());
            node.start().map_err(Finding::runner)?;
            let healthy = cluster.await_healthy(HEALTH_TIMEOUT).await;
            healthy.map_err(unhealthy)?;
        }
        let mut clients: Vec<Client> = cluster.nodes.iter().map(Node::client).collect();
        let node = &mut cluster.nodes[victim];
        let killed = async {
            self.wait_for_end().await;
            block_in_place(|| node.kill9())?;
            node.start()
        };
        let (finished, killed) = tokio::join!(finalize(&mut clients), killed);
        finished?;
        killed.map_err(Finding::runner)?;
        let healthy = cluster.await_healthy(HEALTH_TIMEOUT).await;
        healthy.map_err(unhealthy)?;
        // A node that has persisted the finalization cannot be downgraded.
        for node in &mut cluster.nodes {
            block_in_place(|| node.kill9()).map_err(Finding::runner)?;
            node.set_executable(options.server.clone());
            node.start().map_err(Finding::runner)?;
            await_rejection(node, from).await?;
        }
        Ok(())
    }
}

/// Waits for a release to reject the upgraded data. Depending on what was persisted, release 0.1.0 either exits or
/// serves no requests.
async fn await_rejection(node: &mut Node, release: Release) -> Result<(), Finding> {
    let newer_data_code = if release.is_first() { 82 } else { 84 };
    let deadline = Instant::now() + STOP_TIMEOUT;
    loop {
        match node.await_exit(Duration::ZERO) {
            Ok(Some(code)) if code == newer_data_code => return Ok(()),
            Ok(code) => {
                let reason = format!("release {release} exited with code {code:?} on the data of a finalized upgrade");
                return Err(Finding::new("MEM-6", format!("{reason}\n{}", node.log_tail())));
            }
            // The node is still running.
            Err(_) if node.log_tail().contains(UNREADABLE) => return Ok(()),
            Err(_) if Instant::now() > deadline => {
                let reason = format!("release {release} accepted the data of a finalized upgrade\n{}", node.log_tail());
                return Err(Finding::new("MEM-6", reason));
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Sends a finalize request to each node in turn until one succeeds.
async fn finalize(clients: &mut [Client]) -> Result<(), Finding> {
    let deadline = Instant::now() + HEALTH_TIMEOUT;
    loop {
        for client in &mut *clients {
            if client.finalize().await {
                return Ok(());
            }
        }
        if Instant::now() > deadline {
            let reason = format!("the upgrade was not finalized within {HEALTH_TIMEOUT:?}");
            return Err(Finding::new("LIVE-4", reason));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
