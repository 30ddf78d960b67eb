//! Measures transfers between random accounts, of which none, some or all cross a partition boundary.
//!
//! A transfer is one transaction that compares both balances and writes both. The clients share the last known
//! balances, so they need no read. The variants run in short alternating windows, so a slowdown of the machine affects
//! them equally.

use super::split_and_balance;
use crate::compare::CONFIG;
use crate::output::to_text;
use crate::system::bulk::{self, BulkLoad};
use crate::system::{Api, Client, GrpcClient, Plan, Random, Servers, Stats, key, median};
use bytes::Bytes;
use hdrhistogram::Histogram;
use mareedb_api::v1::{self, op::Op, op_result};
use mareedb_client::{Connection, compare, prefix};
use mareedb_testbed::directory::RunDirectory;
use mareedb_testbed::load::{histogram, micros};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

const FIRST_BALANCE: i64 = 1_000_000;
/// Time for partitions to wake, and for the previous window's transactions to finish.
const WARM_UP: Duration = Duration::from_millis(200);
const LIST_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Another server executable, for example an earlier build. It runs only the transfers within one partition.
    #[arg(long, value_name = "PATH")]
    against: Option<PathBuf>,
    /// Percentages of transfers that cross a boundary. Each is compared with a run in which none does.
    #[arg(long, value_delimiter = ',', default_values_t = [5, 100], value_parser = clap::value_parser!(u64).range(0..=100))]
    crossing: Vec<u64>,
    /// Number of partitions, with their leaders spread over three nodes.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(2..=1024))]
    partitions: u64,
    /// Number of accounts in each partition. Fewer accounts cause more conflicts.
    #[arg(long, default_value_t = 2_500, value_parser = clap::value_parser!(u64).range(2..=10_000))]
    accounts: u64,
    /// Number of clients, spread over the nodes. Each client has one request in flight.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
    /// Number of times to measure each variant.
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Length of each measurement window in milliseconds.
    #[arg(long, default_value_t = 700, value_parser = clap::value_parser!(u64).range(1..))]
    window_ms: u64,
}

/// The accounts of one cluster.
struct Accounts {
    partitions: u64,
    per_partition: u64,
    /// The last known balances. A transfer that is based on an outdated one fails its comparison.
    balances: Vec<AtomicI64>,
}

impl Accounts {
    fn new(partitions: u64, per_partition: u64) -> Accounts {
        let balances = (0..partitions * per_partition).map(|_| AtomicI64::new(FIRST_BALANCE)).collect();
        Accounts { partitions, per_partition, balances }
    }

    fn balance(&self, account: u64) -> &AtomicI64 {
        &self.balances[usize::try_from(account).expect("the account exists")]
    }

    /// Picks two different accounts, which are in different partitions with the given probability.
    fn pick(&self, random: &mut Random, crossing_percent: u64) -> [u64; 2] {
        let (partition, index) = (random.below(self.partitions), random.below(self.per_partition));
        let is_crossing = random.below(100) < crossing_percent;
        let mut other_than = |taken: u64, count: u64| (taken + 1 + random.below(count - 1)) % count;
        let other_partition = if is_crossing { other_than(partition, self.partitions) } else { partition };
        let other_index = other_than(index, self.per_partition);
        [partition * self.per_partition + index, other_partition * self.per_partition + other_index]
    }

    /// Moves one unit between two accounts. Returns `false` if another transfer has changed one of them first.
    async fn transfer(&self, client: &mut Client, accounts: [u64; 2]) -> Result<bool, String> {
        let before = accounts.map(|account| self.balance(account).load(Ordering::Relaxed));
        let mut after = [before[0] - 1, before[1] + 1];
        let mut request = v1::TxnRequest::default();
        for ((account, old), new) in accounts.into_iter().zip(before).zip(after) {
            let key = Bytes::from(key(account));
            let put = v1::op::Put { key: key.clone(), value: new.to_string().into(), ..Default::default() };
            request.compare.push(compare::value(&key, old.to_string()));
            request.success.push(v1::Op { op: Some(Op::Put(put)) });
            request.failure.push(v1::Op { op: Some(Op::Get(v1::op::Get { key, ..Default::default() })) });
        }
        let response = client.transact(request).await?;
        for (balance, result) in after.iter_mut().zip(response.results) {
            if let Some(op_result::Result::Get(get)) = result.result {
                *balance = parse_balance(&get.item.ok_or("an account is missing")?)?;
            }
        }
        for (account, balance) in accounts.into_iter().zip(after) {
            self.balance(account).store(balance, Ordering::Relaxed);
        }
        Ok(response.succeeded)
    }
}

