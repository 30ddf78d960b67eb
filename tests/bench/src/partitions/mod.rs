//! `maree-db-bench partitions`: measures the idle cost of partitions, scaling with more leaders, the client impact of
//! partition changes, and transactions across partitions.

mod changes;
mod checked_load;
mod idle;
mod leaders;
mod queue;
mod transfers;

use crate::output::to_text;
use crate::system::Servers;
use mareedb_api::v1::PartitionStatus;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::directory::lock_and_empty;
use mareedb_testbed::process::sibling_executable;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Maximum time to wait for partitions to settle.
const SETTLE_LIMIT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    measurement: Measurement,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/partitions")]
    pub dir: PathBuf,
}

#[derive(Debug, clap::Subcommand)]
enum Measurement {
    /// Measure the CPU and memory of three idle nodes with one and with many partitions, and the recovery time after a
    /// kill.
    Idle(idle::Args),
    /// Compare write throughput with one leader and with a leader on every node, under per-node CPU quotas. Requires
    /// root.
    Leaders(leaders::Args),
    /// Split and spread partitions, then add, drain, remove and kill nodes under a verified load. Runs six nodes in
    /// network namespaces and requires root.
    Changes(changes::Args),
    /// Compare the throughput of transactions across partitions with that of transactions within one.
    Transfers(transfers::Args),
    /// Compare the rate of a job queue whose takes cross a boundary with that of one within a partition.
    Queue(queue::Args),
}

/// Runs the selected benchmark and prints the results.
///
/// # Errors
/// Returns an error if a step fails or times out, or if a client observes an incorrect result.
pub async fn run(args: &Args) -> Result<(), String> {
    let dir = lock_and_empty(&args.dir)?;
    match &args.measurement {
        Measurement::Idle(args) => idle::run(args, &dir).await,
        Measurement::Leaders(args) => leaders::run(args, &dir).await,
        Measurement::Changes(args) => changes::run(args, &dir).await,
        Measurement::Transfers(args) => Box::pin(transfers::run(args, &dir)).await,
        Measurement::Queue(args) => Box::pin(queue::run(args, &dir)).await,
    }
}

/// Runs the CLI on a node's host, as an operator would.
pub(crate) fn cli(node: &Node, arguments: &[&str]) -> Result<(), String> {
    let mut command = node.command(&sibling_executable("maree-db-cli").map_err(to_text)?);
    command.args(["--endpoint", &node.grpc()]).args(arguments);
    let output = tokio::task::block_in_place(|| command.output()).map_err(to_text)?;
    let reason = || format!("{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.status.success().then_some(()).ok_or_else(reason)
}

pub(crate) fn split(node: &Node, boundaries: impl Iterator<Item = String>) -> Result<(), String> {
    let boundaries: Vec<String> = boundaries.collect();
    let arguments = ["partition", "split"].into_iter().chain(boundaries.iter().map(String::as_str));
    cli(node, &arguments.collect::<Vec<_>>())
}

/// Restarts a cluster with `placement = "spread"`, and waits until each partition has three replicas.
pub(crate) async fn spread(servers: &mut Servers) -> Result<(), String> {
    for node in &servers.cluster().expect("the cluster runs Maree-DB").nodes {
        node.add_setting("cluster", "placement = \"spread\"").map_err(to_text)?;
    }
    servers.restart().await?;
    let first = &servers.cluster().expect("the cluster runs Maree-DB").nodes[0];
    let has_three = |it: &PartitionStatus| is_settled(it) && it.voters.len() == 3;
    await_partitions(first, "three replicas", |all| all.iter().all(has_three)).await.map(drop)
}

/// Splits a cluster's keys at the given boundaries, if there are any, and waits until the leaders are balanced.
pub(crate) async fn split_and_balance(nodes: &[Node], boundaries: impl Iterator<Item = String>) -> Result<(), String> {
    let mut boundaries = boundaries.peekable();
    if boundaries.peek().is_none() {
        return Ok(());
    }
    split(&nodes[0], boundaries)?;
    let is_balanced = |all: &[PartitionStatus]| {
        let led = |node: &Node| all.iter().filter(|it| it.leader.as_ref() == Some(&node.name)).count();
        all.iter().all(is_settled) && nodes.iter().all(|node| led(node) <= all.len().div_ceil(nodes.len()))
    };
    await_partitions(&nodes[0], "balanced leaders", is_balanced).await.map(drop)
}

/// Returns whether a partition has no change in progress and is led by its preferred leader.
fn is_settled(partition: &PartitionStatus) -> bool {
    ["serving", "asleep"].contains(&&*partition.state)
        && partition.learners.is_empty()
        && partition.leader == partition.preferred_leader
}

/// Waits until the partition list on `node` satisfies `accept`. Polls as an operator would, because nodes send no
/// notification.
pub(crate) async fn await_partitions(
    node: &Node,
    label: &str,
    accept: impl Fn(&[PartitionStatus]) -> bool,
) -> Result<Vec<PartitionStatus>, String> {
    let deadline = Instant::now() + SETTLE_LIMIT;
    loop {
        let mut list = node.get_json("/v1/cluster/partitions").await.unwrap_or_default();
        let all: Vec<PartitionStatus> = serde_json::from_value(list["partitions"].take()).unwrap_or_default();
        if !all.is_empty() && accept(&all) {
            return Ok(all);
        }
        if Instant::now() > deadline {
            let busy = all.iter().find(|it| !is_settled(it));
            return Err(format!(
                "timed out waiting for {label} after {SETTLE_LIMIT:?}; first unsettled partition: {busy:?}"
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
