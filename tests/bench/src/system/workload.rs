//! Runs a workload on a cluster and measures throughput, latency and CPU time.

use super::bulk::{self, BulkLoad};
use super::client::{Api, Client, GrpcClient};
use super::servers::Servers;
use super::update::OwnedKeys;
use bytes::Bytes;
use hdrhistogram::Histogram;
use mareedb_testbed::load::{histogram, micros};
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;

/// Number of keys per scan.
const SCAN_ITEMS: u32 = 100;
/// Number of clients that [`fill`] uses.
const WRITERS: usize = 64;

/// Prefix of the queue's keys.
pub const QUEUE: &str = "job-";

/// The requests of a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Operation {
    /// Writes of a random key.
    Put,
    /// Linearizable reads of a random key.
    Get,
    /// Linearizable scans of 100 keys. Needs gRPC.
    Scan,
    /// A comparison and a write. Needs gRPC.
    Txn,
    /// Linearizable reads of all 100 keys with a prefix. Needs etcd's protocol.
    Prefix,
    /// Writes of a key on the condition that its revision is unchanged, as in Kubernetes. Needs etcd's protocol.
    Update,
    /// Nine reads for every write.
    Mixed,
    /// Linearizable reads of the first key with the prefix [`QUEUE`].
    #[value(skip)]
    First,
}
impl Operation {
    /// Returns an error if the benchmark's client cannot send this operation over `api`.
    pub(crate) fn check_supported(self, api: Api) -> Result<(), String> {
        let is_supported = match self {
            Operation::Prefix | Operation::Update => api.is_etcd_protocol(),
            Operation::Scan | Operation::Txn | Operation::First => api != Api::MareeRest,
            _ => true,
        };
        if is_supported { Ok(()) } else { Err(format!("the load {self} cannot run over {api}; change --loads")) }
    }
}
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Operation::Put => "put",
            Operation::Get => "get",
            Operation::Scan => "scan",
            Operation::Txn => "txn",
            Operation::Prefix => "prefix",
            Operation::Update => "update",
            Operation::Mixed => "mixed",
            Operation::First => "first",
        })
    }
}

/// The requests that clients send. Each client sends its next request when the previous one completes.
#[derive(Clone, Debug)]
pub struct Workload {
    /// The type of request.
    pub operation: Operation,
    /// Number of clients, spread over the nodes.
    pub clients: usize,
    /// The gRPC client implementation.
    pub grpc: GrpcClient,
    /// Measurement time, excluding the warm-up, which defaults to one fifth of it.
    pub time: Duration,
    /// Size of each value.
    pub value_bytes: usize,
    /// Number of keys. Each request picks one at random.
    pub keys: u64,
    /// Maps a key number to a key.
    pub key: fn(u64) -> String,
}

impl Workload {
    /// Returns a workload of the minimal client on the keys that [`fill`] writes.
    pub fn new(operation: Operation, clients: usize, time: Duration, value_bytes: usize, keys: u64) -> Workload {
        Workload { operation, clients, grpc: GrpcClient::Minimal, time, value_bytes, keys, key }
    }
}

/// Results of a workload.
#[derive(Clone, Debug)]
pub struct Stats {
    /// Successful requests per second.
    pub ops_per_s: f64,
    /// Median latency.
    pub p50_ms: f64,
    /// 99th percentile of the latency.
    pub p99_ms: f64,
    /// CPU time of all nodes per successful request.
    pub cpu_us_per_op: f64,
    /// Data that all nodes read from disk per successful request.
    pub read_kib_per_op: f64,
    /// Number of failed requests, including those during the warm-up.
    pub errors: u64,
}
impl Stats {
    /// Computes the results from latencies in microseconds that were recorded over `time`, and from
    /// [`Servers::resource_usage`] before and after.
    pub fn new(
        latencies: &Histogram<u64>,
        time: Duration,
        (before, after): ((Duration, u64), (Duration, u64)),
        errors: u64,
    ) -> Stats {
        let cpu = after.0.saturating_sub(before.0);
        let read = after.1.saturating_sub(before.1);
        let ms = |quantile| latencies.value_at_quantile(quantile) as f64 / 1000.0;
        Stats {
            ops_per_s: latencies.len() as f64 / time.as_secs_f64(),
            p50_ms: ms(0.5),
            p99_ms: ms(0.99),
            cpu_us_per_op: cpu.as_micros() as f64 / latencies.len() as f64,
            read_kib_per_op: read as f64 / 1024.0 / latencies.len() as f64,
            errors,
        }
    }
}
impl fmt::Display for Stats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:>8.0} ops/s, p50 {:.2} ms, p99 {:.2} ms, {:.0} us of server CPU \
             and {:.1} KiB from disk per op, {} errors",
            self.ops_per_s, self.p50_ms, self.p99_ms, self.cpu_us_per_op, self.read_kib_per_op, self.errors
        )
    }
}

/// A deterministic per-client random number generator (xorshift64*).
pub(crate) struct Random(u64);
impl Random {
    pub(crate) fn of_client(number: u64) -> Random {
        Random(number * 0x9E37_79B9 + 0x1234_5677)
    }

    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) % bound.max(1)
    }
}

/// Returns the key with the given number.
pub fn key(number: u64) -> String {
    format!("key-{number:08}")
}

struct ClientStats {
    /// Latencies within the measurement window, in microseconds.
    latencies: Histogram<u64>,
    errors: u64,
    last_error: Option<String>,
}

