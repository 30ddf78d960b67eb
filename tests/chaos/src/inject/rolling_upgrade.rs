//! Upgrades the cluster under test from the latest release, during the load and faults of its first round.

use super::ActiveFault;
use crate::checks::{Finding, HEAL_TIMEOUT};
use crate::cluster::TestCluster;
use crate::fault::{Action, Fault};
use crate::workload::Workload;
use mareedb_history::Random;
use mareedb_testbed::release::Release;
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};

/// Returns whether a fault may occur during an upgrade. Releases have no injectable faults, and an operator does not
/// change members or partitions while restarting the nodes.
pub(crate) fn supports(fault: &Fault) -> bool {
    use Action::{Kill, KillAll, KillDaemons, KillMajority, KillNode};
    matches!(fault.action, Kill(_) | KillDaemons | KillNode | KillMajority | KillAll) || fault.name.starts_with("net-")
}

/// Restarts one node after another with the current executable, and finalizes the upgrade. Half of the time, one node
/// is rolled back and upgraded again. The steps are spread over `load`, but faults may delay them beyond it.
pub(crate) async fn run(
    cluster: &TestCluster,
    workload: &Workload,
    from: Release,
    load: Duration,
    mut random: Random,
) -> Result<(), Finding> {
    let (count, first) = (cluster.count(), random.index(cluster.count()));
    let (old, new) = (&from.server().map_err(Finding::runner)?, &cluster.server);
    let mut steps: Vec<_> = (0..count).map(|step| ((first + step) % count, new)).collect();
    if random.percent(50) {
        steps.insert(1 + random.index(count), (first, old));
        steps.push((first, new));
    }
    let mut pace = tokio::time::interval(load.div_f64(steps.len() as f64 + 3.0).max(Duration::from_millis(1)));
    pace.tick().await;
    for (node, server) in steps {
        pace.tick().await;
        let restart = ActiveFault { cluster, node, duration: Duration::ZERO, random: random.clone(), workload };
        restart.stop_and_hold_down(Signal::SIGTERM).await;
        cluster.node(node).set_executable(server.clone());
        cluster.release(node);
        restart.await_serving(&[node]).await;
    }
    pace.tick().await;
    finalize(cluster).await
}

/// Requests finalization until every node confirms it. It changes nothing unless the format level is new.
async fn finalize(cluster: &TestCluster) -> Result<(), Finding> {
    let deadline = cluster.deadline_after_faults(HEAL_TIMEOUT);
    while futures::future::join_all((0..cluster.count()).map(|at| finalize_on(cluster, at))).await.contains(&false) {
        if Instant::now() > deadline {
            let status = cluster.get_json(0, "/v1/cluster").await.unwrap_or_default();
            let reason = format!("the upgrade was not finalized: {} {}", status["reasons"], status["notices"]);
            return Err(Finding::new("LIVE-4", reason));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Requests finalization on one node. Returns whether that node reports it as complete.
async fn finalize_on(cluster: &TestCluster, at: usize) -> bool {
    if !cluster.is_bft {
        let mut client = cluster.node(at).client();
        return client.finalize().await;
    }
    // A validator accepts an approval only from its own machine, so the CLI runs in the node's network namespace.
    let config = cluster.node(at).config.clone();
    let mut command = cluster.node(at).command(&cluster.server.with_file_name("maree-db-cli"));
    command.arg("--config").arg(config).args(["cluster", "finalize", "--stay-open"]);
    let approval = tokio::task::spawn_blocking(move || command.output()).await;
    matches!(approval, Ok(Ok(output)) if output.stdout.starts_with(b"The upgrade is finished"))
}
