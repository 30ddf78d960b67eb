//! `maree-db-bench cores`: measures how the rate of a cluster grows with the cores of its leader, beside etcd.
//!
//! Every core count gets new clusters, whose nodes see that many cores and derive their default settings from them.
//! Only the leader is limited to those cores, and all clients connect to it.

mod clients;
mod idle_memory;
mod leader;
mod report;
mod thread_counts;

use crate::growth::cores::Cores;
use crate::output::write_json;
use crate::partitions::{await_partitions, cli, split};
use crate::system::{Api, Operation, Plan, Servers, check_installed, key};
use clap::ValueEnum;
use clap::builder::RangedU64ValueParser;
use clients::{Clients, KEYS};
use idle_memory::IdleMemory;
use leader::{Leader, Machine, Mode};
use mareedb_api::v1::PartitionStatus;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::directory::{RunDirectory, lock_and_empty};
use report::{Results, Row};
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;
use thread_counts::ThreadCount;

const PARTITIONS: u64 = 8;
/// Number of cores that the nodes see during [`Load::BusiestThread`] and [`Load::IdleMemory`].
const MANY_CORES: u32 = 16;
const WARM_UP: Duration = Duration::from_millis(1_500);
/// A throttled leader responds slowly. It must not lose its leadership for that.
const ELECTION_TIMEOUT_MS: u32 = 5_000;

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Numbers of cores for the leader.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 2, 4, 8], value_parser = clap::value_parser!(u32).range(1..=256))]
    cores: Vec<u32>,
    /// Workloads to run.
    #[arg(long, value_delimiter = ',', default_values = ["put", "get", "watch", "partitions", "busiest-thread", "idle-memory"])]
    loads: Vec<Load>,
    /// Systems that run the loads of the etcd API.
    #[arg(long, value_delimiter = ',', default_values = ["maree-etcd", "etcd"])]
    systems: Vec<Api>,
    /// Compare these numbers of gateway workers instead of the systems, under put, get, watch and partitions.
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..))]
    workers: Vec<u32>,
    /// Compare these numbers of storage shards instead of the systems. Only the load partitions uses several shards.
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..))]
    shards: Vec<u32>,
    /// Kind of cores. They are real by default if the machine has twice the largest of --cores, and two more.
    #[arg(long, value_enum)]
    mode: Option<Mode>,
    /// Number of clients that put or get. Each has its own connection and one request in flight.
    #[arg(long, default_value_t = 256, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    clients: usize,
    /// Duration of each measurement in seconds, after a warm-up.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Extra configuration sections for each Maree-DB node, other than `[server]`, `[cluster]` and `[limits]`.
    #[arg(long, default_value = "")]
    config: String,
    /// Maree-DB's server executable. Defaults to the one next to this program.
    #[arg(long)]
    server: Option<PathBuf>,
    /// Also write the results to this file, from which `scripts/chart --cores FILE` draws a chart.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/cores")]
    dir: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
enum Load {
    /// Puts through the etcd API.
    Put,
    /// Linearizable gets through the etcd API.
    Get,
    /// Events for 1,000 watches of one key, through the etcd API.
    Watch,
    /// Native puts to eight partitions that one node leads.
    Partitions,
    /// Native puts and gets on eight partitions, with a leader that sees 16 cores and is not limited. Ignores --cores.
    BusiestThread,
    /// The memory of an idle node that sees 16 cores. Ignores --cores.
    IdleMemory,
}

/// One measurement.
#[derive(Clone, Copy)]
struct Step {
    load: Load,
    api: Api,
    operation: Operation,
}

/// The measurements that share a cluster.
struct Run {
    api: Api,
    cores: u32,
    /// The number that differs from its default.
    threads: Option<ThreadCount>,
    steps: Vec<Step>,
}

