//! Measures the client impact of splitting and spreading partitions, and of adding, draining, removing and killing
//! nodes.

use super::checked_load::{CheckedLoad, Counts, SLOTS, boundary};
use super::{await_partitions, cli, is_settled, split};
use crate::local::this_server;
use crate::output::to_text;
use mareedb_api::v1::PartitionStatus;
use mareedb_testbed::cluster::{Cluster, Node, Options};
use mareedb_testbed::directory::RunDirectory;
use mareedb_testbed::net::Network;
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};

/// Total number of nodes. The last node joins during the run.
const NODES: u8 = 6;
const PARTITIONS: usize = 12;

/// Minimum duration of a step.
const STEP_MIN: Duration = Duration::from_secs(5);
const NODE_LIMIT: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Writes per second for each of the six nodes. Each write is followed by a read.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Number of writers, each with one request in flight. Fewer writers result in less batching.
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u32).range(1..1000))]
    writers: u32,
}

fn replicas_on(all: &[PartitionStatus], node: &Node) -> usize {
    all.iter().filter(|it| it.voters.contains(&node.name)).count()
}

/// Waits until every partition has three replicas, spread roughly evenly over `nodes`.
async fn await_spread(nodes: &[&Node]) -> Result<(), String> {
    let share = 3 * PARTITIONS / nodes.len();
    let is_spread = |all: &[PartitionStatus]| {
        let held = || nodes.iter().map(|node| replicas_on(all, node));
        all.iter().all(|it| is_settled(it) && it.voters.len() == 3)
            && held().sum::<usize>() == 3 * PARTITIONS
            && held().all(|count| count.abs_diff(share) <= 1)
    };
    await_partitions(nodes[0], "replicas to spread", is_spread).await.map(drop)
}

/// Prints a row for each step.
struct Table {
    load: CheckedLoad,
    is_correct: bool,
}

impl Table {
    async fn step(&mut self, name: &str, change: impl Future<Output = Result<(), String>>) -> Result<(), String> {
        let started = Instant::now();
        let result = change.await;
        let elapsed = started.elapsed();
        tokio::time::sleep(STEP_MIN.saturating_sub(elapsed)).await;
        self.print(name, elapsed, started.elapsed());
        result.map_err(|reason| format!("{name}: {reason}"))
    }

    fn print(&mut self, name: &str, elapsed: Duration, lasted: Duration) {
        let Counts { writes, reads, latency_us, failed, too_old, twice } = self.load.take();
        let ms = |quantile| latency_us.value_at_quantile(quantile) / 1_000;
        println!(
            "{name:<10} {:>7.1} {:>9.0} {reads:>7} {:>7} {:>7} {:>11} {:>7} {too_old:>14} {twice:>6}",
            elapsed.as_secs_f64(),
            writes as f64 / lasted.as_secs_f64(),
            ms(0.5),
            ms(0.99),
            ms(1.0),
            failed.len()
        );
        if let Some(reason) = failed.first() {
            println!("  {reason}");
        }
        self.is_correct &= failed.is_empty() && too_old == 0 && twice == 0;
    }
}

/// Restarts the nodes one after the other, with `placement = "spread"`.
async fn spread(nodes: &mut [Node]) -> Result<(), String> {
    for node in &mut *nodes {
        node.add_setting("cluster", "placement = \"spread\"").map_err(to_text)?;
        node.signal(Signal::SIGTERM);
        tokio::task::block_in_place(|| node.await_exit(NODE_LIMIT)).map_err(to_text)?;
        node.start().map_err(to_text)?;
        await_partitions(node, "recovery after a restart", |all| {
            all.iter().all(|it| it.failures_tolerated > 0 && it.leader.is_some())
        })
        .await?;
    }
    await_spread(&nodes.iter().collect::<Vec<_>>()).await
}

pub(super) async fn run(args: &Args, dir: &RunDirectory) -> Result<(), String> {
    let network = Network::new(NODES).map_err(to_text)?;
    let options =
        Options { server: this_server()?, dir: dir.path().to_owned(), hosts: Vec::new(), config: String::new() };
    let mut cluster = Cluster::prepare_at(&options, network.placements()).map_err(to_text)?;
    let endpoints: Vec<String> = cluster.nodes.iter().map(Node::grpc).collect();
    let mut new = cluster.nodes.pop().ok_or("there is no spare node to add")?;
    let initial_members: Vec<_> = cluster.nodes.iter().map(|node| node.advertised).collect();
    for node in cluster.nodes.iter().chain([&new]) {
        node.set_peers(&initial_members).map_err(to_text)?;
        node.add_setting("cluster", "heal_after_ms = 5000").map_err(to_text)?;
    }
    new.add_setting("cluster", "placement = \"spread\"").map_err(to_text)?;
    cluster.start_all().map_err(to_text)?;
    cluster.await_healthy(NODE_LIMIT).await?;

    println!("step        took s  writes/s   reads  p50 ms  p99 ms  longest ms  failed  stale or lost  twice");
    let load = CheckedLoad::start(&endpoints, args.writers, args.rate * u32::from(NODES));
    let (mut table, nodes) = (Table { load, is_correct: true }, &mut cluster.nodes);
    table.step("baseline", async { Ok(()) }).await?;
    let boundaries = (1..PARTITIONS).map(|number| boundary(number * SLOTS / PARTITIONS));
    table
        .step("split", async {
            split(&nodes[0], boundaries)?;
            await_partitions(&nodes[0], "partitions to settle", |all| all.iter().all(is_settled)).await.map(drop)
        })
        .await?;
    table.step("spread", spread(nodes)).await?;
    new.start().map_err(to_text)?;
    nodes.push(new);
    table
        .step("add", async {
            cli(&nodes[0], &["cluster", "add-node", &nodes[5].peer_addr()])?;
            await_spread(&nodes.iter().collect::<Vec<_>>()).await
        })
        .await?;
    table
        .step("drain", async {
            cli(&nodes[0], &["cluster", "drain", &nodes[1].name, "--move-replicas"])?;
            await_spread(&[0, 2, 3, 4, 5].map(|at| &nodes[at])).await
        })
        .await?;
    table.step("remove", async { cli(&nodes[0], &["cluster", "remove-node", &nodes[1].name]) }).await?;
    table
        .step("kill", async {
            nodes[2].kill9().map_err(to_text)?;
            await_spread(&[0, 3, 4, 5].map(|at| &nodes[at])).await
        })
        .await?;
    let started = Instant::now();
    table.load.stop().await;
    table.print("read all", started.elapsed(), started.elapsed());
    cluster.stop_all(NODE_LIMIT).map_err(to_text)?;
    table.is_correct.then_some(()).ok_or_else(|| "requests failed or reads returned incorrect data".into())
}
