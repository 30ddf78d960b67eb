//! `maree-db-bench kubernetes-startup`: tests a real kube-apiserver with its default feature gates on three nodes,
//! while their daemons are killed. It creates, watches and lists Events, compacts the history, restarts on more data
//! than the nodes have memory, lists every object, and deletes the Events.

use super::apiserver::{ApiServer, repeat};
use super::events::Events;
use crate::output::to_text;
use crate::process::output_of;
use crate::system::bulk::{self, BulkLoad, scattered, scattered_key};
use crate::system::{Api, GrpcClient, Plan, Process, Servers};
use bytes::Bytes;
use mareedb_testbed::cluster::DAEMONS;
use mareedb_testbed::control_group::Limits;
use mareedb_testbed::directory::lock_and_empty;
use nix::sys::signal::Signal;
use prost::encoding::{WireType, encode_key, encode_varint};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

const SECRET_BYTES: usize = 1_000_000;
const POD_BYTES: usize = 7_000;
const KILL_INTERVAL: Duration = Duration::from_secs(3);

/// Command-line options of the test.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Number of Events. They are listed in pages of 500.
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(1_001..))]
    pub events: u32,
    /// Total size of the objects. Secrets of 1 MB take 30 % of it, and pods of 7 KB the rest.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(4..=1_000_000))]
    pub megabytes: u64,
    /// Memory limit per node in MiB, including its page cache.
    #[arg(long, default_value_t = 512)]
    pub memory_mib: u32,
    /// Maree-DB's server executable. Defaults to the one next to this program.
    #[arg(long)]
    pub server: Option<PathBuf>,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/kubernetes-startup")]
    pub dir: PathBuf,
}

/// Objects of one kind, which differ only in their names.
#[derive(Clone)]
struct Objects {
    kind: &'static str,
    resource: &'static str,
    count: u64,
    /// The encoded fields that follow the metadata.
    body: Bytes,
}

/// Encodes a protobuf message whose fields are strings, bytes or messages.
fn message(fields: &[(u32, &[u8])]) -> Vec<u8> {
    let mut encoded = Vec::new();
    for (number, content) in fields {
        encode_key(*number, WireType::LengthDelimited, &mut encoded);
        encode_varint(content.len() as u64, &mut encoded);
        encoded.extend_from_slice(content);
    }
    encoded
}

impl Objects {
    fn secrets(count: u64) -> Objects {
        let data = message(&[(1, b"payload"), (2, &scattered(0, SECRET_BYTES).1)]);
        Objects { kind: "Secret", resource: "secrets", count, body: message(&[(2, &data), (3, b"Opaque")]).into() }
    }

    fn pods(count: u64) -> Objects {
        let argument: String = (0..).map(scattered_key).take(POD_BYTES / bulk::KEY_BYTES).collect();
        let container = message(&[(1, b"main"), (2, b"image"), (4, argument.as_bytes())]);
        let spec = message(&[(2, &container)]);
        Objects { kind: "Pod", resource: "pods", count, body: message(&[(2, &spec)]).into() }
    }

    /// Returns an object as kube-apiserver stores it: a magic number, and an envelope with the type and the object.
    fn pair(&self, number: u64) -> (String, Bytes) {
        let name = scattered_key(number);
        let metadata = message(&[(1, name.as_bytes()), (3, b"default"), (5, name.as_bytes())]);
        let object = [&message(&[(1, &metadata)]), &self.body[..]].concat();
        let envelope = message(&[(1, &message(&[(1, b"v1"), (2, self.kind.as_bytes())])), (2, &object)]);
        (format!("/registry/{}/default/{name}", self.resource), [b"k8s\0", &envelope[..]].concat().into())
    }

    /// Writes the objects directly, which is many times faster than creating them through kube-apiserver.
    async fn store(&self, servers: &Servers) -> Result<(), String> {
        let (objects, txn_puts) = (self.clone(), (SECRET_BYTES / self.body.len()).clamp(1, 125) as u64);
        let pair = move |number| objects.pair(number);
        let plan = bulk::Plan { numbers: 0..self.count, pair, txn_puts, clients: 3, grpc: GrpcClient::Tonic };
        let progress = |load: &BulkLoad| eprintln!("  {} of {} {}", load.reached(), self.count, self.resource);
        BulkLoad::start(servers, plan).await?.finish(Duration::from_secs(10), progress).await
    }

    /// Checks that kubectl lists each object exactly once.
    async fn check_listed(&self, apiserver: &ApiServer) -> Result<(), String> {
        let table =
            repeat(async || output_of(apiserver.kubectl().args(["get", self.resource, "--no-headers"]))).await?;
        let listed: Vec<&str> = table.lines().filter_map(|line| line.split(' ').next()).collect();
        let mut stored: Vec<String> = (0..self.count).map(scattered_key).collect();
        stored.sort_unstable();
        if listed == stored {
            return Ok(());
        }
        Err(format!("the {} listed {} differ from the {} stored ones", listed.len(), self.resource, self.count))
    }
}

