//! How long nodes and daemons take to serve again after they were stopped or killed.

use crate::system::{Client, Servers, Stop};
use mareedb_testbed::cluster::DAEMONS;
use mareedb_testbed::failover::{Failure, Role, Round, fail_daemon};
use mareedb_testbed::load::{Load, Plan, check, micros};
use serde::Serialize;
use std::time::{Duration, Instant};

/// A node that does not serve after this is an error.
const RESTART_LIMIT: Duration = Duration::from_secs(60);
/// Time between two attempts to read from it.
const RETRY: Duration = Duration::from_millis(5);

/// One restart of a node.
#[derive(Debug, Serialize)]
pub struct Restart {
    /// Index of the node.
    pub node: usize,
    /// Stopped with SIGTERM; otherwise all its processes were killed.
    pub graceful: bool,
    /// Time until all its processes had ended.
    pub end_us: u64,
    /// Time from its start until it answered a linearizable read.
    pub read_us: u64,
}

/// Stops nodes in turn, `times` gracefully and `times` with SIGKILL, and starts each again.
///
/// # Errors
/// A node does not serve again.
pub async fn restart_nodes(servers: &mut Servers, times: u32) -> Result<Vec<Restart>, String> {
    let mut all = Vec::new();
    for time in 0..times as usize {
        for how in [Stop::Graceful, Stop::Kill] {
            let node = time % servers.count();
            let began = Instant::now();
            servers.stop_node(node, how).await?;
            let end_us = micros(began.elapsed());
            // Until the others serve without it, so that it has a log to catch up with.
            await_read(servers, (node + 1) % servers.count()).await?;
            let began = Instant::now();
            servers.start_node(node)?;
            await_read(servers, node).await?;
            let read_us = micros(began.elapsed());
            eprintln!("  node {node}, {how:?}: back in {} ms", read_us / 1000);
            all.push(Restart { node, graceful: how == Stop::Graceful, end_us, read_us });
            if let Some(cluster) = servers.cluster() {
                cluster.await_healthy(RESTART_LIMIT).await?;
            }
            for node in 0..servers.count() {
                await_read(servers, node).await?;
            }
        }
    }
    Ok(all)
}

/// Waits until a node answers a linearizable read.
async fn await_read(servers: &Servers, node: usize) -> Result<(), String> {
    let end = Instant::now() + RESTART_LIMIT;
    loop {
        let read = async {
            let mut client = Client::connect(servers.api, servers.addrs[node]).await?;
            client.get("first".into()).await
        };
        match read.await {
            Ok(()) => return Ok(()),
            Err(why) if Instant::now() > end => return Err(why),
            // Polled: nothing announces that the port is open.
            Err(_) => tokio::time::sleep(RETRY).await,
        }
    }
}

/// Kills each daemon of the leader's node in turn under a light load; none of etcd, which has no daemons.
///
/// # Errors
/// A daemon does not run again, or a write is lost.
pub async fn kill_daemons(servers: &Servers, rounds: u32, prefix: &str) -> Result<Vec<Round>, String> {
    let Some(cluster) = servers.cluster() else {
        return Ok(Vec::new());
    };
    let load = Load::start(Plan {
        targets: cluster.nodes.iter().map(|node| node.rest()).collect(),
        clients: 6,
        rate: 100,
        value_bytes: 84,
        prefix: prefix.into(),
    });
    let mut all = Vec::new();
    for _ in 0..rounds {
        for daemon in DAEMONS {
            let round = fail_daemon(cluster, &load, daemon, Role::Leader, Failure::Crash);
            all.push(round.await?);
        }
    }
    let plan = load.plan().clone();
    let summary = load.stop().await;
    let verdict = check(&plan, &summary, cluster.nodes[0].rest()).await?;
    if verdict.lost.is_empty() && verdict.twice.is_empty() && summary.failures.is_empty() {
        return Ok(all);
    }
    Err(format!(
        "{} writes were lost, {} applied twice, {} failed",
        verdict.lost.len(),
        verdict.twice.len(),
        summary.failures.len()
    ))
}
