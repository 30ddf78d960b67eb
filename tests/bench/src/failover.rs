//! `maree-db-bench failover`: many failures under a constant load, and the delays of clients' writes.

use crate::local::LocalCluster;
use clap::builder::RangedU64ValueParser;
use mareedb_testbed::cluster::{Cluster, DAEMONS};
use mareedb_testbed::failover::{
    BftRound, Failure, Role, Round, fail_daemon, fail_validator, kill_leader_node, median_and_max_ms,
    median_and_max_stall_ms, table,
};
use mareedb_testbed::load::{Load, Plan, check};
use std::path::PathBuf;
use std::time::Duration;

/// Options of the measurement.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Rounds; each kills every daemon once on the leader and once on a follower.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// Writes a second; with `--bft` 100.
    #[arg(long, default_value_t = 400, default_value_if("bft", "true", "100"), value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: u32,
    /// Clients, spread over the nodes; each needs a write in ten seconds.
    #[arg(long, default_value_t = 12, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub clients: usize,
    /// SIGSTOP instead of kill -9.
    #[arg(long)]
    pub stop: bool,
    /// Kills the leader's whole node in each round, instead of daemons.
    #[arg(long)]
    pub nodes: bool,
    /// Seven nodes in BFT mode. Each round kills every daemon once, and the failed rounds of votes are counted.
    #[arg(long, conflicts_with = "nodes")]
    pub bft: bool,
    /// Directory for data and logs, made anew.
    #[arg(long, default_value = "target/failover")]
    pub dir: PathBuf,
    /// Writes all rounds as JSON to this file.
    #[arg(long)]
    pub json: Option<PathBuf>,
}

#[allow(clippy::print_stdout, reason = "its output is its purpose")]
async fn raft_rounds(args: &Args, cluster: &mut Cluster, load: &Load, failure: Failure) -> Result<Vec<Round>, String> {
    let mut rounds: Vec<Round> = Vec::new();
    for _ in 0..args.rounds {
        if args.nodes {
            rounds.push(kill_leader_node(cluster, load).await?);
            continue;
        }
        for daemon in DAEMONS {
            for role in [Role::Leader, Role::Follower] {
                let round = fail_daemon(cluster, load, daemon, role, failure).await?;
                rounds.push(round);
            }
        }
    }
    println!("{}", table(&rounds));
    for daemon in DAEMONS.into_iter().chain(["the node"]) {
        for role in [Role::Leader, Role::Follower] {
            let some: Vec<&Round> =
                rounds.iter().filter(|round| round.daemon == daemon && round.role == role).collect();
            if some.is_empty() {
                continue;
            }
            let (median, maximum) = median_and_max_stall_ms(&some);
            let unchanged = some.iter().filter(|round| round.kept_leader()).count();
            println!(
                "{daemon:<11} {:<9} longest delay a client: median {median:.1} ms, maximum {maximum:.1} ms; \
                 term and leader unchanged {unchanged}/{}",
                format!("{role:?}").to_lowercase(),
                some.len()
            );
        }
    }
    Ok(rounds)
}

/// The nodes take turns. Each is struck at any moment, whoever proposes.
#[allow(clippy::print_stdout, reason = "its output is its purpose")]
async fn bft_rounds(args: &Args, cluster: &Cluster, load: &Load, failure: Failure) -> Result<Vec<BftRound>, String> {
    let mut rounds = Vec::new();
    for daemon in DAEMONS {
        let first = rounds.len();
        for at in (0..cluster.nodes.len()).cycle().take(args.rounds as usize) {
            rounds.push(fail_validator(cluster, load, daemon, at, failure).await?);
        }
        let own = &rounds[first..];
        let costing = |which: fn(u64) -> bool| own.iter().filter(|round| which(round.rounds_failed)).count();
        let (median, maximum) = median_and_max_ms(own.iter().flat_map(|round| &round.stalls_us));
        println!(
            "{daemon:<11} cost no round {} times, one {}, more {}; longest delay a client: median {median:.1} ms, maximum {maximum:.1} ms",
            costing(|rounds| rounds == 0),
            costing(|rounds| rounds == 1),
            costing(|rounds| rounds > 1),
        );
    }
    Ok(rounds)
}

/// Runs the rounds, prints the table and the figures.
///
/// # Errors
/// A daemon did not come back, or a write was lost, applied twice or failed.
#[allow(clippy::print_stdout, reason = "its output is its purpose")]
pub async fn run(args: &Args) -> Result<(), String> {
    let to_text = |error: std::io::Error| error.to_string();
    if u64::from(args.rate) * 10 < args.clients as u64 {
        return Err(format!(
            "--rate {} is less than a write in ten seconds for each of {} clients, and a round waits for writes of all",
            args.rate, args.clients
        ));
    }
    let mut local = if args.bft {
        LocalCluster::start_bft(&args.dir).await?
    } else {
        LocalCluster::start(3, &args.dir, "").await?
    };
    let cluster = &mut local.cluster;
    let load = Load::start(Plan {
        targets: cluster.nodes.iter().map(|node| node.rest()).collect(),
        clients: args.clients,
        rate: args.rate,
        value_bytes: 128,
        prefix: "failover-".into(),
    });
    let failure = if args.stop { Failure::Hang } else { Failure::Crash };
    let json = if args.bft {
        serde_json::to_string_pretty(&bft_rounds(args, cluster, &load, failure).await?)
    } else {
        serde_json::to_string_pretty(&raft_rounds(args, cluster, &load, failure).await?)
    };
    let plan = load.plan().clone();
    let summary = load.stop().await;
    let verdict = check(&plan, &summary, cluster.nodes[0].rest()).await?;
    println!(
        "all: {} acknowledged, {} read back, {} lost, {} applied twice, {} failed, {} repeats after a broken \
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
    if let Some(path) = &args.json {
        let text = json.map_err(|error| error.to_string())?;
        std::fs::write(path, text).map_err(to_text)?;
    }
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