/// Runs the test and prints the duration of its steps.
///
/// # Errors
/// Returns an error if kube-apiserver does not become ready, a result is wrong, or a process dies without being killed.
pub async fn run(args: &Args) -> Result<(), String> {
    let (executables, dir) = (mareedb_testbed::kubernetes::directory()?, lock_and_empty(&args.dir)?);
    let limits = Limits { cores: None, memory_bytes: Some(u64::from(args.memory_mib) << 20) };
    let plan = Plan { server: args.server.as_deref(), limits, ..Plan::new(Api::MareeEtcd, "") };
    let servers = Servers::start(&plan, &dir).await?;
    let mut apiserver = ApiServer::new(&executables, dir.path().join("kubernetes"), &servers.addrs)?;
    let (events, processes) = (Events::new(args.events), servers.all_processes());
    let mut started = Instant::now();
    let mut report =
        |step: &str| println!("{step} in {:.1?}", std::mem::replace(&mut started, Instant::now()).elapsed());

    let small = async {
        apiserver.start(&[]).await?;
        report("kube-apiserver became ready");
        events.create_and_watch(&apiserver).await?;
        report(&format!("created and watched {} Events", args.events));
        let list = events.list(&apiserver).await?;
        report("listed the Events in pages");
        // With the default interval, the first compaction would come after ten minutes.
        apiserver.start(&["--etcd-compaction-interval=5s"]).await?;
        list.await_expiry(&apiserver).await?;
        report("kube-apiserver restarted and compacted the history");
        Ok(())
    };
    let (servers, processes) = with_kills(servers, processes, small).await?;

    apiserver.kill();
    let all = [Objects::secrets(args.megabytes * 3 / 10), Objects::pods(args.megabytes * 700_000 / POD_BYTES as u64)];
    for objects in &all {
        objects.store(&servers).await?;
        report(&format!("stored {} {}", objects.count, objects.resource));
    }
    let large = async {
        // The Events are deleted one at a time, which can take longer than the default of a minute.
        apiserver.start(&["--request-timeout=10m"]).await?;
        report(&format!("kube-apiserver restarted on {} MB", args.megabytes));
        for objects in &all {
            objects.check_listed(&apiserver).await?;
            report(&format!("listed {} {}", objects.count, objects.resource));
        }
        events.list(&apiserver).await?;
        report("listed the Events in pages");
        events.delete_and_watch(&apiserver).await?;
        report("deleted the collection of Events, and watched that");
        check_streamed(&apiserver).await
    };
    with_kills(servers, processes, large).await.map(drop)
}

/// Checks that a kube-apiserver that has RangeStream has not fallen back to Range.
async fn check_streamed(apiserver: &ApiServer) -> Result<(), String> {
    let metrics = apiserver.request("get", "/metrics").await?;
    let sum = |name: &str, label: &str| -> f64 {
        let samples = metrics.lines().filter(|line| line.starts_with(name) && line.contains(label));
        samples.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).fold(0.0, |sum, value| sum + value)
    };
    let streams = sum("etcd_requests_total{", r#"operation="listStream""#);
    println!("kube-apiserver has read {streams} lists with RangeStream since its restart");
    if sum("kubernetes_feature_enabled{", r#"name="EtcdRangeStream""#) > 0.0 && streams < 1.0 {
        return Err("kube-apiserver has the feature EtcdRangeStream, but has not used it".into());
    }
    Ok(())
}

/// The processes that each node should have.
type Processes = Vec<Vec<Process>>;

/// Runs steps while daemons are killed. Returns the servers and their processes afterwards.
async fn with_kills(
    servers: Servers,
    mut processes: Processes,
    steps: impl Future<Output = Result<(), String>>,
) -> Result<(Servers, Processes), String> {
    // The kills need their own task, because kubectl blocks this one.
    let (stop, stopped) = oneshot::channel();
    let killer = tokio::spawn(async move {
        let nodes = kill_daemons(servers, &mut processes, stopped).await?;
        Ok::<_, String>((nodes, processes))
    });
    let outcome = steps.await;
    drop(stop);
    let nodes = killer.await.map_err(to_text)??;
    outcome.map(|()| nodes)
}

/// Kills the daemons of all nodes in turn until `stopped` completes. Fails if the processes differ from `expected` in
/// any other way.
async fn kill_daemons(
    servers: Servers,
    expected: &mut Processes,
    mut stopped: oneshot::Receiver<()>,
) -> Result<Servers, String> {
    let (nodes, mut kills) = (&servers.cluster().expect("the servers are Maree-DB nodes").nodes, 0);
    loop {
        let is_stopped = tokio::time::timeout(KILL_INTERVAL, &mut stopped).await.is_ok();
        servers.check_unchanged(expected).inspect_err(|reason| eprintln!("{reason}"))?;
        if is_stopped {
            println!("killed {kills} daemons, and no other process died");
            return Ok(servers);
        }
        let (daemon, node) = (DAEMONS[kills % DAEMONS.len()], (kills + kills / DAEMONS.len()) % nodes.len());
        let old = nodes[node].signal_daemon(daemon, Signal::SIGKILL).ok_or(format!("{daemon} is not running"))?;
        let new = nodes[node].await_restart(daemon, old, super::RECOVERY_LIMIT).await?;
        expected[node].retain(|(_, pid)| *pid != old);
        expected[node].push((daemon, new));
        kills += 1;
    }
}
