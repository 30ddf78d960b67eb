//! Runs a workload on a cluster and measures throughput, latency and CPU time.

use super::client::{Api, Client, GrpcClient};
use super::servers::Servers;
use crate::bulk::{self, Writing};
use bytes::Bytes;
use hdrhistogram::Histogram;
use mareedb_testbed::load::histogram;
use serde::Serialize;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;

/// Keys that one scan reads.
const SCAN_ITEMS: u32 = 100;
/// Clients of [`fill`].
const WRITERS: usize = 64;

/// What the keys of a queue begin with.
pub const QUEUE: &str = "job-";

/// The requests of a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Operation {
    /// Writes of a random key.
    Put,
    /// Linearizable reads of a random key.
    Get,
    /// Linearizable scans of 100 keys.
    Scan,
    /// A comparison and a write.
    Txn,
    /// Nine reads for one write.
    Mixed,
    /// Linearizable reads of the first key of a queue, [`QUEUE`].
    #[value(skip)]
    First,
}
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Operation::Put => "put",
            Operation::Get => "get",
            Operation::Scan => "scan",
            Operation::Txn => "txn",
            Operation::Mixed => "mixed",
            Operation::First => "first",
        })
    }
}

/// A workload: what clients request, and how fast.
#[derive(Clone, Debug)]
pub struct Workload {
    /// What each request does.
    pub operation: Operation,
    /// Number of clients, spread over the nodes.
    pub clients: usize,
    /// The library that they call gRPC with.
    pub grpc: GrpcClient,
    /// Requests a second of all clients together (open loop); 0: each client sends the next one after the answer (closed loop).
    pub rate: u32,
    /// Length of the measurement, after a fifth of it to warm up.
    pub time: Duration,
    /// Size of each value.
    pub value_bytes: usize,
    /// Number of keys, from which each request takes a random one.
    pub keys: u64,
    /// Names the key with a number.
    pub key: fn(u64) -> String,
}

/// Results of a workload.
#[derive(Clone, Debug, Serialize)]
pub struct Figures {
    /// Successful requests a second.
    pub ops_per_s: f64,
    /// Median latency; in an open loop from when the request was due.
    pub p50_ms: f64,
    /// 99th percentile of the latency.
    pub p99_ms: f64,
    /// 99.9th percentile of the latency.
    pub p999_ms: f64,
    /// Longest latency.
    pub max_ms: f64,
    /// CPU time of all nodes for each successful request.
    pub cpu_us_per_op: f64,
    /// What all nodes read from disks for each successful request.
    pub read_kib_per_op: f64,
    /// Failed requests, also those before the measurement.
    pub errors: u64,
}
impl Figures {
    /// Of latencies in microseconds, gathered in this time, with [`Servers::used`] before and after it.
    pub fn new(
        latencies: &Histogram<u64>,
        time: Duration,
        (before, after): ((Duration, u64), (Duration, u64)),
        errors: u64,
    ) -> Figures {
        let cpu = after.0.saturating_sub(before.0);
        let read = after.1.saturating_sub(before.1);
        let ms = |quantile| latencies.value_at_quantile(quantile) as f64 / 1000.0;
        Figures {
            ops_per_s: latencies.len() as f64 / time.as_secs_f64(),
            p50_ms: ms(0.5),
            p99_ms: ms(0.99),
            p999_ms: ms(0.999),
            max_ms: latencies.max() as f64 / 1000.0,
            cpu_us_per_op: cpu.as_micros() as f64 / latencies.len() as f64,
            read_kib_per_op: read as f64 / 1024.0 / latencies.len() as f64,
            errors,
        }
    }
}
impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:>8.0} ops/s, p50 {:.2} ms, p99 {:.2} ms, {:.0} us of server CPU and {:.1} KiB from disk an op, {} errors",
            self.ops_per_s, self.p50_ms, self.p99_ms, self.cpu_us_per_op, self.read_kib_per_op, self.errors
        )
    }
}

/// Random numbers of one client, always the same ones (xorshift64*).
struct Random(u64);
impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) % bound.max(1)
    }
}

/// The name of a key.
pub fn key(number: u64) -> String {
    format!("key-{number:08}")
}

struct ClientFigures {
    /// Latencies in the measured time, in microseconds.
    latencies: Histogram<u64>,
    errors: u64,
    last_error: Option<String>,
}

/// Runs a workload and measures it, after a fifth of its time to warm up.
///
/// # Errors
/// Clients cannot connect, no request succeeds, or a server process dies. [`Figures::errors`] counts single failures.
pub async fn measure(servers: &Servers, workload: &Workload) -> Result<Figures, String> {
    let mut clients = connect(servers, workload).await?;
    measure_with(&mut clients, servers, workload, workload.time / 5).await
}

/// The clients of a workload, spread over the nodes.
///
/// # Errors
/// One cannot connect.
pub async fn connect(servers: &Servers, workload: &Workload) -> Result<Vec<Client>, String> {
    connect_to(&servers.addrs, servers, workload).await
}

