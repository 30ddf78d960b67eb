//! `maree-db-bench compare`: the same workloads on two executables of the server, side by side.
//!
//! Both clusters run all the time and are loaded in turn, for a moment only, so that a machine that gets slower is slower for both. What is reported
//! is the median of the pairs' ratios. With `--together` both are loaded at the same time: that halves their rates, and shows a difference of
//! 1 % in CPU time.

use crate::system::{
    Api, Figures, GrpcClient, Operation, Plan, Servers, Workload, check_value_bytes, connect, fill, key, measure_with,
    median,
};
use clap::builder::RangedU64ValueParser;
use mareedb_testbed::directory;
use std::path::PathBuf;
use std::time::Duration;

/// Time until all clients have requests under way.
const WARM_UP: Duration = Duration::from_millis(40);

/// Options of the comparison.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The other executable of the server, for example an earlier build.
    pub other: PathBuf,
    /// Loads.
    #[arg(long, value_delimiter = ',', default_values = ["put", "get"])]
    pub loads: Vec<Operation>,
    /// Numbers of clients, each with one request at a time.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 64, 256], value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub clients: Vec<usize>,
    /// Library that the clients call gRPC with.
    #[arg(long, default_value_t = GrpcClient::Minimal)]
    pub grpc_client: GrpcClient,
    /// How many times each load is measured on both.
    #[arg(long, default_value_t = 40, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub pairs: usize,
    /// Milliseconds of each measurement.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u64).range(1..))]
    pub window_ms: u64,
    /// Load both at the same time. For small differences in CPU time; take windows of seconds, so that each has its share of merges.
    #[arg(long)]
    pub together: bool,
    /// Bytes of a value.
    #[arg(long, default_value_t = 256)]
    pub value_bytes: usize,
    /// Keys that are read and written.
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub keys: u64,
    /// Lines for the configuration of each node. By default no request is refused because all wait: two clusters share the machine.
    #[arg(long, default_value = "[limits]\nqueueing_target_ms = 0\n")]
    pub config: String,
    /// Round-trip time between the nodes in ms. Above 0 each node runs in a network namespace, which takes root.
    #[arg(long, default_value_t = 0.0)]
    pub rtt_ms: f64,
    /// Directory for data and logs, made anew.
    #[arg(long, default_value = "target/compare")]
    pub dir: PathBuf,
}

/// Runs it and prints a table.
///
/// # Errors
/// A cluster does not start, a process dies, or a request fails.
#[allow(clippy::print_stdout, reason = "its output is its purpose")]
pub async fn run(args: &Args) -> Result<(), String> {
    // Before this version is built and started.
    std::fs::metadata(&args.other).map_err(|error| format!("{}: {error}", args.other.display()))?;
    check_value_bytes(args.value_bytes, &[Api::MareeGrpc], &args.config)?;
    let run_dir = directory::lock_and_empty(&args.dir)?;
    let plan = Plan {
        name: Some("this"),
        rtt: Duration::try_from_secs_f64(args.rtt_ms / 1000.0).map_err(|error| format!("--rtt-ms: {error}"))?,
        ..Plan::new(Api::MareeGrpc, &args.config)
    };
    let this = Servers::start(&plan, &run_dir).await?;
    let plan = Plan { name: Some("other"), server: Some(&args.other), ..plan };
    let other = Servers::start(&plan, &run_dir).await?;
    for servers in [&this, &other] {
        fill(servers, args.keys, args.value_bytes).await?;
    }
    println!(
        "{:<6} {:>7}  {:>19}  {:>19}  {:>19}  {:>12}",
        "load", "clients", "ops/s: other, this", "p50 ms", "CPU us/op", "CPU, ratio of pairs"
    );
    let mut errors = 0;
    for load in &args.loads {
        for clients in &args.clients {
            let workload = Workload {
                operation: *load,
                clients: *clients,
                grpc: args.grpc_client,
                rate: 0,
                time: Duration::from_millis(args.window_ms),
                value_bytes: args.value_bytes,
                keys: args.keys,
                key,
            };
            let mut connected = [connect(&other, &workload).await?, connect(&this, &workload).await?];
            let mut pairs: Vec<(Figures, Figures)> = Vec::new();
            for pair in 0..=args.pairs {
                let [of_other, of_this] = &mut connected;
                let before = measure_with(of_other, &other, &workload, WARM_UP);
                let now = measure_with(of_this, &this, &workload, WARM_UP);
                let (before, now) = if args.together {
                    tokio::try_join!(before, now)?
                } else if pair % 2 == 0 {
                    // Each is first in every second pair.
                    (before.await?, now.await?)
                } else {
                    let now = now.await?;
                    (before.await?, now)
                };
                // The first requests of a connection are others.
                if pair > 0 {
                    pairs.push((before, now));
                }
            }
            let failed: (u64, u64) =
                pairs.iter().fold((0, 0), |sum, (other, this)| (sum.0 + other.errors, sum.1 + this.errors));
            if failed != (0, 0) {
                eprintln!("  failed: {} of the other's, {} of this", failed.0, failed.1);
            }
            errors += failed.0 + failed.1;
            println!("{load:<6} {clients:>7}  {}", summary(&pairs));
        }
    }
    this.stop().await?;
    other.stop().await?;
    match errors {
        0 => Ok(()),
        errors => Err(format!("{errors} requests failed")),
    }
}

