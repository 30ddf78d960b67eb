//! `maree-db-bench release`: compares this build with the last release on the headline figures, and fails if one has
//! regressed.
//!
//! Throughput is measured in alternating windows, as in [`compare`], and write pauses, joins and watch events in
//! alternating turns. The restore and the import run once for each build.

use crate::local::this_server;
use crate::process::output_of;
use crate::system::Operation::{Get, Put};
use crate::system::{Api, Operation, Plan, Workload, median};
use crate::{backup, compare, failover, members, watch};
use clap::ValueEnum;
use clap::builder::RangedU64ValueParser;
use mareedb_testbed::directory::lock_and_empty;
use mareedb_testbed::release::Release;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Directory with the maree-db-server and maree-db-cli to compare against. Defaults to the last release.
    #[arg(long, value_name = "DIR")]
    pub against: Option<PathBuf>,
    /// Parts to run. Defaults to all.
    #[arg(long, value_delimiter = ',')]
    pub parts: Vec<Part>,
    /// APIs over which throughput is measured.
    #[arg(long, value_delimiter = ',', default_values_t = [Api::MareeGrpc, Api::MareeRest])]
    pub apis: Vec<Api>,
    /// Slowdown in percent above which a figure counts as a regression.
    #[arg(long, default_value_t = 10)]
    pub tolerance: u32,
    /// Number of times to measure each throughput on both builds.
    #[arg(long, default_value_t = 9, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub pairs: usize,
    /// Length of each throughput measurement in milliseconds. It is tripled for 512 KiB values and in BFT mode.
    #[arg(long, default_value_t = 400, value_parser = clap::value_parser!(u64).range(1..))]
    pub window_ms: u64,
    /// Number of times to kill each daemon of the leader.
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// Amount of data for the join, the restore and the import, in megabytes.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..))]
    pub megabytes: u16,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/bench-release")]
    pub dir: PathBuf,
}

/// A group of figures that are measured together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// Puts and gets of 256 bytes.
    Small,
    /// Puts of 16 KiB.
    Medium,
    /// Puts and gets of 512 KiB.
    Large,
    /// Puts with TLS.
    Tls,
    /// Puts on seven nodes in BFT mode.
    Bft,
    /// The write pause when a daemon of the leader is killed.
    Failover,
    /// The sync rate of a new node, and the clients' latency meanwhile.
    Join,
    /// The rates of a restore and an import.
    Restore,
    /// The time until an event has reached 1,000 watches.
    Watch,
}

/// One figure of both builds.
struct Figure {
    name: String,
    /// The values of the release and of this build.
    values: [f64; 2],
    /// The time that this build needs for the same work, relative to the release.
    slowdown: f64,
}

impl Figure {
    fn rate(name: &str, values: [f64; 2]) -> Figure {
        Figure { name: name.into(), values, slowdown: values[0] / values[1] }
    }

    fn time(name: &str, values: [f64; 2]) -> Figure {
        Figure { name: name.into(), values, slowdown: values[1] / values[0] }
    }

    fn percent_slower(&self) -> f64 {
        (self.slowdown - 1.0) * 100.0
    }

    fn has_regressed(&self, tolerance: u32) -> bool {
        self.percent_slower() > f64::from(tolerance)
    }
}