impl Args {
    /// Returns the clusters to start. The systems take turns, because the speed of a machine changes over time.
    fn runs(&self) -> Vec<Run> {
        let mut runs = Vec::new();
        let mut add = |api: Api, cores: u32, threads: Option<ThreadCount>, mut steps: Vec<Step>| {
            steps.retain(|step| self.loads.contains(&step.load));
            if !steps.is_empty() {
                runs.push(Run { api, cores, threads, steps });
            }
        };
        let etcd_steps = |api: Api| {
            let loads = [(Load::Put, Operation::Put), (Load::Get, Operation::Get), (Load::Watch, Operation::Put)];
            loads.map(|(load, operation)| Step { load, api, operation }).to_vec()
        };
        let partitions = Step { load: Load::Partitions, api: Api::MareeGrpc, operation: Operation::Put };
        if !self.workers.is_empty() || !self.shards.is_empty() {
            for &cores in &self.cores {
                let workers = self.workers.iter().map(|count| Some(ThreadCount::Workers(*count)));
                let shards = self.shards.iter().map(|count| Some(ThreadCount::Shards(*count)));
                workers.clone().for_each(|threads| add(Api::MareeEtcd, cores, threads, etcd_steps(Api::MareeEtcd)));
                shards.chain(workers).for_each(|threads| add(Api::MareeGrpc, cores, threads, vec![partitions]));
            }
            return runs;
        }
        // These come first, because later nodes inherit the CPU affinity that real cores leave to this process.
        for &api in &self.systems {
            add(api, MANY_CORES, None, vec![Step { load: Load::IdleMemory, api, operation: Operation::Get }]);
        }
        let native = [Api::MareeGrpc, Api::MareeRest].into_iter().flat_map(|api| {
            [Operation::Put, Operation::Get].map(|operation| Step { load: Load::BusiestThread, api, operation })
        });
        add(Api::MareeGrpc, MANY_CORES, None, native.collect());
        for &cores in &self.cores {
            for &api in &self.systems {
                add(api, cores, None, etcd_steps(api));
            }
            add(Api::MareeGrpc, cores, None, vec![partitions]);
        }
        runs
    }
}

/// Returns the number of threads for the clients, which must keep up with a leader on real cores.
pub fn client_threads() -> usize {
    (leader::usable_cores() / 4).max(2)
}

/// Runs the benchmark and prints a table.
///
/// # Errors
/// Returns an error if a cluster does not start, its leader cannot be limited or changes, a process dies, or a request
/// fails. Partial results are still printed and written.
pub async fn run(args: &Args) -> Result<(), String> {
    if let Some(other) = args.systems.iter().find(|api| !api.is_etcd_protocol()) {
        return Err(format!("--systems applies to the loads of the etcd API; remove {other} from it"));
    }
    let runs = args.runs();
    check_installed(&runs.iter().map(|run| run.api).collect::<Vec<_>>())?;
    let machine = Machine::new(args.mode, args.cores.iter().copied().max().unwrap_or(1))?;
    let dir = lock_and_empty(&args.dir)?;
    let mut results = Results { mode: machine.mode, rows: Vec::new(), idle: Vec::new() };
    let mut outcome = Ok(());
    for (at, run) in runs.iter().enumerate() {
        let threads = run.threads.map(|threads| format!(", {threads}")).unwrap_or_default();
        eprintln!("cluster {} of {}: {}, cores: {}{threads}", at + 1, runs.len(), run.api, run.cores);
        outcome = Box::pin(measure(args, &machine, &dir, run, &mut results)).await;
        if outcome.is_err() {
            break;
        }
    }
    if !results.rows.is_empty() || !results.idle.is_empty() {
        results.print();
        write_json(args.json.as_deref(), &results)?;
    }
    outcome?;
    match results.rows.iter().map(|row| row.errors).sum::<u64>() {
        0 => Ok(()),
        errors => Err(format!("{errors} requests failed")),
    }
}

/// Starts a cluster whose nodes see the run's number of cores.
async fn start(args: &Args, dir: &RunDirectory, run: &Run) -> Result<Servers, String> {
    if run.api == Api::Etcd {
        // Go does not ask the C library for the number of cores.
        let variables = [format!("GOMAXPROCS={}", run.cores), format!("ETCD_ELECTION_TIMEOUT={ELECTION_TIMEOUT_MS}")];
        let mut launcher = vec![OsString::from("env")];
        launcher.extend(variables.map(OsString::from));
        return Servers::start(&Plan { launcher, ..Plan::new(run.api, "") }, dir).await;
    }
    // The first lines continue the section `[cluster]`. Load shedding would reject requests that etcd queues.
    let config = format!(
        "election_timeout_min_ms = {ELECTION_TIMEOUT_MS}\nelection_timeout_max_ms = {}\n\
         [limits]\nqueueing_target_ms = 0\n{}\n",
        2 * ELECTION_TIMEOUT_MS,
        args.config
    );
    let cores = Cores::new(dir.path(), run.cores)?;
    let plan = Plan {
        server: args.server.as_deref(),
        launcher: cores.launcher(),
        sandbox_reads: cores.files(),
        settings: run.threads.map(ThreadCount::setting).into_iter().collect(),
        ..Plan::new(run.api, &config)
    };
    let servers = Servers::start(&plan, dir).await?;
    cores.check(&servers)?;
    Ok(servers)
}

