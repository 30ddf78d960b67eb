//! `maree-db-bench compare`: runs the same workloads against two server executables.
//!
//! Both clusters run throughout and receive load in short alternating windows, so a slowdown of the machine affects
//! them equally. The report shows the median ratio over all pairs of windows. With `--together`, both clusters receive
//! load at the same time. This halves their throughput, but reveals CPU time differences of 1 %.

use crate::system::{
    Api, GrpcClient, Operation, Plan, Servers, Stats, Workload, check_value_bytes, connect, cores, fill, key,
    measure_with, median,
};
use clap::builder::RangedU64ValueParser;
use mareedb_testbed::control_group::Limits;
use mareedb_testbed::directory::{self, RunDirectory};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Time allowed for all clients to get requests in flight.
const WARM_UP: Duration = Duration::from_millis(40);
/// The default of [`Args::config`].
pub(crate) const CONFIG: &str = "[limits]\nqueueing_target_ms = 0\n";

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Server executable to compare against, for example an earlier build.
    pub other: PathBuf,
    /// API that the clients use.
    #[arg(long, default_value_t = Api::MareeGrpc)]
    pub api: Api,
    /// Workloads to run.
    #[arg(long, value_delimiter = ',', default_values = ["put", "get"])]
    pub loads: Vec<Operation>,
    /// Client counts to test. Each client has one request in flight.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 64, 256], value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub clients: Vec<usize>,
    /// gRPC client implementation to use.
    #[arg(long, default_value_t = GrpcClient::Minimal)]
    pub grpc_client: GrpcClient,
    /// Number of times to measure each workload on both servers.
    #[arg(long, default_value_t = 40, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub pairs: usize,
    /// Length of each measurement window in milliseconds.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u64).range(1..))]
    pub window_ms: u64,
    /// Load both servers at the same time, to detect small differences in CPU time. Use windows of several seconds, so
    /// that each includes its share of compactions.
    #[arg(long)]
    pub together: bool,
    /// Size of each value in bytes.
    #[arg(long, default_value_t = 256)]
    pub value_bytes: usize,
    /// Number of keys to read and write.
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub keys: u64,
    /// Number of partitions into which the keys are split, with their leaders spread over the nodes.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1024))]
    pub partitions: u64,
    /// Number of nodes in each cluster. Each partition has three replicas, which are spread over them.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=16))]
    pub nodes: u8,
    /// CPU quota per node in cores, for example 0.2. Requires root and cgroups.
    #[arg(long, value_parser = cores)]
    pub cores_per_node: Option<f64>,
    /// Extra configuration lines for each node. The default disables rejections based on queueing delay, because two
    /// clusters share the machine.
    #[arg(long, default_value = CONFIG)]
    pub config: String,
    /// Round-trip time between nodes in milliseconds. Values above 0 run each node in a network namespace, which
    /// requires root.
    #[arg(long, default_value_t = 0.0)]
    pub rtt_ms: f64,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/compare")]
    pub dir: PathBuf,
}

/// A cluster of this build and one of another build, with the same keys.
pub(crate) struct Builds {
    this: Servers,
    other: Servers,
}

impl Builds {
    pub(crate) async fn start(
        plan: Plan<'_>,
        other: &Path,
        run_dir: &RunDirectory,
        keys: u64,
        value_bytes: usize,
    ) -> Result<Builds, String> {
        if plan.api == Api::Etcd {
            return Err("only builds of Maree-DB can be compared; use maree-etcd for their etcd API".into());
        }
        let plan = Plan { name: Some("this"), ..plan };
        let this = Servers::start(&plan, run_dir).await?;
        let other = Servers::start(&Plan { name: Some("other"), server: Some(other), ..plan }, run_dir).await?;
        for servers in [&this, &other] {
            fill(servers, keys, value_bytes).await?;
        }
        Ok(Builds { this, other })
    }

    /// Measures a workload `count` times on both clusters. The first result of each pair is that of the other build.
    pub(crate) async fn measure(
        &self,
        workload: &Workload,
        count: usize,
        together: bool,
    ) -> Result<Vec<(Stats, Stats)>, String> {
        let mut connected = [connect(&self.other, workload).await?, connect(&self.this, workload).await?];
        let mut pairs: Vec<(Stats, Stats)> = Vec::new();
        for pair in 0..=count {
            let [other_clients, this_clients] = &mut connected;
            let before = measure_with(other_clients, &self.other, workload, WARM_UP);
            let now = measure_with(this_clients, &self.this, workload, WARM_UP);
            let (before, now) = if together {
                tokio::try_join!(before, now)?
            } else if pair % 2 == 0 {
                // Alternate which server is measured first.
                (before.await?, now.await?)
            } else {
                let now = now.await?;
                (before.await?, now)
            };
            // Discard the first pair, because the first requests on a connection are not representative.
            if pair > 0 {
                pairs.push((before, now));
            }
        }
        Ok(pairs)
    }

    pub(crate) async fn stop(self) -> Result<(), String> {
        self.this.stop().await?;
        self.other.stop().await
    }
}

