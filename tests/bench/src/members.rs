//! `maree-db-bench members`: what clients notice while nodes join, are drained and leave, and how fast a new one gets the data.
//!
//! The figures of a join count against two others of the same run: the latency of writes before it, and what the disk writes in a row.

use bytes::Bytes;
use http::Method;
use mareedb_testbed::cluster::{Addresses, Cluster, Node, Options};
use mareedb_testbed::directory::lock_and_empty;
use mareedb_testbed::load::{Load, Plan, check};
use mareedb_testbed::process::sibling_executable;
use serde::Serialize;
use serde_json::Value;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The last one is added later.
const NODES: u8 = 4;
/// Clients write through so many of them. The next one leaves at the end.
const STAYING: usize = 2;
const CLIENTS: usize = 8;
const FILLERS: usize = 8;
/// Values of 64 KiB: so many numbers of 8 bytes.
const VALUE_NUMBERS: usize = 8 << 10;
const VALUES_A_MIB: u64 = 16;
const DISK_MIB: usize = 1024;
/// How long each step lasts at least, so that its p99 is one of some thousand writes.
const STEP_MIN: Duration = Duration::from_secs(10);
const STEP_LIMIT: Duration = Duration::from_secs(600);
/// Nodes that have written less than this in this time are quiet.
const QUIET_BYTES: u64 = 4 << 20;
const QUIET_FOR: Duration = Duration::from_secs(5);
const LOOK_PAUSE: Duration = Duration::from_millis(50);

/// Options of the measurement.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// MiB of data that the new node gets.
    #[arg(long, default_value_t = 1024)]
    pub mib: u64,
    /// Writes a second.
    #[arg(long, default_value_t = 400, value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: u32,
    /// Directory for data and logs, made anew.
    #[arg(long, default_value = "target/members")]
    pub dir: PathBuf,
    /// Writes all figures as JSON to this file.
    #[arg(long)]
    pub json: Option<PathBuf>,
}

/// What clients saw during a step.
#[derive(Debug, Serialize)]
struct Step {
    name: &'static str,
    /// Until it was done.
    took_ms: u64,
    acknowledged: u64,
    failed: usize,
    /// Writes that were lost or applied twice.
    wrong: usize,
    p50_ms: f64,
    p99_ms: f64,
    /// The longest time from when a write was due to its answer.
    longest_ms: f64,
}

#[derive(Debug, Serialize)]
struct Figures {
    /// MiB a second of one file, written in a row and synced at the end.
    disk_mib_s: f64,
    /// MiB a second of the data that the new node got.
    sync_mib_s: f64,
    steps: Vec<Step>,
}

fn to_text(error: impl ToString) -> String {
    error.to_string()
}

/// Runs it and prints the figures.
///
/// # Errors
/// A step is not done in time, or a write was lost, applied twice or failed.
pub async fn run(args: &Args) -> Result<(), String> {
    let run_dir = lock_and_empty(&args.dir)?;
    let disk_mib_s = disk_speed(run_dir.path()).map_err(to_text)?;
    let addresses = Addresses::claim(NODES);
    let mut cluster = Cluster::prepare(&Options {
        server: sibling_executable("maree-db-server").map_err(to_text)?,
        dir: run_dir.path().to_owned(),
        hosts: addresses.hosts.clone(),
        config: String::new(),
    })
    .map_err(to_text)?;
    let mut new = cluster.nodes.pop().ok_or("no node is left to be added")?;
    let founders = &addresses.hosts[..cluster.nodes.len()];
    for node in cluster.nodes.iter().chain([&new]) {
        node.set_peers(founders).map_err(to_text)?;
    }
    cluster.start_all().map_err(to_text)?;
    cluster.await_healthy(Duration::from_secs(60)).await?;
    fill(&cluster, args.mib).await?;
    settle(&cluster).await?;

    let rate = args.rate;
    // The first writes after so many begin the last large merge.
    step(&cluster, rate, "warm-up", async { Ok(()) }).await?;
    settle(&cluster).await?;
    let mut steps = vec![step(&cluster, rate, "nothing", async { Ok(()) }).await?];
    new.start().map_err(to_text)?;
    let joins = join(&cluster, &new);
    steps.push(step(&cluster, rate, "a node joins", joins).await?);
    let sync_s = steps[1].took_ms as f64 / 1_000.0;
    let drained = drain(&cluster);
    steps.push(step(&cluster, rate, "the leader is drained", drained).await?);
    let leaves = leave(&cluster);
    steps.push(step(&cluster, rate, "the leader leaves", leaves).await?);
    let figures = Figures { disk_mib_s, sync_mib_s: args.mib as f64 / sync_s, steps };
    print(&figures);
    if let Some(path) = &args.json {
        let text = serde_json::to_string_pretty(&figures).map_err(to_text)?;
        std::fs::write(path, text).map_err(to_text)?;
    }
    cluster.nodes.push(new);
    cluster.stop_all(Duration::from_secs(20)).map_err(to_text)?;
    let is_right = |step: &Step| step.failed == 0 && step.wrong == 0;
    if figures.steps.iter().all(is_right) { Ok(()) } else { Err("writes were lost, applied twice, or failed".into()) }
}

