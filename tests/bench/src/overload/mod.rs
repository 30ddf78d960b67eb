//! `maree-db-bench overload`: sends many times more requests than the cluster can serve.
//!
//! No process may restart, leadership must not move, and memory must stay bounded. Accepted requests must be served
//! promptly and all others rejected with OVERLOADED. Latency must recover as soon as the overload stops.

mod open_loop;
mod sampler;

use crate::output::write_json;
use crate::system::{
    Api, Client, GrpcClient, Operation, Plan, Servers, Workload, check_value_bytes, fill, key, measure,
};
use bytes::Bytes;
use clap::builder::RangedU64ValueParser;
use mareedb_testbed::cluster::DAEMONS;
use mareedb_testbed::directory;
use mareedb_testbed::load::histogram;
use open_loop::{Counts, OpenLoop};
use sampler::{Sample, Sampler};
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Number of clients in the light load that measures latency before and after the overload.
const LIGHT_CLIENTS: usize = 8;
/// Length of the windows over which the light load's p99 is measured during recovery.
const WINDOW: Duration = Duration::from_millis(250);
const RECOVERY_LIMIT: Duration = Duration::from_secs(30);

/// Command-line options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Offered load as a multiple of the measured capacity.
    #[arg(long, default_value_t = 10.0)]
    pub factor: f64,
    /// Duration of the overload in seconds.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    pub seconds: u64,
    /// Duration of each baseline measurement (unloaded latency and capacity) in seconds.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u64).range(1..))]
    pub base_seconds: u64,
    /// Number of closed-loop clients used to measure capacity.
    #[arg(long, default_value_t = 256, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub clients: usize,
    /// Number of open-loop connections, spread over the nodes.
    #[arg(long, default_value_t = 12, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub connections: usize,
    /// Maximum number of outstanding requests. Requests beyond this limit are counted as not sent.
    #[arg(long, default_value_t = 2048, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub outstanding: usize,
    /// `timeout_ms` of every request.
    #[arg(long, default_value_t = 2000)]
    pub timeout_ms: u64,
    /// Size of each value in bytes.
    #[arg(long, default_value_t = 256)]
    pub value_bytes: usize,
    /// Number of keys to write.
    #[arg(long, default_value_t = 20_000)]
    pub keys: u64,
    /// Extra configuration lines for each Maree-DB node, for example `[limits]` followed by the line
    /// `requests_in_flight_max = 256`.
    #[arg(long, default_value = "")]
    pub config: String,
    /// Directory for data and logs. It is emptied before the run.
    #[arg(long, default_value = "target/overload")]
    pub dir: PathBuf,
    /// Write all results to this file as JSON.
    #[arg(long)]
    pub json: Option<PathBuf>,
}

/// Statistics for about one second of overload.
#[derive(Debug, Serialize)]
struct Second {
    us: u64,
    sent: u64,
    unsent: u64,
    outstanding: usize,
    accepted: u64,
    overloaded: u64,
    without_retry_after: u64,
    others: BTreeMap<String, u64>,
    accepted_p50_us: u64,
    accepted_p99_us: u64,
    refused_p99_us: u64,
    #[serde(flatten)]
    nodes: Sample,
}

#[derive(Debug, Serialize)]
struct Report {
    unloaded_p99_us: u64,
    capacity_per_s: f64,
    capacity_p99_us: u64,
    offered_per_s: f64,
    before: Sample,
    seconds: Vec<Second>,
    /// Statistics from the end of the last second until all outstanding requests completed.
    drained: Second,
    accepted_p99_us: u64,
    recovered_us: Option<u64>,
    after: Sample,
}

