//! Verifies the data directories of a stopped cluster, as an operator would.
//!
//! The other checks have found the nodes healthy. A finding is therefore either damage that a running node misses, or a
//! false alarm, which would make an operator discard intact data.

use crate::checks::Finding;
use crate::cluster::TestCluster;
use std::process::Command;

/// Runs `maree-db-server --verify` for every honest node.
///
/// # Errors
/// Returns a finding for the first node whose data is not reported as intact.
pub(crate) fn verify(cluster: &TestCluster) -> Result<(), Finding> {
    (0..cluster.honest()).try_for_each(|at| {
        let config = cluster.node(at).config.clone();
        let output = Command::new(&cluster.setup.server).arg("--verify").arg("--config").arg(&config).output();
        let output = output.map_err(|error| Finding::runner(format!("cannot run --verify: {error}")))?;
        if output.status.success() {
            return Ok(());
        }
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        Err(Finding::new("VERIFY", format!("{} ({}): {text}", config.display(), output.status)))
    })
}