/// MiB a second of one file that is written in a row, and durable at the end.
fn disk_speed(dir: &Path) -> std::io::Result<f64> {
    let path = dir.join("disk-speed");
    let mut file = File::create(&path)?;
    let block = vec![0x5a; 1 << 20];
    let began = Instant::now();
    for _ in 0..DISK_MIB {
        file.write_all(&block)?;
    }
    file.sync_all()?;
    let took = began.elapsed();
    std::fs::remove_file(&path)?;
    Ok(DISK_MIB as f64 / took.as_secs_f64())
}

/// Writes so many MiB.
async fn fill(cluster: &Cluster, mib: u64) -> Result<(), String> {
    let mut clients = tokio::task::JoinSet::new();
    for client in 0..FILLERS {
        let node = &cluster.nodes[client % cluster.nodes.len()];
        let mut connection = node.client();
        clients.spawn(async move {
            let values = mib * VALUES_A_MIB / FILLERS as u64;
            for number in 0..values {
                // Nothing that could be compressed.
                let seed = (client as u64) << 32 | number;
                let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
                let value: Vec<u8> = std::iter::repeat_with(|| {
                    state ^= state << 13;
                    state ^= state >> 7;
                    state ^= state << 17;
                    state.to_le_bytes()
                })
                .take(VALUE_NUMBERS)
                .flatten()
                .collect();
                let key = format!("data-{client}-{number:06}");
                let written = connection.put(&key, &value).await.map_err(to_text)?;
                if written.status != 200 {
                    return Err(String::from_utf8_lossy(&written.body).into_owned());
                }
            }
            Ok(())
        });
    }
    while let Some(ended) = clients.join_next().await {
        ended.map_err(to_text)??;
    }
    Ok(())
}

/// Bytes that the storage daemons of all nodes have written to the disk.
fn written_bytes(cluster: &Cluster) -> u64 {
    let written = |node: &Node| {
        let io = std::fs::read_to_string(format!("/proc/{}/io", node.daemon_pid("storaged")?));
        let io = io.ok()?;
        let mut lines = io.lines();
        lines.find_map(|line| line.strip_prefix("write_bytes: ")?.parse::<u64>().ok())
    };
    cluster.nodes.iter().filter_map(written).sum()
}

/// Waits until the nodes have merged what was written.
async fn settle(cluster: &Cluster) -> Result<(), String> {
    let end = Instant::now() + STEP_LIMIT;
    let mut before = u64::MAX;
    while Instant::now() < end {
        let now = written_bytes(cluster);
        if now >= before && now - before < QUIET_BYTES {
            return Ok(());
        }
        before = now;
        tokio::time::sleep(QUIET_FOR).await;
    }
    Err(format!("the nodes still write after {STEP_LIMIT:?}"))
}