/// The clients of a workload, spread over some nodes.
///
/// # Errors
/// One cannot connect.
pub async fn connect_to(addrs: &[SocketAddr], servers: &Servers, workload: &Workload) -> Result<Vec<Client>, String> {
    let mut clients = Vec::new();
    for client in 0..workload.clients {
        let addr = addrs[client % addrs.len()];
        clients.push(Client::connect_by(workload.grpc, servers.api, addr).await?);
    }
    Ok(clients)
}

/// [`measure`] with clients that are connected already, and may be used again.
///
/// # Errors
/// As [`measure`].
pub async fn measure_with(
    clients: &mut Vec<Client>,
    servers: &Servers,
    workload: &Workload,
    warm_up: Duration,
) -> Result<Figures, String> {
    let start = Instant::now() + warm_up;
    let end = start + workload.time;
    let tasks: Vec<_> = clients
        .drain(..)
        .enumerate()
        .map(|(number, client)| tokio::spawn(run_client(client, workload.clone(), number, start, end)))
        .collect();
    let processes = servers.all_processes();
    tokio::time::sleep_until(start).await;
    let before = servers.used();
    tokio::time::sleep_until(end).await;
    let used = servers.used();
    // The CPU time of a process that has died is missing.
    servers.check_unchanged(&processes)?;
    let mut latencies = histogram();
    let mut errors = 0;
    let mut last_error = None;
    for task in tasks {
        let (client, figures) = task.await.map_err(|error| error.to_string())?;
        clients.push(client);
        latencies.add(&figures.latencies).map_err(|error| error.to_string())?;
        errors += figures.errors;
        last_error = figures.last_error.or(last_error);
    }
    if latencies.is_empty() {
        return Err(last_error.map_or_else(
            || "no request ended within the measured time: measure longer".to_owned(),
            |why| format!("no request succeeded: {why}"),
        ));
    }
    if let Some(why) = last_error {
        eprintln!("  {errors} requests failed, one with: {why}");
    }
    Ok(Figures::new(&latencies, workload.time, (before, used), errors))
}

/// Writes every key once.
///
/// # Errors
/// A write fails.
pub async fn fill(servers: &Servers, keys: u64, value_bytes: usize) -> Result<(), String> {
    let value = Bytes::from(vec![b'v'; value_bytes]);
    let plan = bulk::Plan {
        numbers: 0..keys,
        pair: move |number| (key(number), value.clone()),
        txn_puts: match servers.api {
            Api::MareeRest => 1,
            // Some 64 KiB, and no more operations than either system allows.
            _ => (64 << 10) / (value_bytes as u64).clamp(640, 64 << 10),
        },
        clients: WRITERS,
        grpc: GrpcClient::Minimal,
    };
    let mut writing = Writing::start(servers, plan).await?;
    let written = writing.finish(Duration::from_secs(10), |_| {}).await;
    written.map_err(|why| format!("the keys cannot be written: {why}"))
}

async fn run_client(
    mut client: Client,
    workload: Workload,
    number: usize,
    start: Instant,
    end: Instant,
) -> (Client, ClientFigures) {
    let mut random = Random(number as u64 * 0x9E37_79B9 + 0x1234_5677);
    let value = Bytes::from(vec![b'v'; workload.value_bytes]);
    let mut figures = ClientFigures { latencies: histogram(), errors: 0, last_error: None };
    // In an open loop the clients' requests are due one after the other.
    let pace = (workload.rate > 0).then(|| Duration::from_secs_f64(workload.clients as f64 / f64::from(workload.rate)));
    let mut due =
        Instant::now() + pace.map_or(Duration::ZERO, |pace| pace.mul_f64(number as f64 / workload.clients as f64));
    loop {
        if pace.is_some() {
            tokio::time::sleep_until(due).await;
        }
        let began = if pace.is_some() { due } else { Instant::now() };
        if Instant::now() >= end {
            return (client, figures);
        }
        let name = (workload.key)(random.below(workload.keys));
        let done = match workload.operation {
            Operation::Put => client.put(name, value.clone()).await,
            Operation::Get => client.get(name).await,
            Operation::Scan => client.scan(name, SCAN_ITEMS).await,
            Operation::Txn => client.txn(name, value.clone()).await,
            Operation::Mixed if random.below(10) == 0 => client.put(name, value.clone()).await,
            Operation::Mixed => client.get(name).await,
            Operation::First => client.scan(QUEUE.into(), 1).await,
        };
        let now = Instant::now();
        match done {
            Ok(()) if now >= start && now <= end => {
                let us = u64::try_from((now - began).as_micros()).unwrap_or(u64::MAX);
                figures.latencies.saturating_record(us.max(1));
            }
            Ok(()) => {}
            Err(why) => {
                figures.errors += 1;
                figures.last_error = Some(why);
            }
        }
        if let Some(pace) = pace {
            due += pace;
        }
    }
}
