//! `maree-db-bench system`: runs the same workloads against Maree-DB and etcd in turn, on the same machine and disk.
//!
//! Each repetition runs all workloads on a new cluster of each system, and the order of the systems rotates. The report
//! compares medians across repetitions. Servers and clients share the machine.

pub(crate) mod bulk;
mod client;
mod etcd;
mod http1;
mod servers;
mod uncached;
mod update;
mod workload;

pub(crate) use client::check_status;
pub use client::{Api, Client, GrpcClient};
pub use servers::{Plan, Process, Servers, Stop, check_installed};
pub(crate) use workload::Random;
pub use workload::{Operation, QUEUE, Stats, Workload, connect, connect_to, fill, key, measure, measure_with};

use clap::builder::RangedU64ValueParser;
use mareedb_testbed::control_group::Limits;
use mareedb_testbed::directory::{self, RunDirectory};
use std::path::PathBuf;
use std::time::Duration;
use uncached::Uncached;

/// Maree-DB's default value size limit, which is roughly the same as etcd's.
const VALUE_BYTES_MAX: usize = 1536 << 10;
/// Upper bound on the size of a request, excluding its value.
const REQUEST_EXTRA_BYTES: usize = 512;

/// Maximum time to wait for compactions before page cache eviction starts.
const SETTLE_LIMIT: Duration = Duration::from_secs(60);

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Systems and APIs to benchmark.
    #[arg(long, value_delimiter = ',', default_values = ["maree-grpc", "etcd"])]
    pub systems: Vec<Api>,
    /// Workloads to run.
    #[arg(long, value_delimiter = ',', default_values = ["put", "get", "scan", "txn", "mixed"])]
    pub loads: Vec<Operation>,
    /// Client counts to test. Each client has one request in flight.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 64, 256], value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub clients: Vec<usize>,
    /// Client implementations to use. The minimal client uses less of the CPU that it shares with the nodes.
    #[arg(long, value_delimiter = ',', default_values_t = [GrpcClient::Minimal, GrpcClient::Tonic])]
    pub grpc_clients: Vec<GrpcClient>,
    /// Nodes that the clients connect to.
    #[arg(long, value_enum, default_value_t = Target::All)]
    pub to: Target,
    /// Allow reads that are stale by up to this many milliseconds (unbounded for etcd). By default, reads are
    /// linearizable.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub max_staleness_ms: Option<u64>,
    /// Measurement time per workload in seconds, after a warm-up of one fifth of that time.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..))]
    pub seconds: u64,
    /// Size of each value in bytes.
    #[arg(long, default_value_t = 256)]
    pub value_bytes: usize,
    /// Number of keys to read and write.
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub keys: u64,
    /// Number of times to run the whole benchmark. A single client uses the leader first, then each follower in turn.
    #[arg(long, default_value_t = 3, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub repeat: usize,
    /// Extra configuration lines for each Maree-DB node, for example `[storage]` followed by the line `io = "threads"`.
    #[arg(long, default_value = "")]
    pub config: String,
    /// Maree-DB's server executable. Defaults to the one next to this program.
    #[arg(long)]
    pub server: Option<PathBuf>,
    /// Number of nodes per cluster.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=16))]
    pub nodes: u8,
    /// Run Maree-DB in BFT mode. Requires `--nodes 7` or more.
    #[arg(long)]
    pub bft: bool,
    /// Round-trip time between nodes in milliseconds. Values above 0 run each node in a network namespace, which
    /// requires root.
    #[arg(long, default_value_t = 0.0)]
    pub rtt_ms: f64,
    /// CPU quota per node in cores, for example 0.33, so that nodes do not compete for CPU. Requires root and cgroups.
    #[arg(long, value_parser = cores)]
    pub cores_per_node: Option<f64>,
    /// Memory limit per node in MiB, including its page cache. Requires root and cgroups.
    #[arg(long, value_parser = clap::value_parser!(u64).range(16..))]
    pub memory_per_node: Option<u64>,
    /// Retention period for old key versions in both systems, in milliseconds. Each workload is measured once garbage
    /// collection has reached a steady state, so `--seconds` must be at least four times this period. By default, no
    /// versions are collected during the measurement.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1000..))]
    pub history_ms: Option<u64>,
    /// Keep the data out of the page cache, to simulate a data set much larger than memory. Reads that miss a node's
    /// own cache go to disk. Requires root for etcd. Use more `--keys` than fit into `storage.cache_bytes`.
    #[arg(long)]
    pub uncached: bool,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/system")]
    pub dir: PathBuf,
}

/// Nodes that clients are connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Target {
    /// Only the leader for the keys, so that no request is forwarded.
    Leader,
    /// All nodes, with the clients spread evenly.
    All,
}

