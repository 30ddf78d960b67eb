//! Failures of a daemon or a node under load, and how long they delay clients' writes.

use crate::cluster::{Cluster, DaemonName, Node};
use crate::http::json_u64;
use crate::load::{Load, Plan, micros};
use nix::sys::signal::Signal;
use serde::Serialize;
use std::time::{Duration, Instant};

/// The node whose daemon fails, by its role in the meta group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// The leader.
    Leader,
    /// The node after the leader.
    Follower,
}

/// What one failure did to the clients and the cluster.
#[derive(Clone, Debug, Serialize)]
pub struct Round {
    /// The daemon that failed; `the node`: all of them.
    pub daemon: DaemonName,
    /// Whether that node led.
    #[serde(rename = "place")]
    pub role: Role,
    /// Name of that node.
    pub node: String,
    /// Longest delay of a write for each client after the failure, in microseconds; writes that still wait at the end count with their age.
    pub stalls_us: Vec<u64>,
    /// Requests that failed in the round.
    pub failed: usize,
    /// Term of the meta group before and after.
    pub term: (u64, u64),
    /// Leader before and after.
    pub leader: (String, String),
    /// The node's count of that daemon's restarts, after the round.
    pub restarts: u64,
    /// Milliseconds until the daemon had a new pid, or, after the end of a whole node, until the cluster was healthy.
    pub restart_ms: u64,
}

impl Round {
    /// The longest delay of any client.
    pub fn stall(&self) -> Duration {
        Duration::from_micros(self.stalls_us.iter().copied().max().unwrap_or(0))
    }
    /// Whether the round changed neither the leader nor the term.
    pub fn kept_leader(&self) -> bool {
        self.term.0 == self.term.1 && self.leader.0 == self.leader.1
    }
}

/// How a daemon fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// It is killed with SIGKILL.
    Crash,
    /// It is stopped with SIGSTOP, which its supervisor has to notice.
    Hang,
}

/// Waits until one node leads all groups, so that a failure affects all or none, and until clients have caught up after the last failure.
async fn await_steady_state(cluster: &Cluster, load: &Load, limit: Duration) -> Result<(), String> {
    let one_leader = |status: &serde_json::Value| {
        let groups = status["groups"].as_array();
        groups.is_some_and(|groups| groups.iter().all(|group| group["leader"] == status["leader"]))
    };
    cluster.await_status(limit, one_leader).await?;
    await_quick_writes(load, limit).await
}

async fn await_quick_writes(load: &Load, limit: Duration) -> Result<(), String> {
    let caught_up = Duration::from_millis(200);
    let began = Instant::now();
    loop {
        load.take_longest_delays();
        tokio::time::sleep(Duration::from_millis(300)).await;
        if load.take_longest_delays().into_iter().all(|delay| delay < caught_up) {
            return Ok(());
        }
        if began.elapsed() > limit {
            return Err(format!(
                "writes still take longer than {caught_up:?} after {limit:?}: this machine or its disk is busy; fewer writes may help (--rate)"
            ));
        }
    }
}

/// Writes of each client that end a round when they are acknowledged: those of ten seconds, but two to eight.
fn writes_per_client(plan: &Plan) -> u64 {
    (10 * u64::from(plan.rate) / plan.clients.max(1) as u64).clamp(2, 8)
}

