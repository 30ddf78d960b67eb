//! `maree-db-bench footprint`: measures the memory, CPU and disk usage of idle and populated nodes, and their restart
//! times.
//!
//! For each system, the benchmark observes the idle cluster, populates it, and then restarts its nodes.

mod fill;
pub(crate) mod idle;
mod restart;

use crate::system::{Api, Plan, Servers, check_installed};
use crate::usage::Memory;
use clap::builder::RangedU64ValueParser;
use mareedb_testbed::directory;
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
    /// Number of concurrent writers.
    #[arg(long, default_value_t = 16, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub clients: usize,
    /// Number of node restarts of each kind: after a graceful stop and after a kill.
    #[arg(long, default_value_t = 3)]
    pub restarts: u32,
    /// Extra configuration lines for each Maree-DB node, for example `[limits]` followed by the line
    /// `requests_in_flight_max = 256`.
    #[arg(long, default_value = "")]
    pub config: String,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/footprint")]
    pub dir: PathBuf,
}

/// Runs all phases and prints their results.
///
/// # Errors
/// Returns an error if a cluster does not start, a request fails, or a process dies unexpectedly.
pub async fn run(args: &Args) -> Result<(), String> {
    check_installed(&args.systems)?;
    let run_dir = directory::lock_and_empty(&args.dir)?;
    println!("memory columns in MiB: total PSS, heap, executable, shared memory; CPU in percent of one core");
    for system in &args.systems {
        let mut servers = Servers::start(&Plan::new(*system, &args.config), &run_dir).await?;
        println!("\n{system}: idle for {} s", args.idle_seconds);
        for (node, usage) in idle::measure(&servers, Duration::from_secs(args.idle_seconds)).await?.iter().enumerate() {
            for process in &usage.processes {
                println!("{}   CPU {:>5.2}", memory_row(node, process.name, process.memory), process.cpu_percent);
            }
            println!("{}   CPU {:>5.2}", memory_row(node, "all", usage.memory()), usage.cpu_percent());
        }
        if args.keys > 0 {
            fill::fill(&servers, args).await?;
            restart::restart_nodes(&mut servers, args.restarts).await?;
        }
        servers.stop().await?;
    }
    Ok(())
}

/// Formats the memory of one process, or of several, of the node with the given index.
fn memory_row(node: usize, name: &str, memory: Memory) -> String {
    let columns = [memory.pss_kib, memory.anon_kib, memory.file_kib, memory.shmem_kib];
    format!("  {:<6} {name:<11}{}", node + 1, columns.map(|kib| format!(" {:>7.1}", kib as f64 / 1024.0)).concat())
}
