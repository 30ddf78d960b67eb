//! `maree-db-bench watch`: measures the memory of idle watches and the fan-out latency of events, and verifies that no
//! event is missed while nodes are killed.

pub(crate) mod etcd;

use crate::local::{LocalCluster, this_server};
use crate::output::to_text;
use crate::system::{Api, check_installed, median};
use crate::usage::Memory;
use mareedb_client::{Client, Connection, Watch, key, prefix};
use mareedb_testbed::cluster::Cluster;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

const HOT: &str = "hot";
const TIMEOUT: Duration = Duration::from_secs(60);
/// Number of sequential writes to the hot key whose events are timed.
const SAMPLES: usize = 200;
/// Number of clusters for each of two builds that are compared.
const COMPARED_CLUSTERS: usize = 3;
/// Number of clients that write while nodes are killed.
const WRITERS: u32 = 40;

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Number of idle watches, whose prefixes are written only at the end.
    #[arg(long, default_value_t = 10_000)]
    pub idle: usize,
    /// Number of watches on the hot key.
    #[arg(long, default_value_t = 1_000)]
    pub hot: u64,
    /// Writes per second to the hot key while nodes are killed.
    #[arg(long, default_value_t = 400, value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: u32,
    /// Number of nodes to kill, one at a time.
    #[arg(long, default_value_t = 3)]
    pub kills: usize,
    /// Systems to benchmark.
    #[arg(long, value_delimiter = ',', default_values_t = [Api::MareeGrpc, Api::Etcd])]
    pub systems: Vec<Api>,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/watch")]
    pub dir: PathBuf,
}

/// Counts the changes to a key until it is deleted, and checks that their versions are consecutive.
async fn follow(mut watch: Watch, events: watch::Sender<u64>) -> Result<u64, String> {
    let mut version = 0;
    loop {
        for change in watch.changes().await.map_err(to_text)? {
            match change.item {
                Some(item) if item.version == version + 1 => version += 1,
                Some(item) => return Err(format!("received version {} after version {version}", item.version)),
                None => return Ok(version),
            }
            events.send_modify(|count| *count += 1);
        }
    }
}

/// Opens watches in concurrent batches.
async fn open_all(
    client: &Client,
    ranges: impl Iterator<Item = mareedb_client::v1::KeyRange>,
) -> Result<Vec<Watch>, String> {
    let (mut opening, mut watches) = (JoinSet::new(), Vec::new());
    let mut ranges = ranges.peekable();
    while ranges.peek().is_some() {
        for range in ranges.by_ref().take(100) {
            let client = client.clone();
            opening.spawn(async move { client.watch(range).await });
        }
        while let Some(opened) = opening.join_next().await {
            watches.push(opened.map_err(to_text)?.map_err(to_text)?);
        }
    }
    Ok(watches)
}

/// Writes the hot key repeatedly, and prints the latency until all its watches have received each event.
async fn time_events(
    args: &Args,
    events: &watch::Sender<u64>,
    mut put: impl AsyncFnMut() -> Result<(), String>,
) -> Result<(), String> {
    let mut latencies = Vec::new();
    for _ in 0..SAMPLES {
        latencies.push(time_event(args.hot, events, put()).await?);
    }
    latencies.sort();
    println!(
        "  latency from a put to its event on all {} watches: p50 {:.1?}, p99 {:.1?}",
        args.hot,
        latencies[SAMPLES / 2],
        latencies[SAMPLES * 99 / 100]
    );
    Ok(())
}

/// Returns the time from the start of `put` until `watches` further events have arrived.
async fn time_event(
    watches: u64,
    events: &watch::Sender<u64>,
    put: impl Future<Output = Result<(), String>>,
) -> Result<Duration, String> {
    let (started, expected, mut counted) = (Instant::now(), *events.borrow() + watches, events.subscribe());
    put.await?;
    let all = counted.wait_for(|count| *count >= expected);
    timeout(TIMEOUT, all).await.map_err(to_text)?.map(drop).map_err(to_text)?;
    let latency = started.elapsed();
    sleep(Duration::from_millis(10)).await;
    Ok(latency)
}

/// Writes the hot key while nodes are killed. Returns the number of writes.
async fn write_under_kills(cluster: &mut Cluster, client: &Client, args: &Args) -> Result<u64, String> {
    let (stop, mut writers) = (watch::Sender::new(false), JoinSet::new());
    for number in 0..WRITERS {
        let (client, stop, pace) = (client.clone(), stop.subscribe(), Duration::from_secs(1) / args.rate);
        writers.spawn(async move {
            let (mut ticks, mut count) = (tokio::time::interval_at(Instant::now() + pace * number, pace * WRITERS), 0);
            while !*stop.borrow() {
                ticks.tick().await;
                client.put(HOT, "v").await?;
                count += 1;
            }
            Ok::<u64, mareedb_client::Error>(count)
        });
    }
    for _ in 0..args.kills {
        sleep(Duration::from_secs(3)).await;
        // Kill the node that serves the watches. They all fail over together.
        let at = cluster.nodes.iter().position(|node| node.grpc() == client.connection().endpoint());
        let node = &mut cluster.nodes[at.unwrap_or(0)];
        node.kill9().map_err(to_text)?;
        sleep(Duration::from_secs(3)).await;
        cluster.start_all().map_err(to_text)?;
        cluster.await_healthy(TIMEOUT).await?;
    }
    stop.send_replace(true);
    writers.join_all().await.into_iter().sum::<Result<u64, _>>().map_err(|error| format!("a write failed: {error}"))
}

