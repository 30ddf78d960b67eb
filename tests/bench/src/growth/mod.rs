//! `maree-db-bench growth`: what a get, a put and the first key of a queue cost with few keys, with many, and behind many deletions.
//!
//! The data grows in stages on one cluster. At each stage the same loads are measured with each number of processors that the nodes are told of.

mod cores;
mod queue;
mod report;

use crate::bulk::{self, Writing};
use crate::system::{Api, Figures, GrpcClient, Operation, Plan, Servers, Workload, connect, measure_with};
use clap::builder::RangedU64ValueParser;
use cores::Cores;
use mareedb_testbed::directory::{self, RunDirectory};
use queue::FirstLook;
use serde::Serialize;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const OPERATIONS: [Operation; 3] = [Operation::Get, Operation::Put, Operation::First];
/// The loads of the table: these, and the one of [`queue::take`].
const LOADS: [&str; 4] = ["get", "put", "first", "take"];
const VALUE_BYTES: usize = 84;
const TXN_PUTS: u64 = 100;
const WRITERS: usize = 16;
/// Time before each measurement in which caches fill: the nodes may have been started just before.
const WARM_UP: Duration = Duration::from_secs(2);
/// Longest wait for merges before a stage is measured.
const SETTLE_LIMIT: Duration = Duration::from_secs(120);
/// Time between two messages about progress.
const PROGRESS: Duration = Duration::from_secs(10);

/// Options of the measurement.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Numbers of keys at which it is measured, in ascending order.
    #[arg(long, value_delimiter = ',', default_values_t = [10_000, 10_000_000], value_parser = clap::value_parser!(u64).range(1..))]
    pub keys: Vec<u64>,
    /// Keys of a queue that are written and deleted at the end, before its first one is asked for; 0: none.
    #[arg(long, default_value_t = 1_000_000)]
    pub deletions: u64,
    /// Numbers of processors that the nodes are told of, whatever the machine has.
    #[arg(long, value_delimiter = ',', default_values_t = [2, 16])]
    pub cores: Vec<u32>,
    /// Nodes. What grows is in each node: one alone shows it with the least beside it.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=5))]
    pub nodes: u8,
    /// Clients, each with one request at a time.
    #[arg(long, default_value_t = 16, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub clients: usize,
    /// Seconds of each measurement.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..))]
    pub seconds: u64,
    /// Seconds that writing the keys may take: after that the measurement goes on with those that are there, and says how many.
    #[arg(long, default_value_t = 900)]
    pub fill_seconds: u64,
    /// Lines for the configuration of each node, for example `[storage]` and, below it, `cache_bytes = 268435456`.
    #[arg(long, default_value = "")]
    pub config: String,
    /// Directory for data and logs, made anew, and emptied at the end.
    #[arg(long, default_value = "target/growth")]
    pub dir: PathBuf,
    /// Writes all figures as JSON to this file.
    #[arg(long)]
    pub json: Option<PathBuf>,
}

/// How much data there is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
struct Stage {
    keys: u64,
    deletions: u64,
}

/// Result of one load.
#[derive(Debug, Serialize)]
struct Row {
    #[serde(flatten)]
    stage: Stage,
    cores: u32,
    load: String,
    #[serde(flatten)]
    figures: Figures,
}

/// Runs it and prints a table.
///
/// # Errors
/// The keys do not ascend, a node does not start or dies, or a request fails. What was measured before is printed all the same.
pub async fn run(args: &Args) -> Result<(), String> {
    if args.keys.is_empty() || args.cores.is_empty() || !args.keys.is_sorted_by(|a, b| a < b) {
        return Err("--keys and --cores take one number or more, those of keys ascending".into());
    }
    let run_dir = directory::lock_and_empty(&args.dir)?;
    let mut results = Results::default();
    let done = measure(args, &run_dir, &mut results).await;
    // Logs say why something has failed.
    if done.is_ok() {
        run_dir.empty()?;
    }
    if done.is_ok() || !results.loads.is_empty() {
        report::print(args, &results);
        if let Some(path) = &args.json {
            let text = serde_json::to_string_pretty(&results).map_err(|error| error.to_string())?;
            std::fs::write(path, text).map_err(|error| error.to_string())?;
        }
    }
    done?;
    match results.loads.iter().map(|row| row.figures.errors).sum::<u64>() {
        0 => Ok(()),
        errors => Err(format!("{errors} requests failed")),
    }
}

/// Result of [`queue::look_first`].
#[derive(Debug, Serialize)]
struct Look {
    #[serde(flatten)]
    stage: Stage,
    cores: u32,
    #[serde(flatten)]
    look: FirstLook,
}

/// All results.
#[derive(Debug, Default, Serialize)]
struct Results {
    loads: Vec<Row>,
    first_looks: Vec<Look>,
}

