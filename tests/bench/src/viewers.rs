//! `maree-db-bench viewers`: what the console costs while people look at it.

use crate::local::LocalCluster;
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

/// Somewhat longer than gatewayd takes the cluster for watched.
const WATCHED_FOR: Duration = Duration::from_secs(7);

/// Options of the measurement.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Nodes of the cluster.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u8).range(1..=9))]
    pub nodes: u8,
    /// Open pages, all of them of the first node.
    #[arg(long, default_value_t = 20, value_parser = RangedU64ValueParser::<usize>::new().range(1..=64))]
    pub viewers: usize,
    /// Seconds with viewers, and as many without, in turn.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    pub seconds: u64,
    /// How often each is measured.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// Directory for data and logs, made anew.
    #[arg(long, default_value = "target/viewers")]
    pub dir: PathBuf,
}

/// Runs the rounds and prints a line for each.
///
/// # Errors
/// The cluster does not start, or a stream of events ends.
#[allow(clippy::print_stdout, reason = "its output is its purpose")]
pub async fn run(args: &Args) -> Result<(), String> {
    let to_text = |error: std::io::Error| error.to_string();
    let mut local = LocalCluster::start(args.nodes, &args.dir, "").await?;
    let cluster = &mut local.cluster;
    let time = Duration::from_secs(args.seconds);
    let mut differences = Vec::new();
    for _ in 0..args.rounds {
        // After a look the nodes go on asking each other each second for a while.
        tokio::time::sleep(WATCHED_FOR).await;
        let without = cores(cluster, time).await;
        let received = Arc::new(AtomicU64::new(0));
        let mut viewers = JoinSet::new();
        for _ in 0..args.viewers {
            viewers.spawn(view(cluster.nodes[0].rest(), received.clone()));
        }
        let with = cores(cluster, time).await;
        if let Some(ended) = viewers.try_join_next() {
            return Err(format!("a viewer's stream has ended: {ended:?}"));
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

/// Processor time of all gateways while time passes, in cores. What the other daemons use without requests differs more than the console costs.
async fn cores(cluster: &Cluster, time: Duration) -> f64 {
    let used = || {
        let nodes = cluster.nodes.iter();
        let gateways = nodes.filter_map(|node| node.daemon_pid("gatewayd"));
        gateways.filter_map(usage::cpu).sum::<Duration>()
    };
    let (before, began) = (used(), Instant::now());
    tokio::time::sleep(time).await;
    used().saturating_sub(before).as_secs_f64() / began.elapsed().as_secs_f64()
}

/// Reads the stream of events as a page does.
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
