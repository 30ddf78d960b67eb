//! Another cluster is upgraded from release 0.1.0 node by node, and a member dies while the upgrade is finished (MEM-6).

use super::ActiveFault;
use crate::judge::Finding;
use mareedb_testbed::cluster::{Addresses, Cluster, Node, Options};
use mareedb_testbed::http::Client;
use nix::sys::signal::Signal;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::task::block_in_place;

const MEMBERS: u8 = 3;
const STOP_LIMIT: Duration = Duration::from_secs(20);
const HEALTH_LIMIT: Duration = Duration::from_secs(60);
const LOOK_PAUSE: Duration = Duration::from_millis(50);
/// Exit code of release 0.1.0 on data that only a later one can read.
const NEWER_DATA: i32 = 82;
/// The code with which it names a record that only a later one can read.
const UNREADABLE: &str = "RECORD_DAMAGED";

/// The executable of release 0.1.0, in the directory that `MAREEDB_RELEASED` names.
pub(super) fn released() -> Option<PathBuf> {
    let server = PathBuf::from(std::env::var_os("MAREEDB_RELEASED")?).join("maree-db-server");
    server.is_file().then_some(server)
}

impl ActiveFault<'_> {
    pub(super) async fn raise(&mut self) -> Option<u64> {
        let cluster = self.cluster;
        let _operator = cluster.operator.try_lock().ok()?;
        let dir = cluster.dir.join("raising");
        let addresses = Addresses::claim(MEMBERS);
        // The directory of an earlier fault of this kind.
        let _ = std::fs::remove_dir_all(&dir);
        let options =
            Options { server: released()?, dir: dir.clone(), hosts: addresses.hosts.clone(), config: String::new() };
        let dies = usize::try_from(self.random.below(MEMBERS.into())).ok()?;
        match self.upgrade(&options, &cluster.server, dies).await {
            // The next fault of this kind tries again.
            Ok(()) => drop(std::fs::remove_dir_all(&dir)),
            Err(Finding { promise, evidence }) => cluster.report_violation(&promise, evidence),
        }
        Some(0)
    }

    async fn upgrade(&self, options: &Options, new: &Path, dies: usize) -> Result<(), Finding> {
        let unhealthy = |why: String| Finding::new("LIVE-4", format!("an upgrade: {why}"));
        let mut cluster = Cluster::prepare(options).map_err(Finding::runner)?;
        cluster.start_all().map_err(Finding::runner)?;
        let healthy = cluster.await_healthy(HEALTH_LIMIT).await;
        healthy.map_err(unhealthy)?;
        for at in 0..cluster.nodes.len() {
            let node = &mut cluster.nodes[at];
            node.signal(Signal::SIGTERM);
            block_in_place(|| node.await_exit(STOP_LIMIT)).map_err(Finding::runner)?;
            node.runs(new.to_owned());
            node.start().map_err(Finding::runner)?;
            let healthy = cluster.await_healthy(HEALTH_LIMIT).await;
            healthy.map_err(unhealthy)?;
        }
        let mut clients: Vec<Client> = cluster.nodes.iter().map(Node::client).collect();
        let node = &mut cluster.nodes[dies];
        let killed = async {
            self.wait_for_end().await;
            block_in_place(|| node.kill9())?;
            node.start()
        };
        let (finished, killed) = tokio::join!(finish(&mut clients), killed);
        finished?;
        killed.map_err(Finding::runner)?;
        let healthy = cluster.await_healthy(HEALTH_LIMIT).await;
        healthy.map_err(unhealthy)?;
        // Whoever has it on the disk cannot go back.
        for node in &mut cluster.nodes {
            block_in_place(|| node.kill9()).map_err(Finding::runner)?;
            node.runs(options.server.clone());
            node.start().map_err(Finding::runner)?;
            await_refusal(node).await?;
        }
        Ok(())
    }
}

/// Release 0.1.0 ends, or serves nothing: that depends on what is on the disk already.
async fn await_refusal(node: &mut Node) -> Result<(), Finding> {
    let end = Instant::now() + STOP_LIMIT;
    loop {
        match node.await_exit(Duration::ZERO) {
            Ok(Some(NEWER_DATA)) => return Ok(()),
            Ok(code) => {
                let why = format!("release 0.1.0 ends with {code:?} on finished data");
                return Err(Finding::new("MEM-6", format!("{why}\n{}", node.log_tail())));
            }
            // It still runs.
            Err(_) if node.log_tail().contains(UNREADABLE) => return Ok(()),
            Err(_) if Instant::now() > end => {
                let why = format!("release 0.1.0 serves finished data\n{}", node.log_tail());
                return Err(Finding::new("MEM-6", why));
            }
            Err(_) => tokio::time::sleep(LOOK_PAUSE).await,
        }
    }
}

/// Asks the nodes in turn until the upgrade is finished.
async fn finish(clients: &mut [Client]) -> Result<(), Finding> {
    let end = Instant::now() + HEALTH_LIMIT;
    loop {
        for client in &mut *clients {
            if client.finalize().await {
                return Ok(());
            }
        }
        if Instant::now() > end {
            let why = format!("an upgrade is not finished within {HEALTH_LIMIT:?}");
            return Err(Finding::new("LIVE-4", why));
        }
        tokio::time::sleep(LOOK_PAUSE).await;
    }
}
