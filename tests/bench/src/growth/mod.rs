//! `maree-db-bench growth`: measures the cost of gets, puts and queue head lookups with few keys, with many keys, and
//! after many deletions.
//!
//! The data set grows in stages on one cluster. Each stage runs the same workloads with each simulated CPU count.

pub(crate) mod cores;
mod queue;
mod report;

use crate::system::bulk::{self, BulkLoad};
use crate::system::{Api, GrpcClient, Operation, Plan, Servers, Stats, Workload, connect, measure_with};
use clap::builder::RangedU64ValueParser;
use cores::Cores;
use mareedb_testbed::directory::{self, RunDirectory};
use queue::FirstLookup;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const OPERATIONS: [Operation; 3] = [Operation::Get, Operation::Put, Operation::First];
/// Workload names in the report: one for each of [`OPERATIONS`], and one for [`queue::consume`].
const LOADS: [&str; 4] = ["get", "put", "first", "take"];
const VALUE_BYTES: usize = 84;
const TXN_PUTS: u64 = 100;
const WRITERS: usize = 16;
/// Time for caches to fill before each measurement, since the nodes may have just restarted.
const WARM_UP: Duration = Duration::from_secs(2);
/// Maximum time to wait for compactions before measuring a stage.
const SETTLE_LIMIT: Duration = Duration::from_secs(120);
/// Interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Key counts at which to measure, in ascending order.
    #[arg(long, value_delimiter = ',', default_values_t = [10_000, 10_000_000], value_parser = clap::value_parser!(u64).range(1..))]
    pub keys: Vec<u64>,
    /// Number of queue keys to write and delete in the last stage, before looking up the queue's first key. Use 0 to
    /// skip this stage.
    #[arg(long, default_value_t = 1_000_000)]
    pub deletions: u64,
    /// CPU counts to report to the nodes, regardless of the machine's real count.
    #[arg(long, value_delimiter = ',', default_values_t = [2, 16])]
    pub cores: Vec<u32>,
    /// Number of nodes. Data growth affects each node alike, so a single node shows it with the least noise.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=5))]
    pub nodes: u8,
    /// Number of clients. Each client has one request in flight.
    #[arg(long, default_value_t = 16, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub clients: usize,
    /// Duration of each measurement in seconds.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..))]
    pub seconds: u64,
    /// Extra configuration lines for each node, for example `[storage]` followed by the line `cache_bytes = 268435456`.
    #[arg(long, default_value = "")]
    pub config: String,
    /// Directory for data and logs. It is emptied before the run and after a successful run.
    #[arg(long, default_value = "target/growth")]
    pub dir: PathBuf,
}

/// Size of the data set at one stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stage {
    keys: u64,
    deletions: u64,
}

/// Result of one workload.
#[derive(Debug)]
struct Row {
    stage: Stage,
    cores: u32,
    load: String,
    figures: Stats,
}

/// Runs the benchmark and prints a table.
///
/// # Errors
/// Returns an error if the key counts are not ascending, a node does not start or dies, or a request fails. Partial
/// results are still printed.
pub async fn run(args: &Args) -> Result<(), String> {
    if args.keys.is_empty() || args.cores.is_empty() || !args.keys.is_sorted_by(|a, b| a < b) {
        return Err("--keys and --cores each need at least one value, and --keys must be in ascending order".into());
    }
    let run_dir = directory::lock_and_empty(&args.dir)?;
    let mut results = Results::default();
    let result = measure(args, &run_dir, &mut results).await;
    // Keep the logs after a failure, for diagnosis.
    if result.is_ok() {
        run_dir.empty()?;
    }
    if result.is_ok() || !results.loads.is_empty() {
        report::print(args, &results);
    }
    result?;
    match results.loads.iter().map(|row| row.figures.errors).sum::<u64>() {
        0 => Ok(()),
        errors => Err(format!("{errors} requests failed")),
    }
}

/// Result of [`queue::measure_first_lookup`].
#[derive(Debug)]
struct LookupRow {
    stage: Stage,
    cores: u32,
    look: FirstLookup,
}

/// All results.
#[derive(Debug, Default)]
struct Results {
    loads: Vec<Row>,
    first_looks: Vec<LookupRow>,
}