fn parse_balance(item: &v1::Item) -> Result<i64, String> {
    String::from_utf8_lossy(&item.value).parse().map_err(|_| format!("{} has no balance", item.key.escape_ascii()))
}

/// A client, and the state of its random choices.
struct Teller {
    client: Client,
    random: Random,
}

impl Teller {
    /// Transfers until the window ends. Returns the latencies of the successful transfers within it, in microseconds.
    async fn run(
        &mut self,
        accounts: &Accounts,
        crossing_percent: u64,
        window: Range<Instant>,
    ) -> Result<Histogram<u64>, String> {
        let mut latencies = histogram();
        while Instant::now() < window.end {
            let (started, pair) = (Instant::now(), accounts.pick(&mut self.random, crossing_percent));
            if accounts.transfer(&mut self.client, pair).await? && window.contains(&Instant::now()) {
                latencies.saturating_record(micros(started.elapsed()).max(1));
            }
        }
        Ok(latencies)
    }
}

/// A split cluster with its accounts and clients.
struct Bank {
    servers: Servers,
    accounts: Arc<Accounts>,
    tellers: Vec<Teller>,
}

impl Bank {
    async fn open(args: &Args, name: &str, server: Option<&Path>, dir: &RunDirectory) -> Result<Bank, String> {
        let plan = Plan { name: Some(name), server, ..Plan::new(Api::MareeGrpc, CONFIG) };
        let servers = Servers::start(&plan, dir).await?;
        let fill = bulk::Plan {
            numbers: 0..args.partitions * args.accounts,
            pair: |number| (key(number), Bytes::from(FIRST_BALANCE.to_string())),
            txn_puts: 100,
            clients: 8,
            grpc: GrpcClient::Minimal,
        };
        BulkLoad::start(&servers, fill).await?.finish(Duration::from_secs(10), |_| {}).await?;
        let boundaries = (1..args.partitions).map(|number| key(number * args.accounts));
        split_and_balance(&servers.cluster().expect("the cluster runs Maree-DB").nodes, boundaries).await?;
        let mut tellers = Vec::new();
        for (number, addr) in (0..args.clients).zip(servers.addrs.iter().cycle()) {
            let client = Client::connect_with(GrpcClient::Minimal, Api::MareeGrpc, *addr).await?;
            tellers.push(Teller { client, random: Random::of_client(number.into()) });
        }
        Ok(Bank { servers, accounts: Arc::new(Accounts::new(args.partitions, args.accounts)), tellers })
    }

    async fn measure(&mut self, crossing_percent: u64, time: Duration) -> Result<Stats, String> {
        let start = Instant::now() + WARM_UP;
        let mut tasks = JoinSet::new();
        for mut teller in self.tellers.drain(..) {
            let accounts = self.accounts.clone();
            tasks.spawn(async move {
                let latencies = teller.run(&accounts, crossing_percent, start..start + time).await;
                (teller, latencies)
            });
        }
        let processes = self.servers.all_processes();
        sleep_until(start).await;
        let before = self.servers.resource_usage();
        sleep_until(start + time).await;
        let after = self.servers.resource_usage();
        self.servers.check_unchanged(&processes)?;
        let mut all = histogram();
        for (teller, latencies) in tasks.join_all().await {
            self.tellers.push(teller);
            all.add(latencies.map_err(|reason| format!("a transfer failed: {reason}"))?).map_err(to_text)?;
        }
        Ok(Stats::new(&all, time, (before, after), 0))
    }

