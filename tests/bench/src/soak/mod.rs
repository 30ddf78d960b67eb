//! `maree-db-bench soak`: runs the load of a Kubernetes cluster for hours, on three nodes with little memory.
//!
//! The test fails if a request fails, a process restarts, a watch or a read returns anything but what was written, or
//! the resource usage or the latency does not level off.

mod expected;
mod load;
mod samples;
mod trend;

use crate::output::write_json;
use crate::scale::requests::COMPACT_INTERVAL;
use crate::system::{Api, Plan, Servers};
use load::Load;
use mareedb_testbed::control_group::Limits;
use mareedb_testbed::directory::lock_and_empty;
use samples::{Sample, Sampler};
use serde::Serialize;
use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;
use trend::Trend;

const LIMITS: Limits = Limits { cores: None, memory_bytes: Some(512 << 20) };
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
const SAMPLES_PER_PROGRESS: usize = 6;
/// In a shorter run, the caches, the log and the history are still filling after the warm-up.
const JUDGED_FROM_S: u64 = 3_600;

/// Command-line options of the soak test.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Duration of the load. Whether the figures level off is judged only from 3600.
    #[arg(long, default_value_t = 7_200, value_parser = clap::value_parser!(u64).range(10..=1_000_000))]
    pub seconds: u64,
    /// Number of pods. It determines the numbers of the other objects.
    #[arg(long, default_value_t = 15_000, value_parser = clap::value_parser!(u64).range(600..=1_000_000))]
    pub pods: u64,
    /// Interval between the Compacts. Events live for two intervals, and the pods are listed five times in each.
    #[arg(long, default_value_t = COMPACT_INTERVAL.as_secs(), value_parser = clap::value_parser!(u64).range(5..=300))]
    pub compact_seconds: u64,
    /// The server executable. Defaults to the one next to this program.
    #[arg(long)]
    pub server: Option<PathBuf>,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/soak")]
    pub dir: PathBuf,
    /// Write the samples and the results to this file as JSON, once a minute and at the end.
    #[arg(long)]
    pub json: Option<PathBuf>,
}

#[derive(Default, Serialize)]
struct Report {
    /// Whether all figures have levelled off, or `None` if the run has not lasted long enough to tell.
    levels_off: Option<bool>,
    failures: Vec<String>,
    trends: Vec<Trend>,
    samples: Vec<Sample>,
}

/// Runs the soak test and prints the results.
///
/// # Errors
/// Returns an error if the cluster cannot be started, or if the test fails.
pub async fn run(args: &Args) -> Result<(), String> {
    let dir = lock_and_empty(&args.dir)?;
    let plan = Plan { server: args.server.as_deref(), limits: LIMITS, ..Plan::new(Api::MareeEtcd, "") };
    let servers = Servers::start(&plan, &dir).await?;
    let (processes, mut report) = (servers.all_processes(), Report::default());
    let outcome = Box::pin(observe(args, &servers, &mut report)).await;
    // A restart comes first, because it would be the cause of any other failure.
    report.failures.extend(servers.check_unchanged(&processes).err());
    report.trends = samples::trends(&report.samples);
    trend::print(&report.trends);
    match outcome {
        Err(reason) => report.failures.push(reason),
        Ok(()) if args.seconds < JUDGED_FROM_S => {
            println!("The data was correct. The trends are not judged, because that needs {JUDGED_FROM_S} seconds.");
        }
        Ok(()) => {
            let rising = || report.trends.iter().filter(|trend| !trend.is_level);
            report.levels_off = Some(rising().next().is_none());
            report.failures.extend(rising().map(|trend| format!("{} does not level off", trend.name)));
        }
    }
    write_json(args.json.as_deref(), &report)?;
    if !report.failures.is_empty() {
        return Err(format!("{}\nThe nodes' logs are in {}.", report.failures.join("\n"), dir.path().display()));
    }
    servers.stop().await
}

/// Runs the load, and adds samples to the report meanwhile.
async fn observe(args: &Args, servers: &Servers, report: &mut Report) -> Result<(), String> {
    let load = Load::prepare(args, &servers.addrs).await?;
    tokio::select! {
        result = Box::pin(load.run()) => result?,
        Err(reason) = sample_periodically(args, servers, &load, report) => return Err(reason),
    }
    load.check_all_nodes().await
}

async fn sample_periodically(
    args: &Args,
    servers: &Servers,
    load: &Load<'_>,
    report: &mut Report,
) -> Result<Infallible, String> {
    let mut sampler = Sampler::new(servers);
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let sample = sampler.sample(load.latencies.take()).await?;
        let is_due = report.samples.len().is_multiple_of(SAMPLES_PER_PROGRESS);
        if is_due {
            println!("{sample}");
        }
        report.samples.push(sample);
        if is_due {
            write_json(args.json.as_deref(), &*report)?;
        }
    }
}
