//! `maree-db-bench footprint`: measures the memory, CPU and disk usage of idle and populated nodes, and their restart
//! times.
//!
//! For each system, the benchmark observes the idle cluster, kills daemons while it is almost empty, populates it, and
//! then restarts nodes and daemons with the full data set.

mod fill;
pub(crate) mod idle;
mod report;
mod restart;

use crate::output::write_json;
use crate::system::{Api, Plan, Servers, check_installed};
use clap::builder::RangedU64ValueParser;
use fill::Filled;
use idle::IdleNode;
use mareedb_testbed::directory::{self, RunDirectory};
use mareedb_testbed::failover::Round;
use restart::Restart;
use serde::Serialize;
use std::path::PathBuf;
use std::time::Duration;

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Systems and APIs to benchmark.
    #[arg(long, value_delimiter = ',', default_values = ["maree-grpc", "etcd"])]
    pub systems: Vec<Api>,
    /// Time to observe the idle nodes, in seconds.
    #[arg(long, default_value_t = 60)]
    pub idle_seconds: u64,
    /// Number of keys to write. Use 0 to stop after the idle phase.
    #[arg(long, default_value_t = 1_000_000)]
    pub keys: u64,
    /// Combined size of a key and its value in bytes. Keys are 16 bytes long.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(16..))]
    pub pair_bytes: u64,
    /// Number of puts per transaction.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=128))]
    pub txn_puts: u64,
    /// Number of concurrent writers.
    #[arg(long, default_value_t = 16, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub clients: usize,
    /// Number of node restarts of each kind: after a graceful stop and after a kill.
    #[arg(long, default_value_t = 3)]
    pub restarts: u32,
    /// Number of times to kill each of the leader's daemons, both before and after writing the keys.
    #[arg(long, default_value_t = 3)]
    pub rounds: u32,
    /// Extra configuration lines for each Maree-DB node, for example `[limits]` followed by the line
    /// `requests_in_flight_max = 256`.
    #[arg(long, default_value = "")]
    pub config: String,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/footprint")]
    pub dir: PathBuf,
    /// Write all results to this file as JSON.
    #[arg(long)]
    pub json: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct SystemResults {
    system: Api,
    idle_ms: u64,
    idle: Vec<IdleNode>,
    /// Results of killing the leader's daemons before the keys are written.
    kills_empty: Vec<Round>,
    filled: Option<Filled>,
    #[serde(rename = "back")]
    restarts: Vec<Restart>,
    /// Results of killing the leader's daemons after the keys are written.
    kills_filled: Vec<Round>,
}

/// Runs all phases and prints the tables.
///
/// # Errors
/// Returns an error if a cluster does not start, a request fails, or a process dies unexpectedly. Partial results are
/// still printed.
pub async fn run(args: &Args) -> Result<(), String> {
    check_installed(&args.systems)?;
    let run_dir = directory::lock_and_empty(&args.dir)?;
    let mut all = Vec::new();
    let result = systems(args, &run_dir, &mut all).await;
    if result.is_ok() || !all.is_empty() {
        report::print(args, &all);
        write_json(args.json.as_deref(), &all)?;
    }
    result
}

async fn systems(args: &Args, run_dir: &RunDirectory, all: &mut Vec<SystemResults>) -> Result<(), String> {
    for system in &args.systems {
        eprintln!("{system}: starting three nodes");
        let mut servers = Servers::start(&Plan::new(*system, &args.config), run_dir).await?;
        let mut figures = measure_idle(args, &servers).await?;
        let result = measure_filled(args, &mut servers, &mut figures).await;
        all.push(figures);
        result?;
        servers.stop().await?;
    }
    Ok(())
}

async fn measure_idle(args: &Args, servers: &Servers) -> Result<SystemResults, String> {
    let time = Duration::from_secs(args.idle_seconds);
    eprintln!("  idle for {time:?}");
    Ok(SystemResults {
        system: servers.api,
        idle_ms: args.idle_seconds * 1000,
        idle: idle::measure(servers, time).await?,
        kills_empty: Vec::new(),
        filled: None,
        restarts: Vec::new(),
        kills_filled: Vec::new(),
    })
}

async fn measure_filled(args: &Args, servers: &mut Servers, figures: &mut SystemResults) -> Result<(), String> {
    if args.keys == 0 {
        return Ok(());
    }
    eprintln!("  killing the leader's daemons, {} rounds", args.rounds);
    figures.kills_empty = restart::kill_daemons(servers, args.rounds, "empty-").await?;
    eprintln!("  writing {} keys", args.keys);
    figures.filled = Some(fill::fill(servers, args).await?);
    eprintln!("  restarting nodes {} times", 2 * args.restarts);
    figures.restarts = restart::restart_nodes(servers, args.restarts).await?;
    eprintln!("  killing the leader's daemons, {} rounds", args.rounds);
    figures.kills_filled = restart::kill_daemons(servers, args.rounds, "filled-").await?;
    Ok(())
}
