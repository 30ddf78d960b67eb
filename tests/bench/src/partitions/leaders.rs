//! Compares the write throughput of three nodes with that of more nodes, with one partition and with several. Each node
//! gets a fixed CPU quota, to simulate separate machines.

use super::{split_and_balance, spread};
use crate::system::{Api, Operation, Plan, Servers, Workload, connect, key, measure_with};
use mareedb_testbed::control_group::Limits;
use mareedb_testbed::directory::RunDirectory;
use std::time::Duration;

const KEYS: u64 = 20_000;

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Number of nodes. Each node will lead one partition.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u8).range(3..=16))]
    nodes: u8,
    /// CPU quota per node, in cores.
    #[arg(long, default_value_t = 0.2)]
    cores_per_node: f64,
    /// Number of clients, spread over the nodes. Each client has one request in flight.
    #[arg(long, default_value_t = 512)]
    clients: usize,
    /// Duration of each measurement in seconds.
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

/// Prints the write throughput and how much of its CPU quota each node uses.
async fn print_writes(servers: &Servers, args: &Args, label: &str) -> Result<(), String> {
    let workload = Workload::new(Operation::Put, args.clients, Duration::from_secs(args.seconds), 256, KEYS);
    let cpu = || -> Vec<Duration> {
        let of_node = |node: Vec<(_, u32)>| node.iter().filter_map(|(_, pid)| crate::usage::cpu(*pid)).sum();
        servers.all_processes().into_iter().map(of_node).collect()
    };
    let mut clients = connect(servers, &workload).await?;
    let (before, warm_up) = (cpu(), workload.time / 5);
    let figures = measure_with(&mut clients, servers, &workload, warm_up).await?;
    let share = (workload.time + warm_up).as_secs_f64() * args.cores_per_node;
    let percent = |(after, before): (Duration, Duration)| {
        format!("{:.0}", after.saturating_sub(before).as_secs_f64() / share * 100.0)
    };
    let used: Vec<String> = cpu().into_iter().zip(before).map(percent).collect();
    println!(
        "{label}: {:.0} writes/s, p99 {:.0} ms, {} failed; the nodes use {} % of their CPU quotas",
        figures.ops_per_s,
        figures.p99_ms,
        figures.errors,
        used.join(", ")
    );
    Ok(())
}

pub(super) async fn run(args: &Args, dir: &RunDirectory) -> Result<(), String> {
    let plan = Plan {
        nodes: args.nodes,
        limits: Limits { cores: Some(args.cores_per_node), memory_bytes: None },
        ..Plan::new(Api::MareeGrpc, "")
    };
    let three = Servers::start(&Plan { nodes: 3, limits: plan.limits, ..Plan::new(Api::MareeGrpc, "") }, dir).await?;
    print_writes(&three, args, "3 nodes, 1 partition").await?;
    three.stop().await?;
    let mut servers = Servers::start(&plan, dir).await?;
    spread(&mut servers).await?;
    print_writes(&servers, args, &format!("{} nodes, 1 partition", args.nodes)).await?;
    let count = u64::from(args.nodes);
    let nodes = &servers.cluster().expect("the cluster runs Maree-DB").nodes;
    split_and_balance(nodes, (1..count).map(|number| key(number * KEYS / count))).await?;
    print_writes(&servers, args, &format!("{count} nodes, {count} partitions")).await?;
    servers.stop().await
}