/// Parses a CPU quota in cores. The kernel does not allow a cgroup less than a tenth of a core at the period in use.
pub(crate) fn cores(text: &str) -> Result<f64, String> {
    let cores = text.parse().ok();
    let cores = cores.filter(|cores| (0.1..=1024.0).contains(cores));
    cores.ok_or_else(|| "expected a number from 0.1 to 1024".into())
}

impl Args {
    /// Returns the workloads in the order in which they run on each system.
    fn workloads(&self) -> impl Iterator<Item = (Operation, usize, GrpcClient)> {
        self.loads.iter().flat_map(move |load| {
            self.clients
                .iter()
                .flat_map(move |clients| self.grpc_clients.iter().map(move |grpc| (*load, *clients, *grpc)))
        })
    }
}

/// Result of one workload on one system in one repetition.
#[derive(Clone, Debug)]
struct Row {
    system: Api,
    load: Operation,
    clients: usize,
    grpc: GrpcClient,
    figures: Stats,
}

/// Checks up front that all `systems` accept values of the given size. `config` is the value of `--config`.
///
/// # Errors
/// Returns an error if the size exceeds a system's limit.
pub fn check_value_bytes(value_bytes: usize, systems: &[Api], config: &str) -> Result<(), String> {
    if systems.contains(&Api::Etcd) && value_bytes > VALUE_BYTES_MAX - REQUEST_EXTRA_BYTES {
        return Err(format!(
            "--value-bytes {value_bytes} is too large: etcd limits requests to {VALUE_BYTES_MAX} bytes, including \
             the key; remove etcd from --systems or use smaller values"
        ));
    }
    let has_maree = systems.iter().any(|system| *system != Api::Etcd);
    if has_maree && value_bytes > VALUE_BYTES_MAX && !config.contains("value_bytes_max") {
        return Err(format!(
            "--value-bytes {value_bytes} is too large: Maree-DB limits values to {VALUE_BYTES_MAX} bytes by \
             default; raise limits.value_bytes_max with --config or use smaller values"
        ));
    }
    Ok(())
}

/// Runs all workloads and prints a table of medians.
///
/// # Errors
/// Returns an error if a cluster does not start, a process dies, or a request fails. Partial results are still printed,
/// and show which workloads had failed requests.
pub async fn run(args: &Args) -> Result<(), String> {
    for system in &args.systems {
        args.loads.iter().try_for_each(|load| load.check_supported(*system))?;
    }
    check_installed(&args.systems)?;
    check_value_bytes(args.value_bytes, &args.systems, &args.config)?;
    if args.bft && args.nodes < 7 {
        return Err("--bft requires at least seven nodes; add --nodes 7".into());
    }
    if args.history_ms > Some(args.seconds * 250) {
        return Err("--seconds must be at least four times the duration of --history-ms".into());
    }
    if args.max_staleness_ms.is_some() && args.systems.contains(&Api::MareeRest) {
        return Err("--max-staleness-ms is supported only over gRPC; remove maree-rest from --systems".into());
    }
    let run_dir = directory::lock_and_empty(&args.dir)?;
    let mut rows = Vec::new();
    let result = repetitions(args, &run_dir, &mut rows).await;
    if result.is_ok() || !rows.is_empty() {
        print_table(args, &rows);
    }
    result?;
    match rows.iter().map(|row| row.figures.errors).sum::<u64>() {
        0 => Ok(()),
        errors => Err(format!("{errors} requests failed")),
    }
}

async fn repetitions(args: &Args, run_dir: &RunDirectory, rows: &mut Vec<Row>) -> Result<(), String> {
    for repetition in 0..args.repeat {
        // The order rotates because the disk and CPU slow down over time.
        for system in rotated(&args.systems, repetition) {
            eprintln!("repetition {} of {}: {system}", repetition + 1, args.repeat);
            let plan = Plan {
                rtt: Duration::try_from_secs_f64(args.rtt_ms / 1000.0).map_err(|error| format!("--rtt-ms: {error}"))?,
                history: args.history_ms.map(Duration::from_millis),
                limits: Limits { cores: args.cores_per_node, memory_bytes: args.memory_per_node.map(|mib| mib << 20) },
                server: args.server.as_deref(),
                nodes: args.nodes,
                is_bft: args.bft,
                ..Plan::new(system, &args.config)
            };
            let servers = Servers::start(&plan, run_dir).await?;
            workload::fill(&servers, args.keys, args.value_bytes).await?;
            // `scripts/count` and `scripts/profile` wait for this text.
            eprintln!("  {} keys are there", args.keys);
            run_workloads(args, &servers, repetition, rows).await?;
            eprintln!("  {}", servers.footprint());
            servers.stop().await?;
        }
    }
    Ok(())
}

fn rotated<T: Clone>(items: &[T], by: usize) -> Vec<T> {
    items.iter().cycle().skip(by).take(items.len()).cloned().collect()
}

