//! Measures the manual's job queue, whose workers all contend for one prefix, with and without a boundary in their way.
//!
//! A worker takes the oldest job and deletes it. The two variants move their jobs to prefixes on either side of a
//! boundary, and run in short alternating windows, so a slowdown of the machine affects them equally.

use super::split_and_balance;
use crate::compare::CONFIG;
use crate::output::to_text;
use crate::system::{Api, Client, GrpcClient, Plan, Servers, Stats, median};
use futures::future::{try_join, try_join_all};
use hdrhistogram::Histogram;
use mareedb_api::v1::{self, op::Op, op_result};
use mareedb_testbed::directory::RunDirectory;
use mareedb_testbed::load::{histogram, micros};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout_at};

const READY: &str = "ready/";
/// Each variant with the prefix to which it moves its jobs. The last one starts a partition.
const VARIANTS: [(&str, &str); 2] = [("within a partition", "reserved/"), ("across a boundary", "running/")];
/// The number of jobs that a producer adds in one transaction.
const BATCH: u32 = 4;
/// Time for partitions to wake.
const WARM_UP: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Number of producers, spread over three nodes.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..))]
    producers: u16,
    /// Number of workers, spread over three nodes.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..))]
    workers: u16,
    /// Number of waiting jobs at which the producers pause. Each take sorts all of them.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(i64::from(BATCH)..))]
    backlog: u16,
    /// Number of times to measure each variant.
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Length of each measurement window in milliseconds.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..))]
    window_ms: u64,
}

fn request(ops: impl IntoIterator<Item = Op>) -> v1::TxnRequest {
    v1::TxnRequest { success: ops.into_iter().map(|op| v1::Op { op: Some(op) }).collect(), ..Default::default() }
}

struct Queue {
    /// One permit for each job that may be added.
    vacancies: Semaphore,
    produced: AtomicU64,
}

impl Queue {
    async fn produce(&self, client: &mut Client, until: Instant) -> Result<(), String> {
        while Instant::now() < until
            && let Ok(permits) = timeout_at(until, self.vacancies.acquire_many(BATCH)).await
        {
            permits.map_err(to_text)?.forget();
            let put = |_| {
                let key = format!("{READY}{:012}", self.produced.fetch_add(1, Ordering::Relaxed)).into();
                Op::Put(v1::op::Put { key, value: "job".into(), ..Default::default() })
            };
            client.transact(request((0..BATCH).map(put))).await.map_err(|reason| format!("a put failed: {reason}"))?;
        }
        Ok(())
    }

    /// Works until the window ends. Returns the time that each job within it has taken, in microseconds.
    async fn work(
        &self,
        client: &mut Client,
        to: &'static str,
        window: Range<Instant>,
    ) -> Result<Histogram<u64>, String> {
        let (prefix, order, to) = (READY.into(), v1::Order::Oldest.into(), Some(to.into()));
        let take = Op::Take(v1::op::Take { prefix, order, to, ttl_ms: 60_000, put_back: true, ..Default::default() });
        let mut latencies = histogram();
        while Instant::now() < window.end {
            let started = Instant::now();
            let taken = client.transact(request([take.clone()])).await;
            let result =
                taken.map_err(|reason| format!("a take failed: {reason}"))?.results.pop().and_then(|it| it.result);
            let Some(op_result::Result::Take(op_result::Take { moved_to: Some(key), .. })) = result else { continue };
            self.vacancies.add_permits(1);
            client.transact(request([Op::Delete(v1::op::Delete { key })])).await?;
            if window.contains(&Instant::now()) {
                latencies.saturating_record(micros(started.elapsed()).max(1));
            }
        }
        Ok(latencies)
    }
}

pub(super) async fn run(args: &Args, dir: &RunDirectory) -> Result<(), String> {
    let servers = Servers::start(&Plan::new(Api::MareeGrpc, CONFIG), dir).await?;
    let nodes = &servers.cluster().expect("the cluster runs Maree-DB").nodes;
    split_and_balance(nodes, [VARIANTS[1].1.to_owned()].into_iter()).await?;
    let mut clients = Vec::new();
    for addr in servers.addrs.iter().cycle().take(usize::from(args.producers) + usize::from(args.workers)) {
        clients.push(Client::connect_with(GrpcClient::Minimal, Api::MareeGrpc, *addr).await?);
    }
    let (producers, workers) = clients.split_at_mut(args.producers.into());
    let queue = Queue { vacancies: Semaphore::new(args.backlog.into()), produced: AtomicU64::new(0) };
    let (time, mut windows) = (Duration::from_millis(args.window_ms), [Vec::new(), Vec::new()]);
    for round in 0..usize::from(args.rounds) {
        // The order alternates, so that no variant always follows the other.
        for variant in [round % 2, 1 - round % 2] {
            let (start, to) = (Instant::now() + WARM_UP, VARIANTS[variant].1);
            let producing = try_join_all(producers.iter_mut().map(|client| queue.produce(client, start + time)));
            let working = try_join_all(workers.iter_mut().map(|client| queue.work(client, to, start..start + time)));
            let usage = async {
                sleep_until(start).await;
                let before = servers.resource_usage();
                sleep_until(start + time).await;
                Ok((before, servers.resource_usage()))
            };
            let ((_, latencies), usage) = try_join(try_join(producing, working), usage).await?;
            let mut all = histogram();
            latencies.iter().try_for_each(|latencies| all.add(latencies)).map_err(to_text)?;
            windows[variant].push(Stats::new(&all, time, usage, 0));
        }
    }
    println!("{:<20} {:>8} {:>7} {:>7} {:>7}", "", "jobs/s", "p50 ms", "p99 ms", "CPU us");
    for ((name, _), windows) in VARIANTS.iter().zip(&windows) {
        let of = |get: fn(&Stats) -> f64| median(windows.iter().map(get));
        let (rate, cpu_us) = (of(|it| it.ops_per_s), of(|it| it.cpu_us_per_op));
        println!("{name:<20} {rate:>8.0} {:>7.2} {:>7.2} {cpu_us:>7.0}", of(|it| it.p50_ms), of(|it| it.p99_ms));
    }
    let shares = windows[1].iter().zip(&windows[0]).map(|(across, within)| across.ops_per_s / within.ops_per_s);
    println!("Across a boundary, the queue keeps {:.0} % of its rate. No request failed.", median(shares) * 100.0);
    servers.stop().await
}
