//! Injects daemon and node failures under load, and measures how long they delay client writes.

use crate::cluster::{Cluster, DaemonName, Node};
use crate::http::json_u64;
use crate::load::{Load, Plan, micros};
use nix::sys::signal::Signal;
use serde::Serialize;
use std::time::{Duration, Instant, SystemTime};

/// Selects the node whose daemon fails by its role in the meta group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// The leader.
    Leader,
    /// The node after the leader.
    Follower,
}

/// The effect of one failure on the clients and the cluster.
#[derive(Clone, Debug, Serialize)]
pub struct Round {
    /// The daemon that failed, or `the node` if the whole node was killed.
    pub daemon: DaemonName,
    /// Role of the affected node.
    #[serde(rename = "place")]
    pub role: Role,
    /// Name of the affected node.
    pub node: String,
    /// The time of the failure, for comparison with the nodes' logs.
    #[serde(skip)]
    pub failed_at: SystemTime,
    /// Longest write delay of each client after the failure, in microseconds. Writes that are still pending at the end
    /// count with their delay so far.
    pub stalls_us: Vec<u64>,
    /// Requests that failed in the round.
    pub failed: usize,
    /// Term of the meta group before and after the failure.
    pub term: (u64, u64),
    /// Leader before and after the failure.
    pub leader: (String, String),
    /// The daemon's restart count after the round, as reported by the node.
    pub restarts: u64,
    /// Time in milliseconds until the daemon had a new pid or, if the whole node was killed, until the cluster was
    /// healthy.
    pub restart_ms: u64,
}

impl Round {
    /// Returns the longest delay of any client.
    pub fn stall(&self) -> Duration {
        Duration::from_micros(self.stalls_us.iter().copied().max().unwrap_or(0))
    }
    /// Returns whether the same node has led throughout. A restarted consensusd continues in the next term (RAFT-3).
    pub fn kept_leader(&self) -> bool {
        let returns = self.daemon == "consensusd" && self.role == Role::Leader;
        self.term.0 + u64::from(returns) == self.term.1 && self.leader.0 == self.leader.1
    }
}

/// How a daemon fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The daemon is killed with SIGKILL.
    Crash,
    /// The daemon is stopped with SIGSTOP, which its supervisor must detect.
    Hang,
}

/// Waits until one node leads all groups, so that a failure affects all or none, and until clients have caught up after
/// the last failure. The partitions of a split cluster may have different leaders.
async fn await_steady_state(cluster: &Cluster, load: &Load, limit: Duration) -> Result<(), String> {
    let one_leader = |status: &serde_json::Value| {
        let groups = status["groups"].as_array();
        groups.is_some_and(|groups| {
            let is_split = groups.iter().filter(|group| group["kind"] == "data").count() > 1;
            is_split || groups.iter().all(|group| group["leader"] == status["leader"])
        })
    };
    cluster.await_status(limit, one_leader).await?;
    await_quick_writes(load, limit).await
}

async fn await_quick_writes(load: &Load, limit: Duration) -> Result<(), String> {
    let caught_up = Duration::from_millis(200);
    let started = Instant::now();
    loop {
        load.take_longest_delays();
        tokio::time::sleep(Duration::from_millis(300)).await;
        if load.take_longest_delays().into_iter().all(|delay| delay < caught_up) {
            return Ok(());
        }
        if started.elapsed() > limit {
            return Err(format!(
                "writes still take longer than {caught_up:?} after waiting {limit:?}: this machine or its disk is \
                 busy; try a lower --rate"
            ));
        }
    }
}

/// Returns the number of acknowledged writes per client that complete a round: ten seconds' worth, clamped to between
/// two and eight.
fn writes_per_client(plan: &Plan) -> u64 {
    (10 * u64::from(plan.rate) / plan.clients.max(1) as u64).clamp(2, 8)
}