async fn measure(args: &Args, run_dir: &RunDirectory, results: &mut Results) -> Result<(), String> {
    let cores = Cores::new(run_dir.path(), args.cores[0])?;
    let plan = Plan { nodes: args.nodes, launcher: cores.launcher(), ..Plan::new(Api::MareeGrpc, &args.config) };
    let mut run = Run { args, servers: Servers::start(&plan, run_dir).await?, cores, first: args.deletions, results };
    queue::write(&run.servers, run.first..run.first + queue::LEFT).await?;
    let mut stage = Stage { keys: 0, deletions: 0 };
    for keys in &args.keys {
        stage.keys = fill(args, &run.servers, stage.keys..*keys).await?;
        run.measure(stage).await?;
        if stage.keys < *keys {
            break;
        }
    }
    if args.deletions > 0 {
        eprintln!("a queue of {} keys is written and deleted", args.deletions);
        queue::write(&run.servers, 0..args.deletions).await?;
        queue::delete(&run.servers, args.deletions).await?;
        stage.deletions = args.deletions;
        await_merges(&run.servers).await;
        run.measure(stage).await?;
    }
    run.servers.stop().await
}

/// Writes the keys with these numbers; returns how many there are then.
async fn fill(args: &Args, servers: &Servers, numbers: std::ops::Range<u64>) -> Result<u64, String> {
    let (first, end) = (numbers.start, numbers.end);
    let plan = bulk::Plan {
        numbers,
        pair: |number| bulk::scattered(number, VALUE_BYTES),
        txn_puts: TXN_PUTS,
        clients: WRITERS,
        grpc: GrpcClient::Minimal,
    };
    let began = Instant::now();
    let mut writing = Writing::start(servers, plan).await?;
    let mut last = (began, first);
    let look = |writing: &Writing| {
        let now = (Instant::now(), writing.reached());
        let seconds = (now.0 - last.0).as_secs_f64();
        if seconds >= 1.0 {
            let rate = (now.1 - last.1) as f64 / seconds;
            eprintln!("  {} of {end} keys, {rate:.0} a second", now.1);
            last = now;
        }
    };
    let limit = Duration::from_secs(args.fill_seconds);
    let in_time = tokio::time::timeout(limit, writing.finish(PROGRESS, look)).await;
    if let Ok(finished) = in_time {
        finished?;
    } else {
        let reached = writing.stop();
        writing.finish(PROGRESS, |_| {}).await?;
        eprintln!("  {limit:?} are over: {reached} of {end} keys are there");
    }
    let keys = writing.reached();
    let rate = (keys - first) as f64 / began.elapsed().as_secs_f64();
    eprintln!("  {keys} keys are there, {rate:.0} a second");
    await_merges(servers).await;
    Ok(keys)
}

async fn await_merges(servers: &Servers) {
    eprintln!("  waiting for merges");
    if bulk::await_settled(servers, SETTLE_LIMIT).await.is_none() {
        eprintln!("  still merging after {SETTLE_LIMIT:?}: that is in the figures");
    }
}

/// What all stages share.
struct Run<'a> {
    args: &'a Args,
    servers: Servers,
    cores: Cores,
    /// Number of the queue's first key.
    first: u64,
    results: &'a mut Results,
}

impl Run<'_> {
    /// Measures all loads with each number of processors, beginning with the one that the nodes run with.
    async fn measure(&mut self, stage: Stage) -> Result<(), String> {
        let time = Duration::from_secs(self.args.seconds);
        let mut order = self.args.cores.clone();
        order.sort_by_key(|number| *number != self.cores.number());
        for number in order {
            if number != self.cores.number() {
                self.cores.set(number)?;
                self.servers.restart().await?;
            }
            self.cores.check(&self.servers)?;
            check_keys(&self.servers, stage.keys).await?;
            let look = queue::look_first(&self.servers, self.first).await?;
            eprintln!(
                "{number} cores, {} keys, {} deletions: the queue's first key was found in {:.1} ms, and another key's get waited for {:.1} ms",
                stage.keys, stage.deletions, look.found_ms, look.others_wait_ms
            );
            self.results.first_looks.push(Look { stage, cores: number, look });
            for operation in OPERATIONS {
                let workload = Workload {
                    operation,
                    clients: self.args.clients,
                    grpc: GrpcClient::Minimal,
                    rate: 0,
                    time,
                    value_bytes: VALUE_BYTES,
                    keys: stage.keys,
                    key: bulk::scattered_key,
                };
                let mut clients = connect(&self.servers, &workload).await?;
                let figures = measure_with(&mut clients, &self.servers, &workload, WARM_UP).await?;
                eprintln!("  {operation:<6}: {figures}");
                self.results.loads.push(Row { stage, cores: number, load: operation.to_string(), figures });
            }
            let figures = queue::take(&self.servers, &mut self.first, time).await?;
            eprintln!("  take  : {figures}");
            self.results.loads.push(Row { stage, cores: number, load: "take".into(), figures });
        }
        Ok(())
    }
}

/// Checks that keys all over the data are there: absent ones would be read faster.
async fn check_keys(servers: &Servers, keys: u64) -> Result<(), String> {
    let node = &servers.cluster().ok_or("no Maree-DB")?.nodes[0];
    let mut client = node.client();
    for part in 0..100 {
        let key = bulk::scattered_key(keys * part / 100);
        let answer = client.get(&format!("/v1/kv/{key}")).await;
        let status = answer.map_err(|error| error.to_string())?.status;
        if status != 200 {
            return Err(format!("key {key} was written and is answered with {status}"));
        }
    }
    Ok(())
}