/// Splits the keys evenly, and makes one node the leader of all partitions.
async fn lead_partitions(leader: &Node) -> Result<(), String> {
    split(leader, (1..PARTITIONS).map(|number| key(number * KEYS / PARTITIONS)))?;
    for partition in await_partitions(leader, "the splits", |all| all.len() as u64 == PARTITIONS).await? {
        cli(leader, &["partition", "move", &partition.id.to_string(), "--leader", &leader.name])?;
    }
    let leads_all = |all: &[PartitionStatus]| all.iter().all(|it| it.leader.as_ref() == Some(&leader.name));
    await_partitions(leader, "a common leader", leads_all).await.map(drop)
}

/// Starts a cluster, and adds a row for each step of the run.
async fn measure(
    args: &Args,
    machine: &Machine,
    dir: &RunDirectory,
    run: &Run,
    results: &mut Results,
) -> Result<(), String> {
    let servers = Box::pin(start(args, dir, run)).await?;
    let node = servers.leader(None).await.ok_or("no node reports a leader")?;
    if let Some(cluster) = servers.cluster().filter(|_| run.api == Api::MareeGrpc) {
        lead_partitions(&cluster.nodes[node]).await?;
    }
    let (time, processes) = (Duration::from_secs(args.seconds), servers.all_processes());
    for &step in &run.steps {
        if step.load == Load::IdleMemory {
            results.idle.push(IdleMemory::measure(&servers, run.api, run.cores, WARM_UP + time).await?);
            continue;
        }
        let mut clients = Box::pin(Clients::connect(&servers, node, step, args.clients, time)).await?;
        let mut leader = Leader::new(processes[node].iter().map(|(_, pid)| *pid).collect());
        if step.load != Load::BusiestThread {
            leader.limit(machine, run.cores, &servers.pids())?;
        }
        let ((per_second, errors), usage) = tokio::try_join!(Box::pin(clients.run(&servers)), leader.observe(time))?;
        drop(leader);
        servers.check_unchanged(&processes)?;
        if servers.leader(None).await != Some(node) {
            return Err(format!("the leader changed during a measurement; see the logs in {}", dir.path().display()));
        }
        let operation = step.operation.to_string();
        let (cores, threads) = (run.cores, run.threads);
        let row = Row { load: step.load, system: step.api, operation, cores, threads, per_second, errors, usage };
        eprintln!("  {row}");
        results.rows.push(row);
    }
    servers.stop().await
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn only_the_clusters_for_the_selected_loads_and_cores_are_started() {
        let runs = |line: &str| -> Vec<(Api, u32, usize)> {
            let runs = Line::parse_from(line.split(' ')).args.runs();
            runs.iter().map(|run| (run.api, run.cores, run.steps.len())).collect()
        };
        assert_eq!(runs("cores").len(), 2 + 1 + 4 * 3);
        assert_eq!(runs("cores --cores 8 --loads put,watch"), [(Api::MareeEtcd, 8, 2), (Api::Etcd, 8, 2)]);
        assert_eq!(runs("cores --cores 1,8 --loads partitions"), [(Api::MareeGrpc, 1, 1), (Api::MareeGrpc, 8, 1)]);
        assert_eq!(runs("cores --loads busiest-thread"), [(Api::MareeGrpc, MANY_CORES, 4)]);
        assert_eq!(runs("cores --loads idle-memory"), [(Api::MareeEtcd, MANY_CORES, 1), (Api::Etcd, MANY_CORES, 1)]);
        let (etcd_api, native) = ((Api::MareeEtcd, 8, 3), (Api::MareeGrpc, 8, 1));
        assert_eq!(runs("cores --cores 8 --workers 1,2 --shards 4"), [etcd_api, etcd_api, native, native, native]);
        assert_eq!(runs("cores --cores 8 --shards 1,2"), [native, native]);
    }
}
