//! `maree-db-bench members`: measures the client impact of adding, draining and removing nodes, and how fast a new node
//! syncs.
//!
//! The join is compared with two baselines from the same run: the write latency before the join, and the disk's
//! sequential write throughput.

use crate::local::this_server;
use crate::output::to_text;
use crate::system::bulk::scattered;
use crate::system::{check_status, median};
use crate::usage::disk_written;
use bytes::Bytes;
use http::Method;
use mareedb_testbed::cluster::{Addresses, Cluster, Node, Options};
use mareedb_testbed::directory::{RunDirectory, lock_and_empty};
use mareedb_testbed::load::{Load, Plan, check};
use serde_json::Value;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Number of nodes before one joins.
const MEMBERS: u8 = 3;
/// Number of nodes that clients write through. The node with this index is removed at the end.
const STAYING: usize = 2;
const CLIENTS: usize = 8;
const FILLERS: usize = 8;
const VALUE_BYTES: usize = 64 << 10;
const VALUES_PER_MIB: u64 = 16;
const DISK_MIB: usize = 1024;
/// Minimum duration of a step, so that its p99 is based on several thousand writes.
const STEP_MIN: Duration = Duration::from_secs(10);
/// Number of joins for each of two builds that are compared.
const COMPARED_JOINS: u8 = 11;
/// The writes per second during each of these joins, and the minimum duration of that load.
const COMPARED_PACE: (u32, Duration) = (400, Duration::from_secs(2));
const STEP_HEADER: &str = "step                     took ms   writes    p50 ms    p99 ms      max ms  failed  wrong";
const STEP_LIMIT: Duration = Duration::from_secs(600);
/// The nodes count as idle when they write fewer bytes than this within [`QUIET_FOR`].
const QUIET_BYTES: u64 = 4 << 20;
const QUIET_FOR: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Amount of data to sync to the new node, in MiB.
    #[arg(long, default_value_t = 1024)]
    pub mib: u64,
    /// Writes per second.
    #[arg(long, default_value_t = 400, value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: u32,
    /// Stop after the join, without draining or removing a node.
    #[arg(long)]
    pub only_join: bool,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/members")]
    pub dir: PathBuf,
}

/// Client-side results of one step.
struct Step {
    /// Time until the change completed.
    took: Duration,
    p99_ms: f64,
    /// Whether every write succeeded and was applied exactly once.
    is_correct: bool,
}

/// Runs the benchmark and prints the results.
///
/// # Errors
/// Returns an error if a step times out, or if a write fails, is lost or is applied twice.
pub async fn run(args: &Args) -> Result<(), String> {
    let mut filled = Filled::start(&this_server()?, &args.dir, args.mib, 1).await?;
    let disk_mib_s = disk_speed(filled.dir.path()).map_err(to_text)?;
    let (cluster, new, pace) = (&filled.cluster, &mut filled.spares[0], (args.rate, STEP_MIN));
    println!("{STEP_HEADER}");
    // The first writes after the bulk load trigger the last large compaction.
    step(cluster, pace, "warm-up", async { Ok(()) }).await?;
    settle(cluster).await?;
    let mut steps = vec![step(cluster, pace, "nothing", async { Ok(()) }).await?];
    new.start().map_err(to_text)?;
    steps.push(step(cluster, pace, "a node joins", join(cluster, new)).await?);
    if !args.only_join {
        steps.push(step(cluster, pace, "the leader is drained", drain(cluster)).await?);
        steps.push(step(cluster, pace, "the leader leaves", leave(cluster)).await?);
    }
    let mib_s = args.mib as f64 / steps[1].took.as_secs_f64();
    println!("the new node synced at {mib_s:.0} MiB/s; the disk writes at {disk_mib_s:.0} MiB/s");
    filled.stop()?;
    check_steps(&steps)
}

fn check_steps(steps: &[Step]) -> Result<(), String> {
    if steps.iter().all(|step| step.is_correct) {
        Ok(())
    } else {
        Err("writes were lost, applied twice, or failed".into())
    }
}

/// A cluster of three nodes that holds data, and nodes that can join it.
struct Filled {
    /// The nodes are declared first, so that they exit before their addresses and directory are released.
    cluster: Cluster,
    spares: Vec<Node>,
    _addresses: Addresses,
    dir: RunDirectory,
}