/// Medians of both, and the quartiles of the CPU time's ratio.
fn summary(pairs: &[(Figures, Figures)]) -> String {
    let both = |get: fn(&Figures) -> f64| {
        (median(pairs.iter().map(|(other, _)| get(other))), median(pairs.iter().map(|(_, this)| get(this))))
    };
    let (rate, p50, cpu) = (both(|row| row.ops_per_s), both(|row| row.p50_ms), both(|row| row.cpu_us_per_op));
    let mut ratios: Vec<f64> = pairs.iter().map(|(other, this)| this.cpu_us_per_op / other.cpu_us_per_op).collect();
    ratios.sort_by(f64::total_cmp);
    let quartile = |quarters: usize| ratios[(ratios.len() - 1) * quarters / 4];
    format!(
        "{:>9.0} {:>9.0}  {:>9.2} {:>9.2}  {:>9.0} {:>9.0}  {:.3} ({:.3} to {:.3}); of all {:.3}",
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

/// CPU time of an operation over all windows, which are equally long. Unlike a median it has the rare merges in it.
fn mean_cpu<'a>(windows: impl Iterator<Item = &'a Figures> + Clone) -> f64 {
    let cpu = windows.clone().map(|row| row.cpu_us_per_op * row.ops_per_s);
    cpu.sum::<f64>() / windows.map(|row| row.ops_per_s).sum::<f64>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_are_compared_by_their_ratios() {
        let figures = |cpu_us_per_op| Figures {
            ops_per_s: 1000.0,
            p50_ms: 1.0,
            p99_ms: 1.0,
            p999_ms: 1.0,
            max_ms: 1.0,
            cpu_us_per_op,
            read_kib_per_op: 0.0,
            errors: 0,
        };
        // The machine gets slower all the time, for both.
        let pairs: Vec<_> = [100.0, 200.0, 400.0].map(|cpu| (figures(cpu), figures(cpu / 2.0))).into();
        let text = summary(&pairs);
        assert!(text.contains("0.500 (0.500 to 0.500)"), "{text}");
        assert!(text.contains("      200       100"), "{text}");

        // One merge in five windows.
        let pairs = [100.0, 100.0, 200.0, 100.0, 100.0].map(|cpu| (figures(100.0), figures(cpu)));
        let text = summary(&pairs);
        assert!(text.ends_with("1.000 (1.000 to 1.000); of all 1.200"), "{text}");
    }
}
