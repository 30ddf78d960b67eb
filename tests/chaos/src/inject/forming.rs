//! Takes down a member of a separate cluster during bootstrap. Once any node knows that the cluster has formed, the
//! cluster must serve requests without that member.

use super::ActiveFault;
use crate::checks::Finding;
use mareedb_testbed::cluster::{Addresses, Cluster, DAEMONS, Node, Options};
use mareedb_testbed::net::Segment;
use nix::sys::signal::Signal;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::task::block_in_place;

const MEMBERS: u8 = 3;
/// Maximum wait for the cluster to form, which may be impossible without the lost member.
const FORMED_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which nodes that have discovered each other wait for further nodes.
const DISCOVERY_QUIET_PERIOD: Duration = Duration::from_secs(10);
const SERVE_TIMEOUT: Duration = Duration::from_secs(20);
const HEALTH_TIMEOUT: Duration = Duration::from_secs(60);

impl ActiveFault<'_> {
    /// Kills or stops a member, either after the fault's duration or as soon as the other nodes know that the cluster
    /// has formed. If `discovers` is set, the nodes find each other by multicast DNS.
    pub(super) async fn lose_while_forming(&mut self, killed: bool, discovers: bool) -> Option<u64> {
        let cluster = self.cluster;
        let _operator = cluster.operator.try_lock().ok()?;
        let lost = usize::try_from(self.random.below(MEMBERS.into())).ok()?;
        let dir = cluster.dir.join("forming");
        let addresses = Addresses::claim(MEMBERS);
        // Remove any directory left by an earlier fault of this kind.
        let _ = std::fs::remove_dir_all(&dir);
        let options = Options {
            server: cluster.server.clone(),
            dir: dir.clone(),
            hosts: addresses.hosts.clone(),
            config: String::new(),
        };
        let mut segment = None;
        let forming = block_in_place(|| {
            let mut forming = if discovers {
                let placements = segment.insert(Segment::new(MEMBERS)?).placements();
                let forming = Cluster::prepare_at(&options, &placements)?;
                for node in &forming.nodes {
                    node.set_peers(&[])?;
                    node.add_setting("cluster", "auto_discover = true")?;
                }
                forming
            } else {
                Cluster::prepare(&options)?
            };
            forming.mix_io()?;
            forming.start_all()?;
            Ok::<_, std::io::Error>(forming)
        });
        let mut forming = match forming {
            Ok(forming) => forming,
            Err(reason) => {
                cluster.report_violation("RUNNER", format!("cannot start a cluster in {}: {reason}", dir.display()));
                return None;
            }
        };
        if discovers {
            tokio::time::sleep(DISCOVERY_QUIET_PERIOD).await;
        }
        if self.random.percent(50) {
            self.wait_for_end().await;
        } else {
            is_formed(&others(&forming, lost)).await;
        }
        if let Err(Finding { invariant, evidence }) = check_loss(&mut forming, lost, killed).await {
            cluster.report_violation(&invariant, evidence);
        } else {
            drop(forming);
            remove(&dir);
        }
        Some(0)
    }
}

fn remove(dir: &Path) {
    // If removal fails, the next fault of this kind retries it.
    let _ = std::fs::remove_dir_all(dir);
}

fn others(forming: &Cluster, lost: usize) -> Vec<&Node> {
    let nodes = forming.nodes.iter().enumerate();
    nodes.filter(|(at, _)| *at != lost).map(|(_, node)| node).collect()
}

/// Checks that a formed cluster serves requests without the lost member, and that all nodes belong to one cluster once
/// that member is back.
async fn check_loss(forming: &mut Cluster, lost: usize, killed: bool) -> Result<(), Finding> {
    if killed {
        block_in_place(|| forming.nodes[lost].kill9()).map_err(Finding::runner)?;
    } else {
        signal_all(&forming.nodes[lost], Signal::SIGSTOP);
    }
    let left = others(forming, lost);
    if is_formed(&left).await {
        check_serving(&left, &forming.nodes[lost].name).await?;
    }
    if killed {
        forming.nodes[lost].start().map_err(Finding::runner)?;
    } else {
        signal_all(&forming.nodes[lost], Signal::SIGCONT);
    }
    let healthy = forming.await_healthy(HEALTH_TIMEOUT).await;
    healthy.map_err(|reason| {
        Finding::new("LIVE-4", format!("the new cluster did not recover after its member returned: {reason}"))
    })?;
    let mut ids = Vec::new();
    for node in &forming.nodes {
        let status = node.get_json("/v1/cluster").await.unwrap_or_default();
        ids.push(status["cluster_id"].clone());
    }
    if ids.iter().any(|id| *id != ids[0]) {
        let reason = format!("nodes that were started together belong to different clusters: {ids:?}");
        return Err(Finding::new("FORM-1", reason));
    }
    Ok(())
}

/// Signals all processes of a node. The supervisor is stopped first and resumed last, so that it sees no missed
/// heartbeats.
fn signal_all(node: &Node, signal: Signal) {
    if signal == Signal::SIGSTOP {
        node.signal(signal);
    }
    for daemon in DAEMONS {
        node.signal_daemon(daemon, signal);
    }
    if signal != Signal::SIGSTOP {
        node.signal(signal);
    }
}

/// Waits until one of `nodes` knows that the cluster has formed. Returns `false` after [`FORMED_TIMEOUT`].
async fn is_formed(nodes: &[&Node]) -> bool {
    let deadline = Instant::now() + FORMED_TIMEOUT;
    while Instant::now() < deadline {
        for node in nodes {
            let status = node.get_json("/v1/cluster").await.unwrap_or_default();
            if status["cluster_id"].is_string() {
                return true;
            }
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    false
}

async fn check_serving(nodes: &[&Node], lost: &str) -> Result<(), Finding> {
    let deadline = Instant::now() + SERVE_TIMEOUT;
    let mut last = String::new();
    while Instant::now() < deadline {
        for node in nodes {
            match node.client().put("formed", b"1").await {
                Ok(response) if response.status == 200 => return Ok(()),
                Ok(response) => last = String::from_utf8_lossy(&response.body).into_owned(),
                Err(error) => last = error.to_string(),
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let reason = format!("{lost} was lost during bootstrap, and the other nodes do not accept writes: {last}");
    Err(Finding::new("FORM-3", reason))
}