impl Filled {
    async fn start(server: &Path, dir: &Path, mib: u64, spares: u8) -> Result<Filled, String> {
        let (dir, addresses) = (lock_and_empty(dir)?, Addresses::claim(MEMBERS + spares));
        let mut cluster = Cluster::prepare(&Options {
            server: server.to_owned(),
            dir: dir.path().to_owned(),
            hosts: addresses.hosts.clone(),
            config: String::new(),
        })
        .map_err(to_text)?;
        let spares = cluster.nodes.split_off(MEMBERS.into());
        for node in cluster.nodes.iter().chain(&spares) {
            node.set_peers(&addresses.hosts[..MEMBERS.into()]).map_err(to_text)?;
        }
        cluster.start_all().map_err(to_text)?;
        cluster.await_healthy(Duration::from_secs(60)).await?;
        fill(&cluster, mib).await?;
        settle(&cluster).await?;
        Ok(Filled { cluster, spares, _addresses: addresses, dir })
    }

    /// Lets a spare node join, and removes it afterwards.
    async fn join_and_remove(&mut self) -> Result<Step, String> {
        let mut new = self.spares.pop().ok_or("there is no spare node to add")?;
        new.start().map_err(to_text)?;
        let name = format!("{} joins", new.name);
        let joined = step(&self.cluster, COMPARED_PACE, &name, join(&self.cluster, &new)).await?;
        remove(&self.cluster, &new.name).await?;
        new.kill9().map_err(to_text)?;
        Ok(joined)
    }

    fn stop(mut self) -> Result<(), String> {
        self.cluster.nodes.append(&mut self.spares);
        self.cluster.stop_all(Duration::from_secs(20)).map_err(to_text)
    }
}

/// The sync rate of a new node, and the clients' latency while it joins.
#[derive(Clone, Copy)]
pub(crate) struct Join {
    pub mib_s: f64,
    pub p99_ms: f64,
}

/// Returns the medians of several joins for two server executables, which take turns.
pub(crate) async fn compare_joins(servers: [&Path; 2], dir: &Path, mib: u64) -> Result<[Join; 2], String> {
    let mut builds = [
        (Filled::start(servers[0], &dir.join("0"), mib, COMPARED_JOINS).await?, Vec::new()),
        (Filled::start(servers[1], &dir.join("1"), mib, COMPARED_JOINS).await?, Vec::new()),
    ];
    println!("{STEP_HEADER}");
    for _ in 0..COMPARED_JOINS {
        for (filled, steps) in &mut builds {
            steps.push(filled.join_and_remove().await?);
        }
    }
    let medians = builds.each_ref().map(|(_, steps)| Join {
        mib_s: mib as f64 / median(steps.iter().map(|step| step.took.as_secs_f64())),
        p99_ms: median(steps.iter().map(|step| step.p99_ms)),
    });
    for (filled, steps) in builds {
        filled.stop()?;
        check_steps(&steps)?;
    }
    Ok(medians)
}

/// Measures the sequential write throughput of the disk in MiB/s, including a final sync.
fn disk_speed(dir: &Path) -> std::io::Result<f64> {
    let path = dir.join("disk-speed");
    let mut file = File::create(&path)?;
    let block = vec![0x5a; 1 << 20];
    let started = Instant::now();
    for _ in 0..DISK_MIB {
        file.write_all(&block)?;
    }
    file.sync_all()?;
    let elapsed = started.elapsed();
    std::fs::remove_file(&path)?;
    Ok(DISK_MIB as f64 / elapsed.as_secs_f64())
}

/// Writes `mib` MiB of values.
async fn fill(cluster: &Cluster, mib: u64) -> Result<(), String> {
    let mut clients = tokio::task::JoinSet::new();
    for client in 0..FILLERS {
        let node = &cluster.nodes[client % cluster.nodes.len()];
        let mut connection = node.client();
        clients.spawn(async move {
            let values = mib * VALUES_PER_MIB / FILLERS as u64;
            for number in 0..values {
                let (_, value) = scattered((client as u64) << 32 | number, VALUE_BYTES);
                check_status(connection.put(&format!("data-{client}-{number:06}"), &value).await)?;
            }
            Ok::<_, String>(())
        });
    }
    while let Some(joined) = clients.join_next().await {
        joined.map_err(to_text)??;
    }
    Ok(())
}