/// Runs the benchmark and prints the results.
///
/// # Errors
/// Returns an error if the cluster does not start, a write fails, or an event is missing, duplicated or out of order.
pub async fn run(args: &Args) -> Result<(), String> {
    check_installed(&args.systems)?;
    for system in &args.systems {
        match system {
            Api::MareeGrpc => measure(args).await?,
            Api::MareeEtcd | Api::Etcd => etcd::measure(args, *system).await?,
            Api::MareeRest => return Err("this benchmark supports only gRPC; remove maree-rest from --systems".into()),
        }
    }
    Ok(())
}

/// A cluster whose leader serves idle and hot watches.
struct Watched {
    idle: JoinSet<Result<u64, String>>,
    hot: JoinSet<Result<u64, String>>,
    /// The number of events that all watches have received.
    events: watch::Sender<u64>,
    client: Client,
    local: LocalCluster,
}

impl Watched {
    async fn start(args: &Args, server: &Path, dir: &Path) -> Result<Watched, String> {
        let local = LocalCluster::start(server, dir).await?;
        let cluster = &local.cluster;
        let leader = &cluster.nodes[cluster.leader().await.ok_or("no node reports a leader")?];
        let endpoints = cluster.nodes.iter().map(|node| node.grpc()).collect();
        let client = Client::from(Connection::new(endpoints, TIMEOUT).with_first(leader.grpc()));
        let memory = || Memory::sum(leader.daemon_pid("gatewayd")).pss_kib as f64 / 1024.0;
        let (before, events, mut idle, mut hot) = (memory(), watch::Sender::new(0), JoinSet::new(), JoinSet::new());
        for watch in open_all(&client, (0..args.idle).map(|number| prefix(format!("idle/{number}/")))).await? {
            idle.spawn(follow(watch, events.clone()));
        }
        println!(
            "Maree-DB\n  {} idle watches on one node: gatewayd uses {:.0} MiB more, {:.0} MiB in total",
            args.idle,
            memory() - before,
            memory()
        );
        for watch in open_all(&client, (0..args.hot).map(|_| key(HOT))).await? {
            hot.spawn(follow(watch, events.clone()));
        }
        Ok(Watched { idle, hot, events, client, local })
    }
}

async fn put_hot(client: &Client) -> Result<(), String> {
    client.put(HOT, "v").await.map(drop).map_err(to_text)
}

/// Returns the median milliseconds until an event has reached all watches, for two server executables that take turns.
pub(crate) async fn compare_latencies(args: &Args, servers: [&Path; 2]) -> Result<[f64; 2], String> {
    let mut latencies = [Vec::new(), Vec::new()];
    for _ in 0..COMPARED_CLUSTERS {
        let builds = [
            Watched::start(args, servers[0], &args.dir.join("0")).await?,
            Watched::start(args, servers[1], &args.dir.join("1")).await?,
        ];
        for _ in 0..SAMPLES {
            for (build, latencies) in builds.iter().zip(&mut latencies) {
                latencies.push(time_event(args.hot, &build.events, put_hot(&build.client)).await?);
            }
        }
    }
    Ok(latencies.map(|latencies| median(latencies.iter().map(|latency| latency.as_secs_f64() * 1000.0))))
}

/// Measures the native API.
async fn measure(args: &Args) -> Result<(), String> {
    let Watched { idle, hot, events, client, mut local } = Watched::start(args, &this_server()?, &args.dir).await?;
    let cluster = &mut local.cluster;
    time_events(args, &events, async || put_hot(&client).await).await?;
    let started = Instant::now();
    let written = write_under_kills(cluster, &client, args).await?;
    let (seconds, writing_ended) = (started.elapsed().as_secs_f64(), Instant::now());
    client.delete(HOT).await.map_err(to_text)?;
    for got in
        timeout(TIMEOUT, hot.join_all()).await.map_err(|_| "timed out waiting for a watch to receive the last event")?
    {
        if got? != written + SAMPLES as u64 {
            return Err("a watch did not receive exactly one event per write".into());
        }
    }
    let lag = writing_ended.elapsed();
    for numbers in Vec::from_iter(0..args.idle).chunks(100) {
        let keys = || numbers.iter().map(|number| format!("idle/{number}/k"));
        keys().fold(client.txn(), |txn, key| txn.put(key, "v")).await.map_err(to_text)?;
        keys().fold(client.txn(), mareedb_client::Txn::delete).await.map_err(to_text)?;
    }
    let all = timeout(TIMEOUT, idle.join_all())
        .await
        .map_err(|_| "timed out waiting for an idle watch to receive its events")?;
    if let Some(wrong) = all.into_iter().find(|got| *got != Ok(1)) {
        return Err(format!("unexpected result from an idle watch: {wrong:?}"));
    }
    println!(
        "  {} nodes killed, {:.0} writes/s: {} events, 0 missing, 0 duplicated, 0 out of order, 0 failed; the last \
         event arrived {lag:.1?} after its write",
        args.kills,
        written as f64 / seconds,
        *events.borrow()
    );
    cluster.stop_all(Duration::from_secs(20)).map_err(to_text)
}
