//! `maree-db-bench partitions`: what partitions cost at rest, what more leaders bring, and what clients notice while they change.

#![allow(clippy::print_stdout, reason = "its output is its purpose")]

mod changes;
mod checked_load;
mod idle;
mod leaders;

use mareedb_api::v1::PartitionStatus;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::directory::lock_and_empty;
use mareedb_testbed::process::sibling_executable;
use std::path::PathBuf;

use std::time::{Duration, Instant};

/// Time for partitions to come to rest.
const REST_LIMIT: Duration = Duration::from_secs(180);
const LOOK_PAUSE: Duration = Duration::from_millis(200);

/// Options of the measurements.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    measurement: Measurement,
    /// Directory for data and logs, made anew.
    #[arg(long, default_value = "target/partitions")]
    pub dir: PathBuf,
}

#[derive(Debug, clap::Subcommand)]
enum Measurement {
    /// CPU and memory of three nodes at rest, with one partition and with many; and how soon those serve after a kill.
    Idle(idle::Args),
    /// Writes a second with one leader and with one on each node, while each node has a share of the CPU. Needs root.
    Leaders(leaders::Args),
    /// Six nodes in network namespaces under a checked load: split, spread, add, drain, remove, kill. Needs root.
    Changes(changes::Args),
}

/// Runs a measurement and prints the figures.
///
/// # Errors
/// A step fails or is not done in time, or a client saw something wrong.
pub async fn run(args: &Args) -> Result<(), String> {
    let dir = lock_and_empty(&args.dir)?;
    match &args.measurement {
        Measurement::Idle(args) => idle::run(args, &dir).await,
        Measurement::Leaders(args) => leaders::run(args, &dir).await,
        Measurement::Changes(args) => changes::run(args, &dir).await,
    }
}

fn to_text(error: impl ToString) -> String {
    error.to_string()
}

/// Runs the command line client on a node's machine, as an operator would.
fn cli(node: &Node, arguments: &[&str]) -> Result<(), String> {
    let mut command = node.command(&sibling_executable("maree-db-cli").map_err(to_text)?);
    command.args(["--endpoint", &node.grpc()]).args(arguments);
    let output = tokio::task::block_in_place(|| command.output()).map_err(to_text)?;
    let why = || format!("{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.status.success().then_some(()).ok_or_else(why)
}

fn split(node: &Node, borders: impl Iterator<Item = String>) -> Result<(), String> {
    let borders: Vec<String> = borders.collect();
    let arguments = ["partition", "split"].into_iter().chain(borders.iter().map(String::as_str));
    cli(node, &arguments.collect::<Vec<_>>())
}

/// Whether nothing is under way in a partition, and its preferred leader leads.
fn is_at_rest(partition: &PartitionStatus) -> bool {
    ["serving", "asleep"].contains(&&*partition.state) && partition.leader == partition.preferred_leader
}

/// Waits until a node shows the partitions so. Polled, as an operator would: a node sends no event to wait for.
async fn await_partitions(
    node: &Node,
    what: &str,
    is_so: impl Fn(&[PartitionStatus]) -> bool,
) -> Result<Vec<PartitionStatus>, String> {
    let end = Instant::now() + REST_LIMIT;
    loop {
        let mut list = node.get_json("/v1/cluster/partitions").await.unwrap_or_default();
        let all: Vec<PartitionStatus> = serde_json::from_value(list["partitions"].take()).unwrap_or_default();
        if !all.is_empty() && is_so(&all) {
            return Ok(all);
        }
        if Instant::now() > end {
            let busy = all.iter().find(|it| !is_at_rest(it));
            return Err(format!("{what}: not within {REST_LIMIT:?}; {busy:?}"));
        }
        tokio::time::sleep(LOOK_PAUSE).await;
    }
}