/// Waits until each `counted` client has [`writes_per_client`] more writes acknowledged, so that none from the time of the failure still waits.
/// Clients that ended with an error are skipped. `false`: it takes until `end`.
async fn writes_resume(load: &Load, end: Instant, counted: impl Fn(usize) -> bool) -> bool {
    let (before, more) = (load.acknowledged_by_client(), writes_per_client(load.plan()));
    while !all_advanced(&before, &load.acknowledged_by_client(), more, &counted) {
        if Instant::now() > end {
            return false;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    true
}

/// Whether each `counted` client has `more` writes acknowledged than `before`; `None`: it has ended.
fn all_advanced(before: &[Option<u64>], now: &[Option<u64>], more: u64, counted: impl Fn(usize) -> bool) -> bool {
    let mut clients = before.iter().zip(now).enumerate();
    clients.all(|(client, both)| match both {
        (Some(before), Some(now)) if counted(client) => *now >= before + more,
        _ => true,
    })
}

/// Lets a daemon fail, and waits until it and the writes are back. Returns the milliseconds until its restart, and each client's longest delay.
async fn strike(
    node: &Node,
    load: &Load,
    daemon: DaemonName,
    failure: Failure,
    limit: Duration,
) -> Result<(u64, Vec<u64>), String> {
    load.take_longest_delays();
    let signal = match failure {
        Failure::Crash => Signal::SIGKILL,
        Failure::Hang => Signal::SIGSTOP,
    };
    let failed_at = Instant::now();
    let pid = node.signal_daemon(daemon, signal).ok_or_else(|| format!("{}: {daemon} does not run", node.name))?;
    node.await_restart(daemon, pid, limit).await?;
    let restart_ms = u64::try_from(failed_at.elapsed().as_millis()).unwrap_or(u64::MAX);
    // The round lasts at least 700 ms.
    if !writes_resume(load, failed_at + limit, |_| true).await {
        return Err(format!(
            "writes of all clients do not flow {limit:?} after {daemon} of {} was struck\n{}",
            node.name,
            node.log_tail()
        ));
    }
    tokio::time::sleep_until((failed_at + Duration::from_millis(700)).into()).await;
    let stalls_us = load.take_longest_delays().into_iter().map(micros).collect();
    Ok((restart_ms, stalls_us))
}

/// What one failure did to a cluster in BFT mode.
#[derive(Clone, Debug, Serialize)]
pub struct BftRound {
    /// The daemon that failed.
    pub daemon: DaemonName,
    /// Name of its node.
    pub node: String,
    /// Longest delay of a write for each client, in microseconds.
    pub stalls_us: Vec<u64>,
    /// Rounds of votes that decided no block, as the next node has counted them.
    pub rounds_failed: u64,
}

/// As [`fail_daemon`], for the validator at this place of a cluster in BFT mode.
///
/// # Errors
/// The daemon did not come back, or the cluster did not become healthy again, in 30 s.
pub async fn fail_validator(
    cluster: &Cluster,
    load: &Load,
    daemon: DaemonName,
    at: usize,
    failure: Failure,
) -> Result<BftRound, String> {
    let limit = Duration::from_secs(30);
    let (node, watcher) = (&cluster.nodes[at], &cluster.nodes[(at + 1) % cluster.nodes.len()]);
    let rounds_failed = async || {
        cluster.await_healthy(limit).await?;
        await_quick_writes(load, limit).await?;
        let status = watcher.get_json("/v1/bft").await?;
        json_u64(&status["rounds_failed"])
            .ok_or_else(|| format!("{}: no rounds_failed in /v1/bft: {status}", watcher.name))
    };
    let before = rounds_failed().await?;
    let (_, stalls_us) = strike(node, load, daemon, failure, limit).await?;
    Ok(BftRound {
        daemon,
        node: node.name.clone(),
        stalls_us,
        rounds_failed: rounds_failed().await?.saturating_sub(before),
    })
}

/// Lets a daemon fail under `load`, and waits until it and all clients' writes work again.
///
/// # Errors
/// The daemon did not come back, or the cluster did not become healthy again, in 30 s.
pub async fn fail_daemon(
    cluster: &Cluster,
    load: &Load,
    daemon: DaemonName,
    role: Role,
    failure: Failure,
) -> Result<Round, String> {
    let limit = Duration::from_secs(30);
    cluster.await_healthy(limit).await?;
    await_steady_state(cluster, load, limit).await?;
    let leader = cluster.leader().await.ok_or("nobody knows a leader")?;
    let at = match role {
        Role::Leader => leader,
        Role::Follower => (leader + 1) % cluster.nodes.len(),
    };
    let node = &cluster.nodes[at];
    let watcher = &cluster.nodes[(at + 1) % cluster.nodes.len()];
    let before = watcher.get_json("/v1/cluster").await?;
    let failed_before = load.failed();
    let (restart_ms, stalls_us) = strike(node, load, daemon, failure, limit).await?;
    cluster.await_healthy(limit).await?;
    let after = watcher.get_json("/v1/cluster").await?;
    let status = node.get_json("/v1/node").await?;
    let restarts = status["daemons"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|entry| entry["name"] == daemon)
        .and_then(|entry| json_u64(&entry["restarts"]))
        .ok_or_else(|| format!("{}: no {daemon} in /v1/node: {status}", node.name))?;
    let name = |status: &serde_json::Value| status["leader"].as_str().unwrap_or("none").to_owned();
    Ok(Round {
        daemon,
        role,
        node: node.name.clone(),
        stalls_us,
        failed: load.failed() - failed_before,
        term: (json_u64(&before["term"]).unwrap_or(0), json_u64(&after["term"]).unwrap_or(0)),
        leader: (name(&before), name(&after)),
        restarts,
        restart_ms,
    })
}

/// Kills the leader's whole node, waits until writes flow through the others, and starts it again.
///
/// # Errors
/// No new leader, or no healthy cluster, in 30 s.
pub async fn kill_leader_node(cluster: &mut Cluster, load: &Load) -> Result<Round, String> {
    let limit = Duration::from_secs(30);
    cluster.await_healthy(limit).await?;
    await_steady_state(cluster, load, limit).await?;
    let at = cluster.leader().await.ok_or("nobody knows a leader")?;
    let count = cluster.nodes.len();
    let watcher = (at + 1) % count;
    let before = cluster.nodes[watcher].get_json("/v1/cluster").await?;
    let failed_before = load.failed();
    load.take_longest_delays();
    let failed_at = Instant::now();
    cluster.nodes[at].kill9().map_err(|error| error.to_string())?;
    // Client `n` uses node `n % count`; those of the dead node cannot write.
    let counted = |client: usize| client % count != at;
    if !writes_resume(load, failed_at + limit, counted).await {
        return Err(format!(
            "writes of the others' clients do not flow {limit:?} after {} was killed",
            cluster.nodes[at].name
        ));
    }
    let stalls_us = load
        .take_longest_delays()
        .into_iter()
        .enumerate()
        .filter(|(client, _)| counted(*client))
        .map(|(_, stall)| micros(stall))
        .collect();
    let after = cluster.nodes[watcher].get_json("/v1/cluster").await?;
    cluster.nodes[at].start().map_err(|error| error.to_string())?;
    cluster.await_healthy(limit).await?;
    let restart_ms = u64::try_from(failed_at.elapsed().as_millis()).unwrap_or(u64::MAX);
    let name = |status: &serde_json::Value| status["leader"].as_str().unwrap_or("none").to_owned();
    let term = |status: &serde_json::Value| json_u64(&status["term"]).unwrap_or(0);
    Ok(Round {
        daemon: "the node",
        role: Role::Leader,
        node: cluster.nodes[at].name.clone(),
        stalls_us,
        failed: load.failed() - failed_before,
        term: (term(&before), term(&after)),
        leader: (name(&before), name(&after)),
        restarts: 0,
        restart_ms,
    })
}

/// Rounds as a table, one line for each.
pub fn table(rounds: &[Round]) -> String {
    let mut text = format!(
        "  {:<12} {:<7} {:>9} {:>11} {:>7} {:>12} {:>17} {:>9}\n",
        "killed", "node", "back in", "stall max", "failed", "term", "leader", "restarts"
    );
    for round in rounds {
        text += &format!(
            "  {:<12} {:<7} {:>6} ms {:>8.0} ms {:>7} {:>12} {:>17} {:>9}\n",
            round.daemon,
            round.node,
            round.restart_ms,
            round.stall().as_secs_f64() * 1000.0,
            round.failed,
            format!("{} -> {}", round.term.0, round.term.1),
            format!("{} -> {}", round.leader.0, round.leader.1),
            round.restarts,
        );
    }
    text
}

/// Median and maximum, in milliseconds, of the clients' longest delays in these rounds.
pub fn median_and_max_stall_ms(rounds: &[&Round]) -> (f64, f64) {
    median_and_max_ms(rounds.iter().flat_map(|round| &round.stalls_us))
}

/// The same of any delays in microseconds.
pub fn median_and_max_ms<'a>(delays_us: impl Iterator<Item = &'a u64>) -> (f64, f64) {
    let mut all: Vec<u64> = delays_us.copied().collect();
    all.sort_unstable();
    let ms = |us: Option<&u64>| us.map_or(0.0, |us| *us as f64 / 1000.0);
    (ms(all.get(all.len() / 2)), ms(all.last()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_client_has_to_advance_but_those_that_ended_or_lost_their_node() {
        let before = [Some(10), Some(20), None, Some(5)];
        let all = |_| true;
        let now = [Some(18), Some(100), None, Some(5)];
        assert!(!all_advanced(&before, &now, 8, all), "the last one waits");
        assert!(all_advanced(&before, &now, 8, |client| client != 3));
        let ended = [Some(18), Some(28), None, None];
        assert!(all_advanced(&before, &ended, 8, all));
        let one_less = [Some(17), Some(28), None, None];
        assert!(!all_advanced(&before, &one_less, 8, all));
    }

    #[test]
    fn a_slow_load_does_not_make_rounds_exceed_their_limit() {
        let plan = |clients, rate| Plan { targets: Vec::new(), clients, rate, value_bytes: 1, prefix: String::new() };
        assert_eq!(writes_per_client(&plan(12, 400)), 8);
        assert_eq!(writes_per_client(&plan(6, 3)), 5);
        assert_eq!(writes_per_client(&plan(6, 1)), 2);
        assert_eq!(writes_per_client(&plan(0, 1)), 8);
    }
}