/// Runs the benchmark and prints the report.
///
/// # Errors
/// Returns an error if the cluster does not start, or fails or misbehaves under load. High latency is not an
/// error.
pub async fn run(args: &Args) -> Result<(), String> {
    check_value_bytes(args.value_bytes, &[Api::MareeGrpc], &args.config)?;
    let run_dir = directory::lock_and_empty(&args.dir)?;
    let servers = Servers::start(&Plan::new(Api::MareeGrpc, &args.config), &run_dir).await?;
    let sampler = Sampler::new(&servers);
    fill(&servers, args.keys, args.value_bytes).await?;
    let base = |clients| Workload {
        operation: Operation::Put,
        clients,
        grpc: GrpcClient::Minimal,
        rate: 0,
        time: Duration::from_secs(args.base_seconds),
        value_bytes: args.value_bytes,
        keys: args.keys,
        key,
    };
    let unloaded = measure(&servers, &base(LIGHT_CLIENTS)).await?;
    eprintln!("unloaded:{unloaded}");
    let capacity = measure(&servers, &base(args.clients)).await?;
    eprintln!("capacity:{capacity}");
    let rate = capacity.ops_per_s * args.factor;
    let before = sampler.sample(&servers).await;
    let offered = run_open_loop(args, &servers, &sampler, rate).await?;
    let recovered_us = await_recovery(&servers, args, unloaded.p99_ms * 2.0).await?;
    let report = Report {
        unloaded_p99_us: us_of_ms(unloaded.p99_ms),
        capacity_per_s: capacity.ops_per_s,
        capacity_p99_us: us_of_ms(capacity.p99_ms),
        offered_per_s: rate,
        before,
        seconds: offered.seconds,
        drained: offered.drained,
        accepted_p99_us: offered.all.accepted_us.value_at_quantile(0.99),
        recovered_us,
        after: sampler.sample(&servers).await,
    };
    let result = print(args, &report, &offered.all);
    write_json(args.json.as_deref(), &report)?;
    servers.stop().await?;
    result
}

struct Totals {
    seconds: Vec<Second>,
    drained: Second,
    /// Counts of all requests, including those that completed after the last second.
    all: Counts,
}

/// Sends `rate` requests per second for `args.seconds`, then waits for the outstanding responses.
async fn run_open_loop(args: &Args, servers: &Servers, sampler: &Sampler, rate: f64) -> Result<Totals, String> {
    let mut requests = OpenLoop::start(args, &servers.addrs, rate).await?;
    let mut all = Counts::default();
    let mut seconds = Vec::new();
    let mut tick = tokio::time::interval(Duration::from_secs(1));
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    tick.tick().await;
    all.add(&requests.take());
    let mut since = Instant::now();
    for _ in 0..args.seconds {
        tick.tick().await;
        let counts = requests.take();
        let elapsed = since.elapsed();
        since = Instant::now();
        all.add(&counts);
        let nodes = sampler.sample(servers).await;
        let second = second(counts, elapsed, requests.outstanding(), nodes);
        eprintln!("{}", line(&second));
        seconds.push(second);
    }
    requests.stop().await?;
    let counts = requests.take();
    let elapsed = since.elapsed();
    all.add(&counts);
    let nodes = sampler.sample(servers).await;
    let drained = second(counts, elapsed, requests.outstanding(), nodes);
    Ok(Totals { seconds, drained, all })
}

fn us_of_ms(ms: f64) -> u64 {
    let time = Duration::from_secs_f64(ms / 1000.0);
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

fn second(counts: Counts, time: Duration, outstanding: usize, nodes: Sample) -> Second {
    Second {
        us: u64::try_from(time.as_micros()).unwrap_or(u64::MAX),
        sent: counts.sent,
        unsent: counts.unsent,
        outstanding,
        accepted: counts.accepted,
        overloaded: counts.overloaded,
        without_retry_after: counts.without_retry_after,
        others: counts.others,
        accepted_p50_us: counts.accepted_us.value_at_quantile(0.5),
        accepted_p99_us: counts.accepted_us.value_at_quantile(0.99),
        refused_p99_us: counts.rejected_us.value_at_quantile(0.99),
        nodes,
    }
}

fn line(second: &Second) -> String {
    format!(
        "sent {:>6}, not sent {:>6}; accepted {:>5} (p50 {:>6.1} ms, p99 {:>6.1}), OVERLOADED {:>6} (p99 {:>6.1}), \
         others {:?}; largest node {:>4} MiB; leader {:?}{}",
        second.sent,
        second.unsent,
        second.accepted,
        second.accepted_p50_us as f64 / 1000.0,
        second.accepted_p99_us as f64 / 1000.0,
        second.overloaded,
        second.refused_p99_us as f64 / 1000.0,
        second.others,
        second.nodes.largest_node_kib() / 1024,
        second.nodes.leader,
        if second.nodes.replaced.is_empty() {
            String::new()
        } else {
            format!("; REPLACED {:?}", second.nodes.replaced)
        },
    )
}

/// Returns the time in microseconds until the light load's p99 is at most `p99_ms`, or `None` if that takes longer than
/// [`RECOVERY_LIMIT`].
async fn await_recovery(servers: &Servers, args: &Args, p99_ms: f64) -> Result<Option<u64>, String> {
    let started = Instant::now();
    let latencies = std::sync::Arc::new(std::sync::Mutex::new(histogram()));
    let value = Bytes::from(vec![b'v'; args.value_bytes]);
    let mut clients = tokio::task::JoinSet::new();
    for number in 0..LIGHT_CLIENTS {
        let addr = servers.addrs[number % servers.addrs.len()];
        let mut client = Client::connect(servers.api, addr).await?;
        let (latencies, value) = (latencies.clone(), value.clone());
        clients.spawn(async move {
            loop {
                let start = Instant::now();
                // Rejections are fast, but must not count as low latency.
                let result = client.put(format!("light-{number}"), value.clone()).await;
                let elapsed = if result.is_ok() { start.elapsed() } else { Duration::from_secs(60) };
                let us = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
                latencies.lock().expect("not poisoned").saturating_record(us);
            }
        });
    }
    while started.elapsed() < RECOVERY_LIMIT {
        tokio::time::sleep(WINDOW).await;
        let window = std::mem::replace(&mut *latencies.lock().expect("not poisoned"), histogram());
        if !window.is_empty() && window.value_at_quantile(0.99) as f64 / 1000.0 <= p99_ms {
            return Ok(Some(u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX)));
        }
    }
    Ok(None)
}

