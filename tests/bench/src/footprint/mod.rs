//! `maree-db-bench footprint`: memory, CPU time and disk space of idle and filled nodes, and durations of restarts.
//!
//! Phases of each system's cluster: idle, daemons killed with hardly any data, filled, nodes and daemons restarted with all the data.

mod fill;
pub(crate) mod idle;
mod report;
mod restart;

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

/// Options of the measurement.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Systems and their APIs.
    #[arg(long, value_delimiter = ',', default_values = ["maree-grpc", "etcd"])]
    pub systems: Vec<Api>,
    /// Seconds that the nodes are left alone and watched.
    #[arg(long, default_value_t = 60)]
    pub idle_seconds: u64,
    /// Keys that are written; 0: the measurement ends before.
    #[arg(long, default_value_t = 1_000_000)]
    pub keys: u64,
    /// Bytes of a key and its value together; the key takes 16.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(16..))]
    pub pair_bytes: u64,
    /// Puts in a transaction.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=128))]
    pub txn_puts: u64,
    /// Clients that write at the same time.
    #[arg(long, default_value_t = 16, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub clients: usize,
    /// How often a node is stopped, and how often it is killed.
    #[arg(long, default_value_t = 3)]
    pub restarts: u32,
    /// How often each daemon of the leader is killed, empty and filled.
    #[arg(long, default_value_t = 3)]
    pub rounds: u32,
    /// Lines for the configuration of each node of Maree-DB, for example `[limits]` and, below it, `requests_in_flight_max = 256`.
    #[arg(long, default_value = "")]
    pub config: String,
    /// Directory for data and logs, made anew.
    #[arg(long, default_value = "target/footprint")]
    pub dir: PathBuf,
    /// Writes all figures as JSON to this file.
    #[arg(long)]
    pub json: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct Figures {
    system: Api,
    idle_ms: u64,
    idle: Vec<IdleNode>,
    /// Kills of the leader's daemons before the keys are written.
    kills_empty: Vec<Round>,
    filled: Option<Filled>,
    #[serde(rename = "back")]
    restarts: Vec<Restart>,
    /// Kills of the leader's daemons with all keys there.
    kills_filled: Vec<Round>,
}

/// Runs everything and prints the tables.
///
/// # Errors
/// A cluster does not start, a request fails, or a process dies that was not killed. What was measured before is printed all the same.
pub async fn run(args: &Args) -> Result<(), String> {
    check_installed(&args.systems)?;
    let run_dir = directory::lock_and_empty(&args.dir)?;
    let mut all = Vec::new();
    let done = systems(args, &run_dir, &mut all).await;
    if done.is_ok() || !all.is_empty() {
        report::print(args, &all);
        if let Some(path) = &args.json {
            let text = serde_json::to_string_pretty(&all).map_err(|error| error.to_string())?;
            std::fs::write(path, text).map_err(|error| error.to_string())?;
        }
    }
    done
}

async fn systems(args: &Args, run_dir: &RunDirectory, all: &mut Vec<Figures>) -> Result<(), String> {
    for system in &args.systems {
        eprintln!("{system}: three nodes start");
        let mut servers = Servers::start(&Plan::new(*system, &args.config), run_dir).await?;
        let mut figures = measure_idle(args, &servers).await?;
        let done = measure_filled(args, &mut servers, &mut figures).await;
        all.push(figures);
        done?;
        servers.stop().await?;
    }
    Ok(())
}

async fn measure_idle(args: &Args, servers: &Servers) -> Result<Figures, String> {
    let time = Duration::from_secs(args.idle_seconds);
    eprintln!("  idle for {time:?}");
    Ok(Figures {
        system: servers.api,
        idle_ms: args.idle_seconds * 1000,
        idle: idle::measure(servers, time).await?,
        kills_empty: Vec::new(),
        filled: None,
        restarts: Vec::new(),
        kills_filled: Vec::new(),
    })
}

async fn measure_filled(args: &Args, servers: &mut Servers, figures: &mut Figures) -> Result<(), String> {
    if args.keys == 0 {
        return Ok(());
    }
    eprintln!("  daemons of the leader are killed, {} rounds", args.rounds);
    figures.kills_empty = restart::kill_daemons(servers, args.rounds, "empty-").await?;
    eprintln!("  {} keys are written", args.keys);
    figures.filled = Some(fill::fill(servers, args).await?);
    eprintln!("  nodes are ended and started, {} times", 2 * args.restarts);
    figures.restarts = restart::restart_nodes(servers, args.restarts).await?;
    eprintln!("  daemons of the leader are killed, {} rounds", args.rounds);
    figures.kills_filled = restart::kill_daemons(servers, args.rounds, "filled-").await?;
    Ok(())
}