/// Returns the total bytes that the storaged daemons of all nodes have written to disk.
fn written_bytes(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().filter_map(|node| disk_written(node.daemon_pid("storaged")?)).sum()
}

/// Waits until the nodes have finished compacting.
async fn settle(cluster: &Cluster) -> Result<(), String> {
    let deadline = Instant::now() + STEP_LIMIT;
    let mut before = u64::MAX;
    while Instant::now() < deadline {
        let now = written_bytes(cluster);
        if now >= before && now - before < QUIET_BYTES {
            return Ok(());
        }
        before = now;
        tokio::time::sleep(QUIET_FOR).await;
    }
    Err(format!("the nodes are still writing to disk after {STEP_LIMIT:?}"))
}

/// Runs `change` while clients write through the first two nodes, and prints a row with their results. A write's
/// latency counts from its scheduled start.
async fn step(
    cluster: &Cluster,
    (rate, duration_min): (u32, Duration),
    name: &str,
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
    let started = Instant::now();
    tokio::time::timeout(STEP_LIMIT, change)
        .await
        .unwrap_or_else(|_| Err(format!("timed out after {STEP_LIMIT:?}")))
        .map_err(|reason| format!("{name}: {reason}"))?;
    let elapsed = started.elapsed();
    tokio::time::sleep(duration_min.saturating_sub(elapsed)).await;
    let plan = load.plan().clone();
    let summary = load.stop().await;
    let verdict = check(&plan, &summary, stay[0].rest()).await?;
    let (failed, wrong) = (summary.failures.len(), verdict.lost.len() + verdict.twice.len());
    let [p50_ms, p99_ms, max_ms] = [0.5, 0.99, 1.0].map(|at| summary.latency_us.value_at_quantile(at) as f64 / 1_000.0);
    let (took_ms, writes) = (elapsed.as_millis(), summary.acknowledged);
    println!("{name:<22} {took_ms:>9} {writes:>8} {p50_ms:>9.2} {p99_ms:>9.2} {max_ms:>11.1} {failed:>7} {wrong:>6}");
    Ok(Step { took: elapsed, p99_ms, is_correct: failed == 0 && wrong == 0 })
}

/// Sends a request to the first node.
async fn send_request(cluster: &Cluster, method: Method, path: &str) -> Result<(), String> {
    check_status(cluster.nodes[0].client().request(method, path, &[], Bytes::new(), STEP_LIMIT).await)
}

/// Waits until the cluster status on the first node satisfies `accept`.
async fn await_status(cluster: &Cluster, accept: impl Fn(&Value) -> bool) {
    loop {
        let status = cluster.nodes[0].get_json("/v1/cluster").await;
        if status.is_ok_and(|status| accept(&status)) {
            return;
        }
        // Poll as an operator would, because nodes send no notification.
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn join(cluster: &Cluster, new: &Node) -> Result<(), String> {
    let path = format!("/v1/cluster/nodes?addr={}&timeout_ms=20000", new.peer_addr());
    send_request(cluster, Method::POST, &path).await?;
    await_status(cluster, |status| {
        let mut members = status["members"].as_array().into_iter().flatten();
        members.any(|member| member["name"] == new.name.as_str() && member["status"] == "ok")
    })
    .await;
    Ok(())
}

async fn drain(cluster: &Cluster) -> Result<(), String> {
    let leader = cluster.leader().await.ok_or("no node reports a leader")?;
    let node = format!("/v1/cluster/nodes/{}", cluster.nodes[leader].name);
    send_request(cluster, Method::POST, &format!("{node}/drain")).await?;
    send_request(cluster, Method::POST, &format!("{node}/undrain")).await
}

/// Transfers leadership to the last initial member, then removes that node.
async fn leave(cluster: &Cluster) -> Result<(), String> {
    let leaving = &cluster.nodes[STAYING].name;
    if cluster.leader().await != Some(STAYING) {
        let path = format!("/v1/cluster/transfer-leadership?to={leaving}");
        send_request(cluster, Method::POST, &path).await?;
    }
    remove(cluster, leaving).await
}

async fn remove(cluster: &Cluster, name: &str) -> Result<(), String> {
    send_request(cluster, Method::DELETE, &format!("/v1/cluster/nodes/{name}")).await?;
    await_status(cluster, |status| {
        let mut members = status["members"].as_array().into_iter().flatten();
        !members.any(|member| member["name"] == name)
    })
    .await;
    Ok(())
}
