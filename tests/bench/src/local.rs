//! Starts a healthy cluster on loopback addresses.

use crate::output::to_text;
use mareedb_testbed::cluster::{Addresses, Cluster, Options};
use mareedb_testbed::directory::{RunDirectory, lock_and_empty};
use mareedb_testbed::process::sibling_executable;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Returns the server executable of the current build.
pub fn this_server() -> Result<PathBuf, String> {
    sibling_executable("maree-db-server").map_err(to_text)
}

/// A running cluster, together with the addresses and the directory reserved for it.
pub struct LocalCluster {
    /// The cluster. Declared first, so that its nodes exit before their addresses and directory are released.
    pub cluster: Cluster,
    _addresses: Addresses,
    _dir: RunDirectory,
}

impl LocalCluster {
    /// Empties `dir` and starts three nodes of a server executable in it.
    ///
    /// # Errors
    /// Returns an error if the nodes do not start or are not healthy within a minute.
    pub async fn start(server: &Path, dir: &Path) -> Result<LocalCluster, String> {
        LocalCluster::start_with_mode(server, dir, false).await
    }

    /// Like [`LocalCluster::start`], but starts seven nodes in BFT mode if `is_bft` is set.
    pub async fn start_with_mode(server: &Path, dir: &Path, is_bft: bool) -> Result<LocalCluster, String> {
        let dir = lock_and_empty(dir)?;
        let addresses = Addresses::claim(if is_bft { 7 } else { 3 });
        let mut cluster = Cluster::prepare(&Options {
            server: server.to_owned(),
            dir: dir.path().to_owned(),
            hosts: addresses.hosts.clone(),
            config: String::new(),
        })
        .map_err(to_text)?;
        if is_bft {
            cluster.set_bft_mode().map_err(to_text)?;
        }
        cluster.start_all().map_err(to_text)?;
        cluster.await_healthy(Duration::from_secs(60)).await?;
        Ok(LocalCluster { cluster, _addresses: addresses, _dir: dir })
    }
}