/// Prints the report.
///
/// # Errors
/// Returns an error if a process died, the leader changed, or a request failed with anything other than OVERLOADED with
/// `retry-after`.
#[allow(clippy::print_stdout, reason = "the benchmark prints its results")]
fn print(args: &Args, report: &Report, all: &Counts) -> Result<(), String> {
    let ms = |us: u64| us as f64 / 1000.0;
    let sum = |get: fn(&Second) -> u64| report.seconds.iter().map(get).sum::<u64>();
    let time = sum(|second| second.us).max(1) as f64 / 1e6;
    let rate = |get: fn(&Second) -> u64| sum(get) as f64 / time;
    println!(
        "unloaded p99 {:.1} ms; capacity {:.0}/s with {} clients (p99 {:.1} ms)",
        ms(report.unloaded_p99_us),
        report.capacity_per_s,
        args.clients,
        ms(report.capacity_p99_us)
    );
    println!(
        "offered {:.0}/s, sent {:.0}/s, not sent (limit of {} outstanding) {:.0}/s",
        report.offered_per_s,
        rate(|second| second.sent),
        args.outstanding,
        rate(|second| second.unsent)
    );
    println!(
        "accepted {:.0}/s, p50 {:.1} ms, p99 {:.1} ms: {:.1} times the unloaded p99",
        rate(|second| second.accepted),
        ms(all.accepted_us.value_at_quantile(0.5)),
        ms(report.accepted_p99_us),
        report.accepted_p99_us as f64 / report.unloaded_p99_us.max(1) as f64
    );
    println!(
        "OVERLOADED {:.0}/s, p99 {:.1} ms, {} without retry-after; others: {:?}",
        rate(|second| second.overloaded),
        ms(all.rejected_us.value_at_quantile(0.99)),
        all.without_retry_after,
        all.others
    );
    let largest = |get: &dyn Fn(&Sample) -> u64| {
        let seconds = report.seconds.iter().map(|second| get(&second.nodes));
        seconds.max().unwrap_or(0) / 1024
    };
    print!(
        "largest node {} MiB (before {}, after {})",
        largest(&Sample::largest_node_kib),
        report.before.largest_node_kib() / 1024,
        report.after.largest_node_kib() / 1024
    );
    for name in DAEMONS {
        print!(", {name} {}", largest(&|sample| sample.largest_kib(name)));
    }
    println!();
    let leaders: std::collections::BTreeSet<_> = [&report.before, &report.after]
        .into_iter()
        .chain(report.seconds.iter().map(|second| &second.nodes))
        .chain([&report.drained.nodes])
        .filter_map(|sample| sample.leader.clone())
        .collect();
    println!("leaders and terms: {leaders:?}");
    match report.recovered_us {
        Some(us) => println!("p99 of the light load recovered after {:.0} ms", ms(us)),
        None => println!("p99 of the light load did not recover within {RECOVERY_LIMIT:?}"),
    }
    let mut faults = Vec::new();
    if !report.after.replaced.is_empty() {
        faults.push(format!("processes died: {:?}", report.after.replaced));
    }
    if leaders.len() > 1 {
        faults.push("leadership moved".into());
    }
    if !all.others.is_empty() {
        faults.push(format!("neither accepted nor OVERLOADED: {:?}", all.others));
    }
    if all.without_retry_after > 0 {
        faults.push("OVERLOADED without retry-after".into());
    }
    if faults.is_empty() { Ok(()) } else { Err(faults.join("; ")) }
}
