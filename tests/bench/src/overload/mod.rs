//! `maree-db-bench overload`: sends many times more requests than the cluster can serve.
//!
//! No process may restart, leadership must not move, and memory must stay bounded. Accepted requests must be served
//! promptly and all others rejected with OVERLOADED. Latency must recover as soon as the overload stops.

mod open_loop;
mod sampler;

use crate::system::{Api, Client, Operation, Plan, Servers, Workload, check_value_bytes, fill, measure};
use bytes::Bytes;
use clap::builder::RangedU64ValueParser;
use hdrhistogram::Histogram;
use mareedb_testbed::cluster::DAEMONS;
use mareedb_testbed::directory;
use mareedb_testbed::load::{histogram, micros};
use open_loop::{Counts, OUTSTANDING_MAX, OpenLoop};
use sampler::{Sample, Sampler};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Number of clients in the light load that measures latency before and after the overload.
const LIGHT_CLIENTS: usize = 8;
/// Length of the windows over which the light load's p99 is measured during recovery.
const WINDOW: Duration = Duration::from_millis(250);
/// Duration of the measurements of unloaded latency and of capacity.
const BASELINE: Duration = Duration::from_secs(6);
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
    /// Number of closed-loop clients used to measure capacity.
    #[arg(long, default_value_t = 256, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub clients: usize,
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
    let base = |clients| Workload::new(Operation::Put, clients, BASELINE, args.value_bytes, args.keys);
    let unloaded = measure(&servers, &base(LIGHT_CLIENTS)).await?;
    println!("unloaded:{unloaded}");
    let capacity = measure(&servers, &base(args.clients)).await?;
    println!("capacity with {} clients:{capacity}", args.clients);
    let mut samples = vec![sampler.sample(&servers).await];
    let (rate, mut all) = (capacity.ops_per_s * args.factor, Counts::default());
    let mut requests = OpenLoop::start(args, &servers.addrs, rate).await?;
    let mut tick = tokio::time::interval(Duration::from_secs(1));
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    tick.tick().await;
    // The rates leave out the requests that were sent while the connections were still being opened.
    let (early, started) = (requests.take(), Instant::now());
    let mut elapsed = Duration::ZERO;
    for _ in 0..args.seconds {
        tick.tick().await;
        let counts = requests.take();
        elapsed = started.elapsed();
        let sample = sampler.sample(&servers).await;
        eprintln!("{}; {sample}", describe(&counts));
        all.add(&counts);
        samples.push(sample);
    }
    let counts = [all.sent, all.unsent, all.accepted, all.overloaded];
    let [sent, unsent, accepted, rejected] = counts.map(|count| count as f64 / elapsed.as_secs_f64());
    println!("offered {rate:.0}/s, sent {sent:.0}/s, not sent (limit of {OUTSTANDING_MAX} outstanding) {unsent:.0}/s");
    println!("accepted {accepted:.0}/s, OVERLOADED {rejected:.0}/s");
    requests.stop().await?;
    all.add(&early);
    all.add(&requests.take());
    samples.push(sampler.sample(&servers).await);
    println!("in total: {}", describe(&all));
    println!(
        "the p99 of accepted requests is {:.1} times the unloaded p99",
        ms(&all.accepted_us, 0.99) / unloaded.p99_ms
    );
    match await_recovery(&servers, args, unloaded.p99_ms * 2.0).await? {
        Some(time) => println!("p99 of the light load recovered after {} ms", time.as_millis()),
        None => println!("p99 of the light load did not recover within {RECOVERY_LIMIT:?}"),
    }
    samples.push(sampler.sample(&servers).await);
    print_memory(&samples);
    servers.stop().await?;
    check(&samples, &all)
}

/// Returns a quantile of latencies in microseconds, in milliseconds.
fn ms(latencies: &Histogram<u64>, quantile: f64) -> f64 {
    latencies.value_at_quantile(quantile) as f64 / 1000.0
}

fn describe(counts: &Counts) -> String {
    let Counts { sent, unsent, accepted, overloaded, others, .. } = counts;
    format!(
        "sent {sent:>6}, not sent {unsent:>6}; accepted {accepted:>5} (p50 {:>6.1} ms, p99 {:>6.1}), OVERLOADED \
         {overloaded:>6} (p99 {:>6.1}), others {others:?}",
        ms(&counts.accepted_us, 0.5),
        ms(&counts.accepted_us, 0.99),
        ms(&counts.rejected_us, 0.99),
    )
}

/// Returns the time until the light load's p99 is at most `p99_ms`, or `None` if that takes longer than
/// [`RECOVERY_LIMIT`].
async fn await_recovery(servers: &Servers, args: &Args, p99_ms: f64) -> Result<Option<Duration>, String> {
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
                latencies.lock().expect("not poisoned").saturating_record(micros(elapsed));
            }
        });
    }
    while started.elapsed() < RECOVERY_LIMIT {
        tokio::time::sleep(WINDOW).await;
        let window = std::mem::replace(&mut *latencies.lock().expect("not poisoned"), histogram());
        if !window.is_empty() && ms(&window, 0.99) <= p99_ms {
            return Ok(Some(started.elapsed()));
        }
    }
    Ok(None)
}

/// Prints the peak memory. The first sample precedes the overload, and the last one follows the recovery.
fn print_memory(samples: &[Sample]) {
    let [before, during @ .., after] = samples else { return };
    let largest = |get: &dyn Fn(&Sample) -> u64| during.iter().map(get).max().unwrap_or(0) / 1024;
    println!(
        "largest node {} MiB (before {}, after {}), {}",
        largest(&Sample::largest_node_kib),
        before.largest_node_kib() / 1024,
        after.largest_node_kib() / 1024,
        DAEMONS.map(|name| format!("{name} {}", largest(&|sample| sample.largest_kib(name)))).join(", ")
    );
}

/// Returns an error if a process died, the leader changed, or a request failed with anything other than OVERLOADED with
/// `retry-after`.
fn check(samples: &[Sample], all: &Counts) -> Result<(), String> {
    let mut faults = Vec::new();
    if let Some(last) = samples.last().filter(|last| !last.replaced.is_empty()) {
        faults.push(format!("processes died: {:?}", last.replaced));
    }
    let leaders: BTreeSet<_> = samples.iter().filter_map(|sample| sample.leader.as_ref()).collect();
    if leaders.len() > 1 {
        faults.push(format!("leadership moved: {leaders:?}"));
    }
    if !all.others.is_empty() {
        faults.push(format!("neither accepted nor OVERLOADED: {:?}", all.others));
    }
    if all.without_retry_after > 0 {
        faults.push(format!("{} times OVERLOADED without retry-after", all.without_retry_after));
    }
    if faults.is_empty() { Ok(()) } else { Err(faults.join("; ")) }
}