    /// Checks that the transfers have kept the total, and stops the cluster.
    async fn close(self) -> Result<(), String> {
        let endpoints = self.servers.addrs.iter().map(ToString::to_string).collect();
        let client = mareedb_client::Client::from(Connection::new(endpoints, LIST_TIMEOUT));
        let items = client.list(prefix("key-")).await.map_err(to_text)?.items;
        let total = items.iter().map(parse_balance).sum::<Result<i64, String>>()?;
        let expected: i64 = self.accounts.balances.iter().map(|_| FIRST_BALANCE).sum();
        if total != expected {
            return Err(format!("the balances add up to {total} instead of {expected}"));
        }
        self.servers.stop().await
    }
}

/// One row of the report.
struct Variant {
    name: String,
    /// The index of the cluster that runs it.
    bank: usize,
    crossing_percent: u64,
    /// The result of each round.
    windows: Vec<Stats>,
}

impl Variant {
    fn new(name: String, bank: usize, crossing_percent: u64) -> Variant {
        Variant { name, bank, crossing_percent, windows: Vec::new() }
    }

    /// Prints the medians, and the quartiles of the throughput relative to that of `base` in the same round.
    fn print(&self, base: Option<&Variant>) {
        let of = |get: fn(&Stats) -> f64| median(self.windows.iter().map(get));
        let relative = base.map(|base| {
            let pairs = self.windows.iter().zip(&base.windows);
            let mut percents: Vec<f64> = pairs.map(|(own, base)| own.ops_per_s / base.ops_per_s * 100.0).collect();
            percents.sort_by(f64::total_cmp);
            let [low, middle, high] = [1, 2, 3].map(|quarters| percents[(percents.len() - 1) * quarters / 4]);
            format!("{middle:.0} % ({low:.0} to {high:.0}) of \"{}\"", base.name)
        });
        println!(
            "{:<24} {:>11.0} {:>7.2} {:>7.2} {:>7.0}  {}",
            self.name,
            of(|it| it.ops_per_s),
            of(|it| it.p50_ms),
            of(|it| it.p99_ms),
            of(|it| it.cpu_us_per_op),
            relative.unwrap_or_default()
        );
    }
}

pub(super) async fn run(args: &Args, dir: &RunDirectory) -> Result<(), String> {
    let mut banks = vec![Bank::open(args, "this", None, dir).await?];
    let mut variants = vec![Variant::new("none cross".into(), 0, 0)];
    variants.extend(args.crossing.iter().map(|percent| Variant::new(format!("{percent} % cross"), 0, *percent)));
    if let Some(server) = &args.against {
        banks.push(Bank::open(args, "other", Some(server), dir).await?);
        variants.push(Variant::new("none cross, other build".into(), 1, 0));
    }
    let count = variants.len();
    for round in 0..=usize::from(args.rounds) {
        for step in 0..count {
            // The order alternates, so that no variant always follows the same one.
            let variant = &mut variants[if round % 2 == 0 { step } else { count - 1 - step }];
            let time = Duration::from_millis(args.window_ms);
            let stats = banks[variant.bank].measure(variant.crossing_percent, time).await?;
            // The first requests on a connection are not representative.
            if round > 0 {
                variant.windows.push(stats);
            }
        }
    }
    println!(
        "{:<24} {:>11} {:>7} {:>7} {:>7}  throughput (quartiles)",
        "", "transfers/s", "p50 ms", "p99 ms", "CPU us"
    );
    let (own, other) = variants.split_at(1 + args.crossing.len());
    other.iter().for_each(|variant| variant.print(None));
    own[0].print(other.first());
    own[1..].iter().for_each(|variant| variant.print(own.first()));
    for bank in banks {
        bank.close().await?;
    }
    println!("The total of all balances is unchanged.");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_requested_share_of_transfers_crosses_a_boundary() {
        let (accounts, mut random) = (Accounts::new(8, 3), Random::of_client(0));
        for (percent, expected) in [(0, 0..=0), (5, 400..=600), (100, 10_000..=10_000)] {
            let pairs: Vec<_> = (0..10_000).map(|_| accounts.pick(&mut random, percent)).collect();
            assert!(pairs.iter().all(|[from, to]| from != to && *from < 24 && *to < 24));
            let crossing = pairs.iter().filter(|[from, to]| from / 3 != to / 3).count();
            assert!(expected.contains(&crossing), "{crossing} at {percent} %");
        }
    }
}