/// Writes through the first two nodes during a change.
async fn step(
    cluster: &Cluster,
    rate: u32,
    name: &'static str,
    change: impl Future<Output = Result<(), String>>,
) -> Result<Step, String> {
    let stay = &cluster.nodes[..STAYING];
    let load = Load::start(Plan {
        targets: stay.iter().map(Node::rest).collect(),
        clients: CLIENTS,
        rate,
        value_bytes: 256,
        prefix: format!("{}-", name.replace(' ', "-")),
    });
    let began = Instant::now();
    tokio::time::timeout(STEP_LIMIT, change)
        .await
        .unwrap_or_else(|_| Err(format!("not done within {STEP_LIMIT:?}")))
        .map_err(|why| format!("{name}: {why}"))?;
    let took = began.elapsed();
    tokio::time::sleep(STEP_MIN.saturating_sub(took)).await;
    let plan = load.plan().clone();
    let summary = load.stop().await;
    let verdict = check(&plan, &summary, stay[0].rest()).await?;
    let ms = |us: u64| us as f64 / 1_000.0;
    Ok(Step {
        name,
        took_ms: u64::try_from(took.as_millis()).unwrap_or(u64::MAX),
        acknowledged: summary.acknowledged,
        failed: summary.failures.len(),
        wrong: verdict.lost.len() + verdict.twice.len(),
        p50_ms: ms(summary.latency_us.value_at_quantile(0.5)),
        p99_ms: ms(summary.latency_us.value_at_quantile(0.99)),
        longest_ms: ms(summary.latency_us.max()),
    })
}

/// Sends a request to the first node.
async fn ask(cluster: &Cluster, method: Method, path: &str) -> Result<(), String> {
    let mut client = cluster.nodes[0].client();
    let answer = client.request(method, path, &[], Bytes::new(), STEP_LIMIT).await.map_err(to_text)?;
    if answer.status == 200 { Ok(()) } else { Err(String::from_utf8_lossy(&answer.body).into_owned()) }
}

/// Waits until the first node's status is as wanted.
async fn await_status(cluster: &Cluster, accept: impl Fn(&Value) -> bool) {
    loop {
        let status = cluster.nodes[0].get_json("/v1/cluster").await;
        if status.is_ok_and(|status| accept(&status)) {
            return;
        }
        // Polled, as an operator would: a node sends no event to wait for.
        tokio::time::sleep(LOOK_PAUSE).await;
    }
}

async fn join(cluster: &Cluster, new: &Node) -> Result<(), String> {
    let path = format!("/v1/cluster/nodes?addr={}&timeout_ms=20000", new.peer_addr());
    ask(cluster, Method::POST, &path).await?;
    await_status(cluster, |status| {
        let mut members = status["members"].as_array().into_iter().flatten();
        members.any(|member| member["name"] == new.name.as_str() && member["status"] == "ok")
    })
    .await;
    Ok(())
}

async fn drain(cluster: &Cluster) -> Result<(), String> {
    let leader = cluster.leader().await.ok_or("no node leads")?;
    let node = format!("/v1/cluster/nodes/{}", cluster.nodes[leader].name);
    ask(cluster, Method::POST, &format!("{node}/drain")).await?;
    ask(cluster, Method::POST, &format!("{node}/undrain")).await
}

/// The last of the first nodes is made the leader, and removed.
async fn leave(cluster: &Cluster) -> Result<(), String> {
    let leaving = &cluster.nodes[STAYING].name;
    if cluster.leader().await != Some(STAYING) {
        let path = format!("/v1/cluster/transfer-leadership?to={leaving}");
        ask(cluster, Method::POST, &path).await?;
    }
    ask(cluster, Method::DELETE, &format!("/v1/cluster/nodes/{leaving}")).await?;
    await_status(cluster, |status| {
        let mut members = status["members"].as_array().into_iter().flatten();
        !members.any(|member| member["name"] == leaving.as_str())
    })
    .await;
    Ok(())
}

#[allow(clippy::print_stdout, reason = "its output is its purpose")]
fn print(figures: &Figures) {
    println!(
        "{:<22} {:>9} {:>8} {:>9} {:>9} {:>11} {:>7} {:>6}",
        "", "took ms", "writes", "p50 ms", "p99 ms", "longest ms", "failed", "wrong"
    );
    for step in &figures.steps {
        println!(
            "{:<22} {:>9} {:>8} {:>9.2} {:>9.2} {:>11.1} {:>7} {:>6}",
            step.name,
            step.took_ms,
            step.acknowledged,
            step.p50_ms,
            step.p99_ms,
            step.longest_ms,
            step.failed,
            step.wrong
        );
    }
    println!("the new node got {:.0} MiB/s; the disk writes {:.0} MiB/s", figures.sync_mib_s, figures.disk_mib_s);
}
