//! `maree-db-bench etcd`: compares Maree-DB's etcd API with etcd. The same client sends the same messages to both.
//!
//! The workloads are those of [`system`] with other defaults. Memory is then measured on new clusters, so that it does
//! not depend on how many writes a system has managed before.

use crate::system::{self, Api, Client, Plan, Servers};
use crate::watch::etcd::{idle_ranges, open_all};
use mareedb_testbed::directory::lock_and_empty;
use std::time::Duration;
use tokio::sync::watch;

/// Some client libraries open a stream for each watch, while others multiplex their watches.
const WATCHES_PER_STREAM: [usize; 2] = [1, 100];
const EVENT_TIMEOUT: Duration = Duration::from_secs(60);

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
#[group(skip)]
#[command(
    mut_arg("systems", |arg| arg.default_values(["maree-etcd", "etcd"])),
    mut_arg("loads", |arg| arg.default_values(["put", "get", "prefix", "update"])),
    mut_arg("clients", |arg| arg.default_value("64")),
    mut_arg("grpc_clients", |arg| arg.default_value("minimal")),
    mut_arg("dir", |arg| arg.default_value("target/etcd"))
)]
pub struct Args {
    /// The options of the workloads.
    #[command(flatten)]
    pub system: system::Args,
    /// Number of watches on the node whose memory is measured. Use 0 to skip this measurement.
    #[arg(long, default_value_t = 10_000)]
    pub watches: usize,
    /// Skip the workloads, and measure only the memory.
    #[arg(long)]
    pub only_watches: bool,
}

/// Runs the benchmark and prints the results.
///
/// # Errors
/// Returns an error if a cluster does not start, a request fails, or a watch does not receive its event.
pub async fn run(args: &Args) -> Result<(), String> {
    if let Some(other) = args.system.systems.iter().find(|api| !api.is_etcd_protocol()) {
        return Err(format!("this benchmark uses etcd's protocol; remove {other} from --systems"));
    }
    if !args.only_watches {
        system::run(&args.system).await?;
    }
    if args.watches == 0 {
        return Ok(());
    }
    println!("\nmemory of the node that serves {} watches (PSS of all its processes, in MiB)", args.watches);
    println!("per stream  system       no watches  watches open  after an event each   ratio");
    for per_stream in WATCHES_PER_STREAM {
        let mut base = None;
        for api in args.system.systems.iter().rev() {
            let [before, open, after] = measure_memory(args, *api, per_stream).await?;
            let ratio = after / *base.get_or_insert(after);
            println!("{per_stream:>10}  {api:<11} {before:>11.1} {open:>13.1} {after:>20.1} {ratio:>7.2}");
        }
    }
    Ok(())
}

/// Returns a node's memory in MiB without watches, with idle watches, and after each watch has received an event.
async fn measure_memory(args: &Args, api: Api, per_stream: usize) -> Result<[f64; 3], String> {
    let system::Args { dir, config, server, nodes, .. } = &args.system;
    let dir = lock_and_empty(dir)?;
    let servers =
        Servers::start(&Plan { server: server.as_deref(), nodes: *nodes, ..Plan::new(api, config) }, &dir).await?;
    let leader = servers.leader(None).await.ok_or("no node reports a leader")?;
    let (addr, processes) = (servers.addrs[leader], servers.all_processes());
    let (before, events) = (servers.memory_mib(leader), watch::Sender::new(0));
    let ranges = idle_ranges(args.watches);
    let _watches = open_all(addr, &ranges, per_stream, &events).await?;
    let open = servers.memory_mib(leader);

    let mut client = Client::connect(api, addr).await?;
    for ranges in ranges.chunks(100) {
        let pairs = ranges.iter().map(|(start, _)| (String::from_utf8_lossy(start).into(), "v".into()));
        client.put_all(pairs.collect()).await?;
    }
    let mut received = events.subscribe();
    if tokio::time::timeout(EVENT_TIMEOUT, received.wait_for(|count| *count == args.watches as u64)).await.is_err() {
        return Err(format!("{api}: {} watches received {} events", args.watches, *events.borrow()));
    }
    servers.check_unchanged(&processes)?;
    Ok([before, open, servers.memory_mib(leader)])
}
