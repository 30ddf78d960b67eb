//! `maree-db-bench viewers`: measures the CPU cost of open console pages.

use crate::local::LocalCluster;
use crate::output::to_text;
use crate::usage;
use clap::builder::RangedU64ValueParser;
use mareedb_testbed::cluster::Cluster;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// A delay slightly longer than the time for which gatewayd treats the console as being viewed.
const WATCHED_FOR: Duration = Duration::from_secs(7);

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Number of nodes in the cluster.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u8).range(1..=9))]
    pub nodes: u8,
    /// Number of open console pages, all connected to the first node.
    #[arg(long, default_value_t = 20, value_parser = RangedU64ValueParser::<usize>::new().range(1..=64))]
    pub viewers: usize,
    /// Duration of each measurement in seconds. Measurements with and without viewers alternate.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    pub seconds: u64,
    /// Number of times to run both measurements.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/viewers")]
    pub dir: PathBuf,
}

/// Runs the rounds and prints a line for each.
///
/// # Errors
/// Returns an error if the cluster does not start or an event stream closes.
#[allow(clippy::print_stdout, reason = "the benchmark prints its results")]
pub async fn run(args: &Args) -> Result<(), String> {
    let mut local = LocalCluster::start(args.nodes, &args.dir, "").await?;
    let cluster = &mut local.cluster;
    let time = Duration::from_secs(args.seconds);
    let mut differences = Vec::new();
    for _ in 0..args.rounds {
        // After the console was viewed, the nodes keep polling each other every second for a while.
        tokio::time::sleep(WATCHED_FOR).await;
        let without = cores(cluster, time).await;
        let received = Arc::new(AtomicU64::new(0));
        let mut viewers = JoinSet::new();
        for _ in 0..args.viewers {
            viewers.spawn(view(cluster.nodes[0].rest(), received.clone()));
        }
        let with = cores(cluster, time).await;
        if let Some(joined) = viewers.try_join_next() {
            return Err(format!("a viewer's event stream closed: {joined:?}"));
        }
        viewers.shutdown().await;
        let kilobytes = received.load(Ordering::Relaxed) as f64 / 1000.0 / time.as_secs_f64();
        println!(
            "gateways of {} nodes idle: {:.2} % of a core; with {} viewers: {:.2} %, {kilobytes:.0} kB/s",
            args.nodes,
            without * 100.0,
            args.viewers,
            with * 100.0
        );
        differences.push((with - without) * 100.0);
    }
    differences.sort_by(f64::total_cmp);
    println!("the viewers cost {:.2} % of a core (median)", differences[differences.len() / 2]);
    cluster.stop_all(Duration::from_secs(20)).map_err(to_text)
}

/// Returns the CPU usage of all gateways over `time`, in cores. The other daemons are excluded, because their idle
/// usage varies by more than the console costs.
async fn cores(cluster: &Cluster, time: Duration) -> f64 {
    let used = || {
        let nodes = cluster.nodes.iter();
        let gateways = nodes.filter_map(|node| node.daemon_pid("gatewayd"));
        gateways.filter_map(usage::cpu).sum::<Duration>()
    };
    let (before, started) = (used(), Instant::now());
    tokio::time::sleep(time).await;
    used().saturating_sub(before).as_secs_f64() / started.elapsed().as_secs_f64()
}

/// Reads the event stream as a console page does.
async fn view(node: SocketAddr, received: Arc<AtomicU64>) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(node).await?;
    let request = format!("GET /v1/cluster/events HTTP/1.1\r\nhost: {node}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut bytes = vec![0; 256 << 10];
    loop {
        let read = stream.read(&mut bytes).await?;
        if read == 0 {
            return Ok(());
        }
        received.fetch_add(read as u64, Ordering::Relaxed);
    }
}