/// Runs the comparison and prints a table. If a part fails, the others still run.
///
/// # Errors
/// Returns an error if the release is not available, a part fails, or a figure has regressed.
pub async fn run(args: &Args) -> Result<(), String> {
    let release = args.against.clone().map_or_else(last_release, Ok)?.join("maree-db-server");
    let release = release.canonicalize().map_err(|error| format!("{}: {error}", release.display()))?;
    let (this, run_dir) = (this_server()?, lock_and_empty(&args.dir)?);
    let (mut figures, mut problems) = (Vec::new(), Vec::new());
    for part in if args.parts.is_empty() { Part::value_variants() } else { &args.parts } {
        let name = format!("{part:?}").to_lowercase();
        let dir = run_dir.path().join(&name);
        match Box::pin(measure(args, *part, [&release, &this], dir.clone())).await {
            Ok(measured) => {
                figures.extend(measured);
                // Together, the parts write many gigabytes.
                std::fs::remove_dir_all(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
            }
            Err(reason) => {
                eprintln!("the part {name} failed: {reason}");
                problems.push(format!("the part {name} failed; its logs are in {}", dir.display()));
            }
        }
    }
    println!("\n{:<56} {:>10} {:>10} {:>8}", "", "release", "this build", "slower");
    for figure @ Figure { name, values: [before, now], .. } in &figures {
        let flag = if figure.has_regressed(args.tolerance) { "  REGRESSION" } else { "" };
        println!("{name:<56} {before:>10.1} {now:>10.1} {:>+6.0} %{flag}", figure.percent_slower());
    }
    if figures.iter().any(|figure| figure.has_regressed(args.tolerance)) {
        problems.push(format!("this build is more than {} % slower; confirm the result with --parts", args.tolerance));
    }
    if problems.is_empty() { Ok(()) } else { Err(problems.join("\n")) }
}

/// Returns the directory with the executables of the last release, which are built on first use.
fn last_release() -> Result<PathBuf, String> {
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/released"));
    output_of(command.args(["--optimized", Release::latest().version]).stderr(Stdio::inherit())).map(PathBuf::from)
}

async fn measure(args: &Args, part: Part, [release, this]: [&Path; 2], dir: PathBuf) -> Result<Vec<Figure>, String> {
    let throughput = async |bytes, loads| throughput(args, part, bytes, loads, release, &dir).await;
    match part {
        Part::Small => throughput(256, &[(Put, 1), (Put, 64), (Put, 256), (Get, 64), (Get, 256)][..]).await,
        Part::Medium => throughput(16 << 10, &[(Put, 1), (Put, 64)]).await,
        Part::Large => throughput(512 << 10, &[(Get, 16), (Put, 16)]).await,
        Part::Tls => throughput(256, &[(Put, 64)]).await,
        Part::Bft => throughput(256, &[(Put, 256)]).await,
        Part::Failover => {
            let pauses = failover::leader_pauses_ms([release, this], &dir, args.rounds).await?;
            Ok(pauses.map(|(daemon, both)| Figure::time(&format!("write pause, {daemon} killed (ms)"), both)).into())
        }
        Part::Join => {
            let both = members::compare_joins([release, this], &dir, args.megabytes.into()).await?;
            Ok(vec![
                Figure::rate("a node joins (MiB/s)", both.map(|join| join.mib_s)),
                Figure::time("p99 of writes while a node joins (ms)", both.map(|join| join.p99_ms)),
            ])
        }
        Part::Restore => {
            let args = backup::Args { megabytes: args.megabytes.into(), value_bytes: 1_000, systems: Vec::new(), dir };
            let both = [backup::measure(&args, release).await?, backup::measure(&args, this).await?];
            Ok(vec![
                Figure::rate("restore (MB/s)", both.map(|rates| rates.restore)),
                Figure::rate("import (MB/s)", both.map(|rates| rates.import)),
            ])
        }
        Part::Watch => {
            let args = watch::Args { idle: 10_000, hot: 1_000, rate: 400, kills: 0, systems: Vec::new(), dir };
            let both = watch::compare_latencies(&args, [release, this]).await?;
            Ok(vec![Figure::time("one event to 1,000 watches (ms)", both)])
        }
    }
}

/// Measures each load, given as an operation and a number of clients, over each API.
async fn throughput(
    args: &Args,
    part: Part,
    value_bytes: usize,
    loads: &[(Operation, usize)],
    release: &Path,
    dir: &Path,
) -> Result<Vec<Figure>, String> {
    let (has_tls, is_bft) = (part == Part::Tls, part == Part::Bft);
    let mode = match part {
        Part::Tls => ", TLS",
        Part::Bft => ", BFT",
        _ => "",
    };
    let keys = ((32 << 20) / value_bytes as u64).min(5_000);
    // A window must span many requests of each client.
    let factor = if matches!(part, Part::Large | Part::Bft) { 3 } else { 1 };
    let time = Duration::from_millis(args.window_ms) * factor;
    let mut figures = Vec::new();
    for &api in &args.apis {
        let run_dir = lock_and_empty(dir)?;
        let plan = Plan { has_tls, is_bft, nodes: if is_bft { 7 } else { 3 }, ..Plan::new(api, compare::CONFIG) };
        let builds = compare::Builds::start(plan, release, &run_dir, keys, value_bytes).await?;
        for &(operation, clients) in loads {
            let name = format!("{api}{mode}: {operation}, {value_bytes} bytes, {clients} clients (ops/s)");
            eprintln!("measuring {name}");
            let workload = Workload::new(operation, clients, time, value_bytes, keys);
            let pairs = builds.measure(&workload, args.pairs, false).await?;
            if pairs.iter().any(|(before, now)| before.errors + now.errors > 0) {
                return Err(format!("{name}: requests failed"));
            }
            let rates = || pairs.iter().map(|(before, now)| [before.ops_per_s, now.ops_per_s]);
            let values = [0, 1].map(|build| median(rates().map(|pair| pair[build])));
            figures.push(Figure { name, values, slowdown: median(rates().map(|[before, now]| before / now)) });
        }
        builds.stop().await?;
    }
    Ok(figures)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lower_rate_or_a_longer_time_beyond_the_tolerance_is_a_regression() {
        for (now, as_rate, as_time) in
            [(89.0, true, false), (92.0, false, false), (109.0, false, false), (111.0, false, true)]
        {
            assert_eq!(Figure::rate("", [100.0, now]).has_regressed(10), as_rate, "{now}");
            assert_eq!(Figure::time("", [100.0, now]).has_regressed(10), as_time, "{now}");
        }
    }
}