/// Measures a workload after a warm-up of one fifth of its duration.
///
/// # Errors
/// Returns an error if a client cannot connect, no request succeeds, or a server process dies. Individual request
/// failures are counted in [`Stats::errors`].
pub async fn measure(servers: &Servers, workload: &Workload) -> Result<Stats, String> {
    let mut clients = connect(servers, workload).await?;
    measure_with(&mut clients, servers, workload, workload.time / 5).await
}

/// Connects a workload's clients, spread over all nodes.
///
/// # Errors
/// Returns an error if a client cannot connect.
pub async fn connect(servers: &Servers, workload: &Workload) -> Result<Vec<Client>, String> {
    connect_to(&servers.addrs, servers, workload).await
}

/// Connects a workload's clients, spread over `addrs`.
///
/// # Errors
/// Returns an error if a client cannot connect.
pub async fn connect_to(addrs: &[SocketAddr], servers: &Servers, workload: &Workload) -> Result<Vec<Client>, String> {
    let mut clients = Vec::new();
    for client in 0..workload.clients {
        let addr = addrs[client % addrs.len()];
        clients.push(Client::connect_with(workload.grpc, servers.api, addr).await?);
    }
    Ok(clients)
}

/// Like [`measure`], but uses already connected clients, which can be reused afterwards.
///
/// # Errors
/// See [`measure`].
pub async fn measure_with(
    clients: &mut Vec<Client>,
    servers: &Servers,
    workload: &Workload,
    warm_up: Duration,
) -> Result<Stats, String> {
    let start = Instant::now() + warm_up;
    let end = start + workload.time;
    let tasks: Vec<_> = clients
        .drain(..)
        .enumerate()
        .map(|(number, client)| tokio::spawn(run_client(client, workload.clone(), number, start, end)))
        .collect();
    let processes = servers.all_processes();
    tokio::time::sleep_until(start).await;
    let before = servers.resource_usage();
    tokio::time::sleep_until(end).await;
    let used = servers.resource_usage();
    // If a process died, its CPU time is missing from the total.
    servers.check_unchanged(&processes)?;
    let mut latencies = histogram();
    let mut errors = 0;
    let mut last_error = None;
    for task in tasks {
        let (client, stats) = task.await.map_err(|error| error.to_string())?;
        clients.push(client);
        latencies.add(&stats.latencies).map_err(|error| error.to_string())?;
        errors += stats.errors;
        last_error = stats.last_error.or(last_error);
    }
    if latencies.is_empty() {
        return Err(last_error.map_or_else(
            || "no request completed during the measurement; increase its duration".to_owned(),
            |reason| format!("no request succeeded: {reason}"),
        ));
    }
    if let Some(reason) = last_error {
        eprintln!("  {errors} requests failed, for example: {reason}");
    }
    Ok(Stats::new(&latencies, workload.time, (before, used), errors))
}

/// Writes every key once.
///
/// # Errors
/// Returns an error if a write fails.
pub async fn fill(servers: &Servers, keys: u64, value_bytes: usize) -> Result<(), String> {
    let value = Bytes::from(vec![b'v'; value_bytes]);
    let plan = bulk::Plan {
        numbers: 0..keys,
        pair: move |number| (key(number), value.clone()),
        txn_puts: match servers.api {
            Api::MareeRest => 1,
            // Aim for about 64 KiB per transaction, within the operation limits of both systems.
            _ => (64 << 10) / (value_bytes as u64).clamp(640, 64 << 10),
        },
        clients: WRITERS,
        grpc: GrpcClient::Minimal,
    };
    let mut bulk_load = BulkLoad::start(servers, plan).await?;
    let written = bulk_load.finish(Duration::from_secs(10), |_| {}).await;
    written.map_err(|reason| format!("cannot write the keys: {reason}"))
}

async fn run_client(
    mut client: Client,
    workload: Workload,
    number: usize,
    start: Instant,
    end: Instant,
) -> (Client, ClientStats) {
    let mut random = Random::of_client(number as u64);
    let value = Bytes::from(vec![b'v'; workload.value_bytes]);
    let mut stats = ClientStats { latencies: histogram(), errors: 0, last_error: None };
    let mut owned = OwnedKeys::default();
    loop {
        let request_start = Instant::now();
        if request_start >= end {
            return (client, stats);
        }
        let choice = random.below(workload.keys);
        let name = (workload.key)(choice);
        let result = match workload.operation {
            Operation::Put => client.put(name, value.clone()).await,
            Operation::Get => client.get(name).await,
            Operation::Scan => client.scan(name, SCAN_ITEMS).await,
            Operation::Txn => client.txn(name, value.clone()).await,
            // Keys end in decimal digits, so 100 of them differ only in the last two.
            Operation::Prefix => client.list(&name[..name.len() - 2]).await,
            Operation::Update => owned.update(&mut client, &workload, number, choice, value.clone()).await,
            Operation::Mixed if random.below(10) == 0 => client.put(name, value.clone()).await,
            Operation::Mixed => client.get(name).await,
            Operation::First => client.scan(QUEUE.into(), 1).await,
        };
        let now = Instant::now();
        match result {
            Ok(()) if now >= start && now <= end => {
                stats.latencies.saturating_record(micros(now - request_start).max(1))
            }
            Ok(()) => {}
            Err(reason) => {
                stats.errors += 1;
                stats.last_error = Some(reason);
            }
        }
    }
}