/// Waits until each `counted` client has [`writes_per_client`] more acknowledged writes, so that no write from the time
/// of the failure is still pending. Skips clients that stopped with an error. Returns `false` if `deadline` passes
/// first.
async fn writes_resume(load: &Load, deadline: Instant, counted: impl Fn(usize) -> bool) -> bool {
    let (before, more) = (load.acknowledged_by_client(), writes_per_client(load.plan()));
    while !all_advanced(&before, &load.acknowledged_by_client(), more, &counted) {
        if Instant::now() > deadline {
            return false;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    true
}

/// Returns whether each `counted` client has at least `more` additional acknowledged writes since `before`. Clients
/// that have stopped are `None` and are skipped.
fn all_advanced(before: &[Option<u64>], now: &[Option<u64>], more: u64, counted: impl Fn(usize) -> bool) -> bool {
    let mut clients = before.iter().zip(now).enumerate();
    clients.all(|(client, both)| match both {
        (Some(before), Some(now)) if counted(client) => *now >= before + more,
        _ => true,
    })
}

/// Injects a daemon failure, and waits until the daemon has restarted and writes have resumed. Returns the time of
/// the failure and each client's longest delay.
async fn inject_failure(
    node: &Node,
    load: &Load,
    daemon: DaemonName,
    failure: Failure,
    limit: Duration,
) -> Result<(Instant, Vec<u64>), String> {
    load.take_longest_delays();
    let signal = match failure {
        Failure::Crash => Signal::SIGKILL,
        Failure::Hang => Signal::SIGSTOP,
    };
    let pid = node.signal_daemon(daemon, signal).ok_or_else(|| format!("{}: {daemon} is not running", node.name))?;
    let failed_at = Instant::now();
    // The round lasts at least 700 ms.
    if !writes_resume(load, failed_at + limit, |_| true).await {
        return Err(format!(
            "some clients did not resume writing within {limit:?} after the failure of {daemon} on {}\n{}",
            node.name,
            node.log_tail()
        ));
    }
    tokio::time::sleep_until((failed_at + Duration::from_millis(700)).into()).await;
    // Polling the processes any earlier would take CPU time from the restart that is being measured.
    node.await_restart(daemon, pid, limit).await?;
    let stalls_us = load.take_longest_delays().into_iter().map(micros).collect();
    Ok((failed_at, stalls_us))
}

/// The effect of one failure on a cluster in BFT mode.
#[derive(Clone, Debug, Serialize)]
pub struct BftRound {
    /// The daemon that failed.
    pub daemon: DaemonName,
    /// Name of the affected node.
    pub node: String,
    /// Longest delay of a write for each client, in microseconds.
    pub stalls_us: Vec<u64>,
    /// Number of voting rounds that decided no block, as counted by the next node.
    pub rounds_failed: u64,
}

/// Like [`fail_daemon`], but for the validator at `index` in a BFT cluster.
///
/// # Errors
/// Returns an error if the daemon does not restart or the cluster does not become healthy within 30 s.
pub async fn fail_validator(
    cluster: &Cluster,
    load: &Load,
    daemon: DaemonName,
    index: usize,
    failure: Failure,
) -> Result<BftRound, String> {
    let limit = Duration::from_secs(30);
    let (node, watcher) = (&cluster.nodes[index], &cluster.nodes[(index + 1) % cluster.nodes.len()]);
    let rounds_failed = async || {
        cluster.await_healthy(limit).await?;
        await_quick_writes(load, limit).await?;
        let status = watcher.get_json("/v1/bft").await?;
        json_u64(&status["rounds_failed"])
            .ok_or_else(|| format!("{}: no rounds_failed in /v1/bft: {status}", watcher.name))
    };
    let before = rounds_failed().await?;
    let (_, stalls_us) = inject_failure(node, load, daemon, failure, limit).await?;
    Ok(BftRound {
        daemon,
        node: node.name.clone(),
        stalls_us,
        rounds_failed: rounds_failed().await?.saturating_sub(before),
    })
}

/// Injects a daemon failure under `load`, and waits until the daemon has restarted and all clients can write again.
///
/// # Errors
/// Returns an error if the daemon does not restart or the cluster does not become healthy within 30 s.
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
    let leader = cluster.leader().await.ok_or("no node reports a leader")?;
    let index = match role {
        Role::Leader => leader,
        Role::Follower => (leader + 1) % cluster.nodes.len(),
    };
    let node = &cluster.nodes[index];
    let watcher = &cluster.nodes[(index + 1) % cluster.nodes.len()];
    let before = watcher.get_json("/v1/cluster").await?;
    let failed_before = load.failed();
    let (failed_at, stalls_us) = inject_failure(node, load, daemon, failure, limit).await?;
    cluster.await_healthy(limit).await?;
    let after = watcher.get_json("/v1/cluster").await?;
    let status = node.get_json("/v1/node").await?;
    let since_failure_ms = u64::try_from(failed_at.elapsed().as_millis()).unwrap_or(u64::MAX);
    let (restarts, uptime_ms) = status["daemons"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|entry| entry["name"] == daemon)
        .and_then(|entry| json_u64(&entry["restarts"]).zip(json_u64(&entry["uptime_ms"])))
        .ok_or_else(|| format!("{}: no {daemon} in /v1/node: {status}", node.name))?;
    let name = |status: &serde_json::Value| status["leader"].as_str().unwrap_or("none").to_owned();
    Ok(Round {
        daemon,
        role,
        node: node.name.clone(),
        failed_at: SystemTime::now() - failed_at.elapsed(),
        stalls_us,
        failed: load.failed() - failed_before,
        term: (json_u64(&before["term"]).unwrap_or(0), json_u64(&after["term"]).unwrap_or(0)),
        leader: (name(&before), name(&after)),
        restarts,
        restart_ms: since_failure_ms.saturating_sub(uptime_ms),
    })
}

/// Kills the entire leader node, waits until writes resume through the other nodes, and restarts it.
///
/// # Errors
/// Returns an error if no new leader is elected or the cluster does not become healthy within 30 s.
pub async fn kill_leader_node(cluster: &mut Cluster, load: &Load) -> Result<Round, String> {
    let limit = Duration::from_secs(30);
    cluster.await_healthy(limit).await?;
    await_steady_state(cluster, load, limit).await?;
    let index = cluster.leader().await.ok_or("no node reports a leader")?;
    let count = cluster.nodes.len();
    let watcher = (index + 1) % count;
    let before = cluster.nodes[watcher].get_json("/v1/cluster").await?;
    let failed_before = load.failed();
    load.take_longest_delays();
    let failed_at = Instant::now();
    cluster.nodes[index].kill9().map_err(|error| error.to_string())?;
    // Client `n` uses node `n % count`. Clients of the killed node cannot write.
    let counted = |client: usize| client % count != index;
    if !writes_resume(load, failed_at + limit, counted).await {
        return Err(format!(
            "clients of the other nodes did not resume writing within {limit:?} after {} was killed",
            cluster.nodes[index].name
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
    cluster.nodes[index].start().map_err(|error| error.to_string())?;
    cluster.await_healthy(limit).await?;
    let restart_ms = u64::try_from(failed_at.elapsed().as_millis()).unwrap_or(u64::MAX);
    let name = |status: &serde_json::Value| status["leader"].as_str().unwrap_or("none").to_owned();
    let term = |status: &serde_json::Value| json_u64(&status["term"]).unwrap_or(0);
    Ok(Round {
        daemon: "the node",
        role: Role::Leader,
        node: cluster.nodes[index].name.clone(),
        failed_at: SystemTime::now() - failed_at.elapsed(),
        stalls_us,
        failed: load.failed() - failed_before,
        term: (term(&before), term(&after)),
        leader: (name(&before), name(&after)),
        restarts: 0,
        restart_ms,
    })
}

/// Formats the rounds as a table with one line per round.
pub fn table(rounds: &[Round]) -> String {
    let mut text = format!(
        "  {:<12} {:<7} {:>9} {:>11} {:>7} {:>12} {:>17} {:>9}\n",
        "killed", "node", "recovery", "max stall", "failed", "term", "leader", "restarts"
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

/// Returns the median and maximum of the clients' longest delays in `rounds`, in milliseconds.
pub fn median_and_max_stall_ms(rounds: &[&Round]) -> (f64, f64) {
    median_and_max_ms(rounds.iter().flat_map(|round| &round.stalls_us))
}

/// Returns the median and maximum of `delays_us`, in milliseconds.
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
    fn every_client_must_advance_unless_it_stopped_or_lost_its_node() {
        let before = [Some(10), Some(20), None, Some(5)];
        let all = |_| true;
        let now = [Some(18), Some(100), None, Some(5)];
        assert!(!all_advanced(&before, &now, 8, all), "the last client has not advanced");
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
