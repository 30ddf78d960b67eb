//! `maree-db-bench failover`: injects repeated failures under constant load and measures how long client writes stall.

use crate::local::{LocalCluster, this_server};
use crate::output::to_text;
use clap::builder::RangedU64ValueParser;
use mareedb_testbed::cluster::{Cluster, DAEMONS, DaemonName};
use mareedb_testbed::failover::{
    Failure, Role, Round, fail_daemon, fail_validator, kill_leader_node, median_and_max_ms, median_and_max_stall_ms,
    table,
};
use mareedb_testbed::load::{Load, Plan, check};
use std::path::{Path, PathBuf};
use std::time::Duration;

const RATE: u32 = 400;
const CLIENTS: usize = 12;
/// Number of rounds after which a comparison switches to the other build.
const ROUNDS_PER_TURN: u32 = 3;
/// The daemons start most of their background work on timers of this period, which run from their own start.
const TIMER_PERIOD_MS: u64 = 1_000;

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Number of rounds. Each round kills every daemon once on the leader and once on a follower.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// Writes per second. Defaults to 100 with `--bft`.
    #[arg(long, default_value_t = RATE, default_value_if("bft", "true", "100"), value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: u32,
    /// Number of clients, spread over the nodes. The rate must allow each client at least one write per ten seconds.
    #[arg(long, default_value_t = CLIENTS, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub clients: usize,
    /// Send SIGSTOP instead of SIGKILL.
    #[arg(long)]
    pub stop: bool,
    /// Kill the entire leader node in each round instead of individual daemons.
    #[arg(long)]
    pub nodes: bool,
    /// Run seven nodes in BFT mode. Each round kills every daemon once and counts the failed voting rounds.
    #[arg(long, conflicts_with = "nodes")]
    pub bft: bool,
    /// Split the keys into this many partitions. The leader is then that of the meta group, which issues the tickets.
    #[arg(long, default_value_t = 1, conflicts_with = "bft", value_parser = RangedU64ValueParser::<usize>::new().range(1..=1024))]
    pub partitions: usize,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/failover")]
    pub dir: PathBuf,
}

/// Waits for a part of [`TIMER_PERIOD_MS`], such that consecutive numbers are spread evenly over it.
///
/// A failure and its recovery take about one period. Each failure would otherwise coincide with the first background
/// work of the daemon that was restarted before it, such as storaged's preparation of a log segment.
async fn vary_phase(number: usize) {
    tokio::time::sleep(Duration::from_millis(number as u64 * 618 % TIMER_PERIOD_MS)).await;
}

async fn raft_rounds(args: &Args, cluster: &mut Cluster, load: &Load, failure: Failure) -> Result<(), String> {
    let mut rounds: Vec<Round> = Vec::new();
    for _ in 0..args.rounds {
        if args.nodes {
            rounds.push(kill_leader_node(cluster, load).await?);
            continue;
        }
        for daemon in DAEMONS {
            for role in [Role::Leader, Role::Follower] {
                vary_phase(rounds.len()).await;
                rounds.push(fail_daemon(cluster, load, daemon, role, failure).await?);
            }
        }
    }
    println!("{}", table(&rounds));
    for daemon in DAEMONS.into_iter().chain(["the node"]) {
        for role in [Role::Leader, Role::Follower] {
            let matching: Vec<&Round> =
                rounds.iter().filter(|round| round.daemon == daemon && round.role == role).collect();
            if matching.is_empty() {
                continue;
            }
            let (median, maximum) = median_and_max_stall_ms(&matching);
            let unchanged = matching.iter().filter(|round| round.kept_leader()).count();
            println!(
                "{daemon:<11} {:<9} longest delay per client: median {median:.1} ms, maximum {maximum:.1} ms; leader \
                 unchanged {unchanged}/{}",
                format!("{role:?}").to_lowercase(),
                matching.len()
            );
        }
    }
    Ok(())
}

/// Injects a failure into each node in turn, regardless of which node is the current proposer.
async fn bft_rounds(args: &Args, cluster: &Cluster, load: &Load, failure: Failure) -> Result<(), String> {
    for daemon in DAEMONS {
        let mut rounds = Vec::new();
        for at in (0..cluster.nodes.len()).cycle().take(args.rounds as usize) {
            rounds.push(fail_validator(cluster, load, daemon, at, failure).await?);
        }
        let costing = |which: fn(u64) -> bool| rounds.iter().filter(|round| which(round.rounds_failed)).count();
        let (median, maximum) = median_and_max_ms(rounds.iter().flat_map(|round| &round.stalls_us));
        println!(
            "{daemon:<11} failures that cost 0 voting rounds: {}, 1 round: {}, more: {}; longest delay per client: \
             median {median:.1} ms, maximum {maximum:.1} ms",
            costing(|rounds| rounds == 0),
            costing(|rounds| rounds == 1),
            costing(|rounds| rounds > 1),
        );
    }
    Ok(())
}