async fn run_workloads(args: &Args, servers: &Servers, repetition: usize, rows: &mut Vec<Row>) -> Result<(), String> {
    let mut uncached = None;
    if args.uncached {
        // Compactions of the new data would otherwise read from disk during the measurement.
        if bulk::await_settled(servers, SETTLE_LIMIT).await.is_none() {
            eprintln!("  still compacting after {SETTLE_LIMIT:?}; the results include this work");
        }
        // Dirty pages cannot be evicted.
        nix::unistd::sync();
        uncached = Some(Uncached::start(servers)?);
    }
    for (load, clients, grpc) in args.workloads() {
        let time = Duration::from_secs(args.seconds);
        let workload = Workload { grpc, ..Workload::new(load, clients, time, args.value_bytes, args.keys) };
        // Look up the leader for each workload, because leadership may have moved.
        let addrs = match args.to {
            Target::Leader => vec![servers.leader_of_keys().await?],
            Target::All if args.bft => servers.addrs.clone(),
            // A single client must not find the leader of one system and a follower of the other.
            Target::All => {
                let leader = servers.leader_of_keys().await?;
                let first = servers.addrs.iter().position(|addr| *addr == leader).unwrap_or(0);
                rotated(&servers.addrs, first + repetition)
            }
        };
        // Versions are retained for one eighth longer than the configured period.
        let history = Duration::from_millis(args.history_ms.unwrap_or(0)).mul_f64(1.5);
        let warm_up = history.max(workload.time / 5);
        let mut connected = connect_to(&addrs, servers, &workload).await?;
        for client in &mut connected {
            client.max_staleness_ms = args.max_staleness_ms.unwrap_or(0);
        }
        let figures = measure_with(&mut connected, servers, &workload, warm_up).await?;
        eprintln!("  {load:<6} {clients:>4} clients, {grpc:<7}: {figures}");
        rows.push(Row { system: servers.api, load, clients, grpc, figures });
    }
    drop(uncached);
    Ok(())
}

fn print_table(args: &Args, rows: &[Row]) {
    println!(
        "{:<6} {:>7} {:<7}  {:<11} {:>9} {:>8} {:>8} {:>8} {:>9} {:>7}  {:>6}",
        "load", "clients", "library", "system", "ops/s", "spread", "p50 ms", "p99 ms", "CPU us/op", "errors", "ratio"
    );
    for (load, clients, grpc) in args.workloads() {
        let mut base = None;
        for system in args.systems.iter().rev() {
            let matching: Vec<&Stats> = rows
                .iter()
                .filter(|row| (row.system, row.load, row.clients, row.grpc) == (*system, load, clients, grpc))
                .map(|row| &row.figures)
                .collect();
            // The run failed before it reached this workload.
            if matching.is_empty() {
                continue;
            }
            let of = |get: fn(&Stats) -> f64| median(matching.iter().map(|row| get(row)));
            let rate = of(|row| row.ops_per_s);
            let (low, high) = matching
                .iter()
                .fold((f64::MAX, 0.0_f64), |(low, high), row| (low.min(row.ops_per_s), high.max(row.ops_per_s)));
            let spread = match matching.len() {
                1 => "-".to_owned(),
                _ => format!("{:.0}%", (high - low) / rate.max(1.0) * 100.0),
            };
            println!(
                "{load:<6} {clients:>7} {grpc:<7}  {system:<11} {rate:>9.0} {spread:>8} {:>8.2} {:>8.2} {:>9.0} {:>7}  \
                 {:>6.2}",
                of(|row| row.p50_ms),
                of(|row| row.p99_ms),
                of(|row| row.cpu_us_per_op),
                matching.iter().map(|row| row.errors).sum::<u64>(),
                rate / *base.get_or_insert(rate.max(1.0)),
            );
        }
    }
}

/// Returns the median, or 0 if there are no values.
pub fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let Some(upper) = values.get(values.len() / 2) else { return 0.0 };
    upper.midpoint(values[(values.len() - 1) / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_values_are_rejected_before_the_run() {
        let check = |value_bytes, api, config| check_value_bytes(value_bytes, &[api], config);
        for api in [Api::MareeGrpc, Api::Etcd] {
            assert_eq!(check(1 << 20, api, ""), Ok(()));
            let reason = check(99_999_999, api, "").unwrap_err();
            assert!(reason.contains("1572864"), "{reason}");
        }
        let larger = "[limits]\nvalue_bytes_max = 4000000";
        assert_eq!(check(3_000_000, Api::MareeRest, larger), Ok(()));
        assert!(check(3_000_000, Api::Etcd, larger).is_err());
    }

    #[test]
    fn system_order_rotates_between_repetitions() {
        let both = [Api::MareeGrpc, Api::Etcd];
        assert_eq!(rotated(&both, 0), both);
        assert_eq!(rotated(&both, 1), [Api::Etcd, Api::MareeGrpc]);
        assert_eq!(rotated(&both, 2), both);
        assert!(rotated::<Api>(&[], 1).is_empty());
    }
}