async fn measure(args: &Args, run_dir: &RunDirectory, results: &mut Results) -> Result<(), String> {
    let cores = Cores::new(run_dir.path(), args.cores[0])?;
    let plan = Plan {
        nodes: args.nodes,
        launcher: cores.launcher(),
        sandbox_reads: cores.files(),
        ..Plan::new(Api::MareeGrpc, &args.config)
    };
    let mut run = Run { args, servers: Servers::start(&plan, run_dir).await?, cores, first: args.deletions, results };
    queue::write(&run.servers, run.first..run.first + queue::TAIL_KEYS).await?;
    let mut stage = Stage { keys: 0, deletions: 0 };
    for keys in &args.keys {
        fill(&run.servers, stage.keys..*keys).await?;
        stage.keys = *keys;
        run.measure(stage).await?;
    }
    if args.deletions > 0 {
        eprintln!("writing and deleting a queue of {} keys", args.deletions);
        queue::write(&run.servers, 0..args.deletions).await?;
        queue::delete(&run.servers, args.deletions).await?;
        stage.deletions = args.deletions;
        await_compactions(&run.servers).await;
        run.measure(stage).await?;
    }
    run.servers.stop().await
}

/// Writes the keys with the given numbers.
async fn fill(servers: &Servers, numbers: std::ops::Range<u64>) -> Result<(), String> {
    let (first, end) = (numbers.start, numbers.end);
    let plan = bulk::Plan {
        numbers,
        pair: |number| bulk::scattered(number, VALUE_BYTES),
        txn_puts: TXN_PUTS,
        clients: WRITERS,
        grpc: GrpcClient::Minimal,
    };
    let started = Instant::now();
    let mut bulk_load = BulkLoad::start(servers, plan).await?;
    let mut last = (started, first);
    let on_progress = |bulk_load: &BulkLoad| {
        let now = (Instant::now(), bulk_load.reached());
        let seconds = (now.0 - last.0).as_secs_f64();
        if seconds >= 1.0 {
            let rate = (now.1 - last.1) as f64 / seconds;
            eprintln!("  {} of {end} keys, {rate:.0} per second", now.1);
            last = now;
        }
    };
    bulk_load.finish(PROGRESS_INTERVAL, on_progress).await?;
    let rate = (end - first) as f64 / started.elapsed().as_secs_f64();
    eprintln!("  {end} keys written, {rate:.0} per second");
    await_compactions(servers).await;
    Ok(())
}

async fn await_compactions(servers: &Servers) {
    eprintln!("  waiting for compactions");
    if bulk::await_settled(servers, SETTLE_LIMIT).await.is_none() {
        eprintln!("  still compacting after {SETTLE_LIMIT:?}; the results include this work");
    }
}

/// State shared by all stages.
struct Run<'a> {
    args: &'a Args,
    servers: Servers,
    cores: Cores,
    /// Number of the queue's first key.
    first: u64,
    results: &'a mut Results,
}

impl Run<'_> {
    /// Measures all workloads with each CPU count, starting with the current one.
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
            let look = queue::measure_first_lookup(&self.servers, self.first).await?;
            eprintln!(
                "{number} cores, {} keys, {} deletions: finding the queue's first key took {:.1} ms, and a \
                 concurrent get of another key took up to {:.1} ms",
                stage.keys, stage.deletions, look.found_ms, look.others_wait_ms
            );
            self.results.first_looks.push(LookupRow { stage, cores: number, look });
            for operation in OPERATIONS {
                let workload = Workload {
                    key: bulk::scattered_key,
                    ..Workload::new(operation, self.args.clients, time, VALUE_BYTES, stage.keys)
                };
                let mut clients = connect(&self.servers, &workload).await?;
                let figures = measure_with(&mut clients, &self.servers, &workload, WARM_UP).await?;
                eprintln!("  {operation:<6}: {figures}");
                self.results.loads.push(Row { stage, cores: number, load: operation.to_string(), figures });
            }
            let figures = queue::consume(&self.servers, &mut self.first, time).await?;
            eprintln!("  take  : {figures}");
            self.results.loads.push(Row { stage, cores: number, load: "take".into(), figures });
        }
        Ok(())
    }
}

/// Checks that a sample of keys from the whole data set exists. Missing keys would make reads appear faster.
async fn check_keys(servers: &Servers, keys: u64) -> Result<(), String> {
    let node = &servers.cluster().ok_or("this benchmark requires a Maree-DB cluster")?.nodes[0];
    for part in 0..100 {
        let key = bulk::scattered_key(keys * part / 100);
        node.get_json(&format!("/v1/kv/{key}")).await.map_err(|reason| format!("cannot read key {key}: {reason}"))?;
    }
    Ok(())
}