fn start_load(cluster: &Cluster, clients: usize, rate: u32) -> Load {
    let targets = cluster.nodes.iter().map(|node| node.rest()).collect();
    Load::start(Plan { targets, clients, rate, value_bytes: 128, prefix: "failover-".into() })
}

/// Kills each daemon of the leader `count` times with each of two builds. Returns their median write pauses per daemon.
///
/// The builds take turns, because the disk's latency drifts.
pub(crate) async fn leader_pauses_ms(
    servers: [&Path; 2],
    dir: &Path,
    count: u32,
) -> Result<[(DaemonName, [f64; 2]); 3], String> {
    let mut rounds = [Vec::new(), Vec::new()];
    for done in (0..count).step_by(ROUNDS_PER_TURN as usize) {
        for (server, rounds) in servers.into_iter().zip(&mut rounds) {
            kill_leader_daemons(server, dir, ROUNDS_PER_TURN.min(count - done), rounds).await?;
        }
    }
    // Use the slowest client of each round, because most clients do not notice the loss of one gatewayd.
    let median = |rounds: &[Round], daemon| {
        let own = rounds.iter().filter(|round| round.daemon == daemon);
        median_and_max_ms(own.filter_map(|round| round.stalls_us.iter().max())).0
    };
    Ok(DAEMONS.map(|daemon| (daemon, rounds.each_ref().map(|rounds| median(rounds, daemon)))))
}

/// Starts a cluster, and kills each daemon of its leader `count` times under the default load.
async fn kill_leader_daemons(server: &Path, dir: &Path, count: u32, rounds: &mut Vec<Round>) -> Result<(), String> {
    let mut local = LocalCluster::start(server, dir).await?;
    let load = start_load(&local.cluster, CLIENTS, RATE);
    for daemon in (0..count).flat_map(|_| DAEMONS) {
        vary_phase(rounds.len()).await;
        rounds.push(fail_daemon(&local.cluster, &load, daemon, Role::Leader, Failure::Crash).await?);
    }
    if let Some(failure) = load.stop().await.failures.first() {
        return Err(format!("a write failed: {failure}"));
    }
    local.cluster.stop_all(Duration::from_secs(20)).map_err(to_text)?;
    Ok(())
}

/// Runs all rounds and prints the results.
///
/// # Errors
/// Returns an error if a daemon does not restart, or if a write fails, is lost or is applied twice.
pub async fn run(args: &Args) -> Result<(), String> {
    if u64::from(args.rate) * 10 < args.clients as u64 {
        return Err(format!(
            "--rate {} is too low for {} clients: a round waits for writes from every client, so each needs at \
             least one write per ten seconds; raise --rate or lower --clients",
            args.rate, args.clients
        ));
    }
    let mut local = LocalCluster::start_with_mode(&this_server()?, &args.dir, args.bft).await?;
    let cluster = &mut local.cluster;
    let boundaries =
        (1..args.partitions).map(|number| format!("failover-{:03}", number * args.clients / args.partitions));
    crate::partitions::split_and_balance(&cluster.nodes, boundaries).await?;
    let load = start_load(cluster, args.clients, args.rate);
    let failure = if args.stop { Failure::Hang } else { Failure::Crash };
    if args.bft {
        bft_rounds(args, cluster, &load, failure).await?;
    } else {
        raft_rounds(args, cluster, &load, failure).await?;
    }
    let plan = load.plan().clone();
    let summary = load.stop().await;
    let verdict = check(&plan, &summary, cluster.nodes[0].rest()).await?;
    println!(
        "total: {} acknowledged, {} read back, {} lost, {} applied twice, {} failed, {} retries after a broken \
         connection; latency p50 {:.1} ms, p99 {:.1} ms",
        summary.acknowledged,
        verdict.found,
        verdict.lost.len(),
        verdict.twice.len(),
        summary.failures.len(),
        summary.retried,
        summary.latency_us.value_at_quantile(0.5) as f64 / 1000.0,
        summary.latency_us.value_at_quantile(0.99) as f64 / 1000.0,
    );
    cluster.stop_all(Duration::from_secs(20)).map_err(to_text)?;
    if verdict.lost.is_empty() && verdict.twice.is_empty() && summary.failures.is_empty() {
        Ok(())
    } else {
        for failure in summary.failures.iter().take(10) {
            println!("failed: {failure}");
        }
        Err("writes were lost, applied twice, or failed".into())
    }
}