/// Runs the comparison and prints a table.
///
/// # Errors
/// Returns an error if a cluster does not start, a process dies, or a request fails.
pub async fn run(args: &Args) -> Result<(), String> {
    // Fail early if the other executable is missing.
    std::fs::metadata(&args.other).map_err(|error| format!("{}: {error}", args.other.display()))?;
    args.loads.iter().try_for_each(|load| load.check_supported(args.api))?;
    check_value_bytes(args.value_bytes, &[args.api], &args.config)?;
    let run_dir = directory::lock_and_empty(&args.dir)?;
    let plan = Plan {
        rtt: Duration::try_from_secs_f64(args.rtt_ms / 1000.0).map_err(|error| format!("--rtt-ms: {error}"))?,
        nodes: args.nodes,
        limits: Limits { cores: args.cores_per_node, memory_bytes: None },
        ..Plan::new(args.api, &args.config)
    };
    let mut builds = Builds::start(plan, &args.other, &run_dir, args.keys, args.value_bytes).await?;
    if args.nodes > 3 {
        crate::partitions::spread(&mut builds.this).await?;
        crate::partitions::spread(&mut builds.other).await?;
    }
    for cluster in [&builds.this, &builds.other].into_iter().filter_map(Servers::cluster) {
        let boundaries = (1..args.partitions).map(|number| key(number * args.keys / args.partitions));
        crate::partitions::split_and_balance(&cluster.nodes, boundaries).await?;
    }
    println!(
        "{:<6} {:>7}  {:>19}  {:>19}  {:>19}  {:>12}",
        "load", "clients", "ops/s: other, this", "p50 ms", "CPU us/op", "CPU, ratio of pairs"
    );
    let mut errors = 0;
    for load in &args.loads {
        for clients in &args.clients {
            let time = Duration::from_millis(args.window_ms);
            let workload = Workload {
                grpc: args.grpc_client,
                ..Workload::new(*load, *clients, time, args.value_bytes, args.keys)
            };
            let pairs = builds.measure(&workload, args.pairs, args.together).await?;
            let failed: (u64, u64) =
                pairs.iter().fold((0, 0), |sum, (other, this)| (sum.0 + other.errors, sum.1 + this.errors));
            if failed != (0, 0) {
                eprintln!("  failed requests: {} on the other server, {} on this server", failed.0, failed.1);
            }
            errors += failed.0 + failed.1;
            println!("{load:<6} {clients:>7}  {}", summary(&pairs));
        }
    }
    builds.stop().await?;
    match errors {
        0 => Ok(()),
        errors => Err(format!("{errors} requests failed")),
    }
}

/// Formats the medians of both servers and the quartiles of their CPU time ratio.
fn summary(pairs: &[(Stats, Stats)]) -> String {
    let both = |get: fn(&Stats) -> f64| {
        (median(pairs.iter().map(|(other, _)| get(other))), median(pairs.iter().map(|(_, this)| get(this))))
    };
    let (rate, p50, cpu) = (both(|row| row.ops_per_s), both(|row| row.p50_ms), both(|row| row.cpu_us_per_op));
    let mut ratios: Vec<f64> = pairs.iter().map(|(other, this)| this.cpu_us_per_op / other.cpu_us_per_op).collect();
    ratios.sort_by(f64::total_cmp);
    let quartile = |quarters: usize| ratios[(ratios.len() - 1) * quarters / 4];
    format!(
        "{:>9.0} {:>9.0}  {:>9.2} {:>9.2}  {:>9.0} {:>9.0}  {:.3} ({:.3} to {:.3}); overall {:.3}",
        rate.0,
        rate.1,
        p50.0,
        p50.1,
        cpu.0,
        cpu.1,
        quartile(2),
        quartile(1),
        quartile(3),
        mean_cpu(pairs.iter().map(|(_, this)| this)) / mean_cpu(pairs.iter().map(|(other, _)| other))
    )
}

/// Returns the mean CPU time per operation over equally long windows. Unlike the median, the mean includes infrequent
/// compactions.
fn mean_cpu<'a>(windows: impl Iterator<Item = &'a Stats> + Clone) -> f64 {
    let cpu = windows.clone().map(|row| row.cpu_us_per_op * row.ops_per_s);
    cpu.sum::<f64>() / windows.map(|row| row.ops_per_s).sum::<f64>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_are_compared_by_their_ratios() {
        let figures = |cpu_us_per_op| Stats {
            ops_per_s: 1000.0,
            p50_ms: 1.0,
            p99_ms: 1.0,
            cpu_us_per_op,
            read_kib_per_op: 0.0,
            errors: 0,
        };
        // The machine slows down steadily, which affects both servers.
        let pairs: Vec<_> = [100.0, 200.0, 400.0].map(|cpu| (figures(cpu), figures(cpu / 2.0))).into();
        let text = summary(&pairs);
        assert!(text.contains("0.500 (0.500 to 0.500)"), "{text}");
        assert!(text.contains("      200       100"), "{text}");

        // One of the five windows includes a compaction.
        let pairs = [100.0, 100.0, 200.0, 100.0, 100.0].map(|cpu| (figures(100.0), figures(cpu)));
        let text = summary(&pairs);
        assert!(text.ends_with("1.000 (1.000 to 1.000); overall 1.200"), "{text}");
    }
}
