//! Measures the resource usage of idle partitions and their recovery time after nodes are killed.

use super::{await_partitions, is_settled, split};
use crate::footprint::idle::{IdleNode, measure};
use crate::output::to_text;
use crate::system::{Api, Plan, Servers, Stop, fill, key};
use mareedb_client::{Client, Connection};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::directory::RunDirectory;
use std::time::{Duration, Instant};

/// Keys in each partition.
const KEYS: u64 = 10;
/// Time allowed for flushes and final status reports before a measurement.
const SETTLE: Duration = Duration::from_secs(15);

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Number of partitions.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u64).range(2..=1024))]
    partitions: u64,
    /// Duration of each measurement in seconds.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

fn node(servers: &Servers, at: usize) -> &Node {
    &servers.cluster().expect("the cluster runs Maree-DB").nodes[at]
}

/// Prints the mean idle resource usage per node and per process.
async fn print_idle_usage(servers: &Servers, label: &str, seconds: u64) -> Result<(), String> {
    tokio::time::sleep(SETTLE).await;
    let nodes = measure(servers, Duration::from_secs(seconds)).await?;
    let mean = |of: &dyn Fn(&IdleNode) -> f64| nodes.iter().map(of).sum::<f64>() / nodes.len() as f64;
    let figures = |cpu: f64, kib: f64| format!("{cpu:.1} % of a core, {:.0} MiB", kib / 1024.0);
    let all = figures(mean(&IdleNode::cpu_percent), mean(&|node| node.memory().pss_kib as f64));
    println!("{label}, per node: {all}");
    for (at, process) in nodes[0].processes.iter().enumerate() {
        let cpu = mean(&|node| node.processes[at].cpu_percent);
        let kib = mean(&|node| node.processes[at].memory.pss_kib as f64);
        println!("  {:<11} {}", process.name, figures(cpu, kib));
    }
    Ok(())
}

/// Prints how long it takes until each partition has acknowledged a write through the first node.
async fn print_outage(servers: &Servers, label: &str, partitions: u64, since: Instant) -> Result<(), String> {
    let endpoints = vec![node(servers, 0).grpc()];
    let client = &Client::from(Connection::new(endpoints, super::SETTLE_LIMIT));
    let put = async |number| client.put(key(number * KEYS), "again").await;
    futures::future::try_join_all((0..partitions).map(put)).await.map_err(to_text)?;
    println!("{label}: all partitions accept writes after {:.1} s", since.elapsed().as_secs_f64());
    Ok(())
}

pub(super) async fn run(args: &Args, dir: &RunDirectory) -> Result<(), String> {
    let count = args.partitions;
    let mut servers = Servers::start(&Plan::new(Api::MareeGrpc, ""), dir).await?;
    fill(&servers, count * KEYS, 256).await?;
    print_idle_usage(&servers, "1 partition", args.seconds).await?;
    let split_started = Instant::now();
    split(node(&servers, 0), (1..count).map(|number| key(number * KEYS)))?;
    println!("a split takes {} ms", split_started.elapsed().as_millis() / u128::from(count - 1));
    let await_settled = async |servers: &Servers| {
        await_partitions(node(servers, 0), "partitions to settle", |all| all.iter().all(is_settled)).await
    };
    await_settled(&servers).await?;
    print_idle_usage(&servers, &format!("{count} partitions"), args.seconds).await?;

    let killed = Instant::now();
    servers.stop_node(2, Stop::Kill).await?;
    print_outage(&servers, "one node killed", count, killed).await?;
    for at in 0..2 {
        servers.stop_node(at, Stop::Kill).await?;
    }
    let started = Instant::now();
    (0..3).try_for_each(|at| servers.start_node(at))?;
    print_outage(&servers, "all nodes killed and restarted", count, started).await?;
    await_settled(&servers).await?;
    println!("  and have their preferred leaders after {:.1} s", started.elapsed().as_secs_f64());
    print_idle_usage(&servers, "after the restart", args.seconds).await?;
    servers.stop().await
}
