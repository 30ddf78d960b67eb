//! `maree-db-bench proofs`: measures the latency of TamperLock proofs and seals.

use crate::local::LocalCluster;
use crate::output::to_text;
use bytes::Bytes;
use http::Method;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::{Client, json_u64};
use mareedb_testbed::load::{histogram, micros};
use serde_json::Value;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Number of clients that write the keys.
const WRITERS: u64 = 64;
/// A prime stride that spreads the selected leaves over the whole chain.
const STRIDE: u64 = 7_368_787;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Number of keys to write first. Each is a separate put with a 256-byte value.
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(WRITERS..=1_000_000))]
    pub keys: u64,
    /// Number of sequential requests of each kind.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub requests: u64,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/proofs")]
    pub dir: PathBuf,
}

/// Writes keys, and returns their revisions.
async fn write(node: SocketAddr, keys: impl Iterator<Item = u64>) -> Result<Vec<u64>, String> {
    let (mut client, mut revisions) = (Client::new(node), Vec::new());
    for key in keys {
        let written = client.put(&format!("key-{key}"), &[7; 256]).await;
        let written = written.map_err(to_text)?;
        let revision = json_u64(&written.json()["revision"]);
        revisions.push(revision.ok_or_else(|| format!("a put failed: {written:?}"))?);
    }
    Ok(revisions)
}

async fn chain(node: &Node) -> Result<Value, String> {
    Ok(node.get_json("/v1/tamperlock").await?["groups"][1].take())
}

/// Requests a seal and returns the time until all nodes agree on it.
async fn seal(node: &Node) -> Result<Duration, String> {
    let (started, before) = (Instant::now(), chain(node).await?["seal"]["size"].take());
    let mut client = node.client();
    let request = client.request(Method::POST, "/v1/tamperlock/seal", &[], Bytes::new(), TIMEOUT);
    request.await.map_err(to_text)?;
    while started.elapsed() < TIMEOUT {
        let seal = chain(node).await?["seal"].take();
        if seal["size"] != before && json_u64(&seal["agreeing"]) == Some(3) {
            return Ok(started.elapsed());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Err("timed out waiting for the nodes to agree on a seal".into())
}

/// Runs the benchmark and prints a line for each kind of request.
///
/// # Errors
/// Returns an error if the cluster does not start or a request fails.
#[allow(clippy::print_stdout, reason = "the benchmark prints its results")]
pub async fn run(args: &Args) -> Result<(), String> {
    let mut local = LocalCluster::start(3, &args.dir, "[limits]\nqueueing_target_ms = 0\n").await?;
    let cluster = &mut local.cluster;
    let leader = cluster.leader().await.ok_or("no node reports a leader")?;
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let keys = (0..args.keys).filter(move |key| key % WRITERS == writer);
        writers.spawn(write(cluster.nodes[leader].rest(), keys));
    }
    let mut revisions = Vec::new();
    for written in writers.join_all().await {
        revisions.extend(written?);
    }
    let follower = &cluster.nodes[(leader + 1) % 3];
    let sealed = seal(follower).await?;
    let size = json_u64(&chain(follower).await?["size"]).ok_or("the node does not report a chain size")?;
    println!("{} keys, {size} leaves; sealing on all three nodes took {sealed:.1?}", args.keys);
    let revision = |at: u64| revisions[usize::try_from(at % args.keys).expect("there are at most a million keys")];
    let kinds: [(&str, &dyn Fn(u64) -> String); 4] = [
        ("proof", &|at| format!("index={}&size={size}", at % size)),
        ("consistency", &|at| format!("from={}&to={size}", at % size + 1)),
        ("receipt", &|at| format!("revision={}", revision(at))),
        ("checkpoint", &|_| "format=json".into()),
    ];
    let mut client = follower.client();
    for (kind, query) in kinds {
        let mut times = histogram();
        for number in 0..args.requests {
            let path = format!("/v1/tamperlock/1/{kind}?{}", query(number * STRIDE));
            let started = Instant::now();
            match client.get(&path).await {
                Ok(response) if response.status == 200 => {}
                other => return Err(format!("{path}: {other:?}")),
            }
            times.saturating_record(micros(started.elapsed()));
        }
        let ms = |quantile| times.value_at_quantile(quantile) as f64 / 1000.0;
        println!("{kind:<12} p50 {:.2} ms, p99 {:.2} ms", ms(0.5), ms(0.99));
    }
    cluster.stop_all(TIMEOUT).map_err(to_text)
}
