//! Measures how long nodes and daemons take to serve again after being stopped or killed.

use crate::system::{Client, Servers, Stop};
use mareedb_testbed::cluster::DAEMONS;
use mareedb_testbed::failover::{Failure, Role, Round, fail_daemon};
use mareedb_testbed::load::{Load, Plan, check, micros};
use serde::Serialize;
use std::time::{Duration, Instant};

/// Maximum time for a restarted node to serve requests.
const RESTART_LIMIT: Duration = Duration::from_secs(60);
/// Interval between attempts to read from a restarted node.
const RETRY: Duration = Duration::from_millis(5);

/// One restart of a node.
#[derive(Debug, Serialize)]
pub struct Restart {
    /// Index of the node.
    pub node: usize,
    /// Whether the node was stopped with SIGTERM, as opposed to having all its processes killed.
    pub graceful: bool,
    /// Time until all of the node's processes had exited.
    pub end_us: u64,
    /// Time from starting the node until it served a linearizable read.
    pub read_us: u64,
}

/// Restarts nodes in turn. Each of the `times` iterations stops a node once gracefully and once with SIGKILL.
///
/// # Errors
/// Returns an error if a node does not serve requests after its restart.
pub async fn restart_nodes(servers: &mut Servers, times: u32) -> Result<Vec<Restart>, String> {
    let mut all = Vec::new();
    for time in 0..times as usize {
        for stop_mode in [Stop::Graceful, Stop::Kill] {
            let node = time % servers.count();
            let started = Instant::now();
            servers.stop_node(node, stop_mode).await?;
            let end_us = micros(started.elapsed());
            // Wait until the other nodes serve without this one, so that it has log entries to catch up on.
            await_read(servers, (node + 1) % servers.count()).await?;
            let started = Instant::now();
            servers.start_node(node)?;
            await_read(servers, node).await?;
            let read_us = micros(started.elapsed());
            eprintln!("  node {node}, {stop_mode:?}: serving again after {} ms", read_us / 1000);
            all.push(Restart { node, graceful: stop_mode == Stop::Graceful, end_us, read_us });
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

/// Waits until a node serves a linearizable read.
async fn await_read(servers: &Servers, node: usize) -> Result<(), String> {
    let deadline = Instant::now() + RESTART_LIMIT;
    loop {
        let read = async {
            let mut client = Client::connect(servers.api, servers.addrs[node]).await?;
            client.get("first".into()).await
        };
        match read.await {
            Ok(()) => return Ok(()),
            Err(reason) if Instant::now() > deadline => return Err(reason),
            // Poll, because there is no notification when the port opens.
            Err(_) => tokio::time::sleep(RETRY).await,
        }
    }
}

/// Kills each of the leader's daemons in turn under a light load. Does nothing for etcd, which has no daemons.
///
/// # Errors
/// Returns an error if a daemon does not restart or a write is lost.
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
