//! The clients: a writer for each kind of object, a reader, a watch on each node, lists and Compacts.

use super::Args;
use super::expected::{Progress, Writes};
use crate::scale::objects::{CONFIG_MAPS, EVENTS, NODE_LEASES, PODS, Sizes};
use crate::scale::requests::Endpoints;
use bytes::Bytes;
use futures::future::try_join_all;
use mareedb_api::etcd::{KeyValue, RangeRequest};
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{Instant, interval, sleep};

const STEPS_PER_SECOND: u64 = 10;
const STEP: Duration = Duration::from_millis(1_000 / STEPS_PER_SECOND);
const RENEWALS_PER_STEP: u64 = 20;
/// The number of pods, and of events, that a step writes.
const CHANGES_PER_STEP: u64 = 2;
const LOAD_PUTS: u64 = 125;
/// How far a request or an expiry may be behind its schedule.
const DELAY_MAX: Duration = Duration::from_secs(60);

/// The time from the moment at which each request was due until its response.
#[derive(Default)]
pub(super) struct Latencies {
    pub writes_ms: Vec<f64>,
    pub reads_ms: Vec<f64>,
}

/// The only client that writes one kind of object.
struct Writer {
    writes: Writes,
    per_step: u64,
    acknowledged: Cell<u64>,
}

pub(super) struct Load<'a> {
    addrs: &'a [SocketAddr],
    endpoints: Endpoints,
    pods: Writer,
    config_maps: Writer,
    node_leases: Writer,
    events: Writer,
    steps: u64,
    compact_interval: Duration,
    pub latencies: RefCell<Latencies>,
}

/// Returns the milliseconds since a request was due.
fn latency_ms(due: Instant) -> Result<f64, String> {
    match due.elapsed() {
        delay if delay > DELAY_MAX => Err(format!("the requests are {delay:.0?} behind their schedule")),
        delay => Ok(delay.as_secs_f64() * 1e3),
    }
}

impl<'a> Load<'a> {
    /// Creates all objects except the events.
    pub(super) async fn prepare(args: &Args, addrs: &'a [SocketAddr]) -> Result<Load<'a>, String> {
        let sizes = Sizes::of(args.pods);
        let writer =
            |kind, count, per_step| Writer { writes: Writes { kind, count }, per_step, acknowledged: Cell::new(0) };
        let load = Load {
            addrs,
            endpoints: Endpoints::new(addrs),
            pods: writer(PODS, sizes.pods, CHANGES_PER_STEP),
            config_maps: writer(CONFIG_MAPS, sizes.config_maps, 0),
            node_leases: writer(NODE_LEASES, sizes.node_leases, RENEWALS_PER_STEP),
            events: writer(EVENTS, u64::MAX, CHANGES_PER_STEP),
            steps: args.seconds * STEPS_PER_SECOND,
            compact_interval: Duration::from_secs(args.compact_seconds),
            latencies: RefCell::default(),
        };
        for writer in load.permanent() {
            while let missing @ 1.. = writer.writes.count - writer.acknowledged.get() {
                load.write(writer, missing.min(LOAD_PUTS), 0).await?;
            }
        }
        Ok(load)
    }

    /// Returns the writers of the objects that do not expire.
    fn permanent(&self) -> [&Writer; 3] {
        [&self.pods, &self.config_maps, &self.node_leases]
    }

    /// The interval between lists, between reconnections of watches, and between new leases for events.
    fn period(&self) -> Duration {
        self.compact_interval / 5
    }

    /// Kubernetes keeps events for an hour, so their number would not level off early enough.
    fn event_ttl(&self) -> Duration {
        self.compact_interval * 2
    }

    /// Runs all clients, until each watch has received the last write.
    pub(super) async fn run(&self) -> Result<(), String> {
        let (first, writers) = (self.endpoints.revision().await?, [&self.pods, &self.node_leases, &self.events]);
        let total: u64 = writers.iter().map(|it| it.acknowledged.get() + self.steps * it.per_step).sum();
        let watch = |node| {
            let progress = Progress::new(first, writers.iter().map(|it| (it.writes, it.acknowledged.get())));
            async move {
                let result = self.watch(node, progress, total).await;
                result.map_err(|reason| format!("the watch on node {}: {reason}", node + 1))
            }
        };
        let watches = try_join_all((0..self.addrs.len()).map(watch));
        let writes = try_join_all(writers.map(|writer| self.write_steadily(writer)));
        tokio::select! {
            result = futures::future::try_join(watches, writes) => result.map(drop),
            Err(reason) = self.read_steadily() => Err(format!("a read: {reason}")),
            Err(reason) = self.list_periodically() => Err(format!("a list: {reason}")),
            Err(reason) = self.endpoints.compact_periodically(first, self.compact_interval) => {
                Err(format!("a Compact: {reason}"))
            }
        }
    }

    async fn write(&self, writer: &Writer, puts: u64, lease: i64) -> Result<(), String> {
        let (Writes { kind, count }, first) = (writer.writes, writer.acknowledged.get());
        let result = self.endpoints.write(kind, first..first + puts, count, lease).await;
        result.map_err(|reason| format!("a write to {}: {reason}", kind.prefix()))?;
        writer.acknowledged.set(first + puts);
        Ok(())
    }

    async fn write_steadily(&self, writer: &Writer) -> Result<(), String> {
        let (mut ticks, mut lease, mut next_grant) = (interval(STEP), 0, Instant::now());
        for _ in 0..self.steps {
            let due = ticks.tick().await;
            if writer.writes.expire() && Instant::now() >= next_grant {
                next_grant = Instant::now() + self.period();
                lease = self.endpoints.grant(self.event_ttl()).await?;
            }
            self.write(writer, writer.per_step, lease).await?;
            self.latencies.borrow_mut().writes_ms.push(latency_ms(due)?);
        }
        Ok(())
    }

    /// Reads the pod that was written last and an old one, in turn.
    async fn read_steadily(&self) -> Result<Infallible, String> {
        let (mut ticks, pods, mut is_old) = (interval(STEP), self.pods.writes, false);
        loop {
            let (due, acknowledged) = (ticks.tick().await, self.pods.acknowledged.get());
            let number = (acknowledged - if is_old { pods.count / 2 } else { 1 }) % pods.count;
            let request = RangeRequest { key: pods.kind.pair(number, pods.count).0.into(), ..Default::default() };
            pods.check_read(number, acknowledged, self.endpoints.range(request).await?.kvs.first())?;
            self.latencies.borrow_mut().reads_ms.push(latency_ms(due)?);
            is_old = !is_old;
        }
    }

    async fn list_periodically(&self) -> Result<Infallible, String> {
        loop {
            sleep(self.period()).await;
            check_list(&self.endpoints, &self.pods).await?;
        }
    }

    /// Follows the changes on one node until there have been `total` writes. The first node keeps one watch for the
    /// whole run. On the others, the client periodically resumes on a new connection.
    async fn watch(&self, node: usize, mut progress: Progress, total: u64) -> Result<(), String> {
        let expiring_max = (self.event_ttl() + 2 * DELAY_MAX).as_secs() * STEPS_PER_SECOND * CHANGES_PER_STEP;
        while progress.writes() < total {
            let (connection, connected) = (Endpoints::new(&[self.addrs[node]]), Instant::now());
            let mut watch = connection.watch(progress.revision).await?;
            loop {
                let events = watch.next_events().await?;
                events.iter().try_for_each(|event| progress.accept(event))?;
                if progress.expiring.len() as u64 > expiring_max {
                    return Err(format!("{} events have not expired", progress.expiring.len()));
                }
                if progress.writes() >= total || (node > 0 && !events.is_empty() && connected.elapsed() > self.period())
                {
                    break;
                }
            }
        }
        // A lost deletion shows only as a key that no longer exists.
        let (events, count) = (self.events.writes, progress.expiring.len() as u64);
        let check = |it: &KeyValue| events.check(take(&mut progress.expiring, it)?, Some(it));
        Endpoints::new(&[self.addrs[node]]).list_at(progress.revision, events.kind, count, check).await
    }

    /// Checks all objects that do not expire, on each node.
    pub(super) async fn check_all_nodes(&self) -> Result<(), String> {
        for (node, addr) in self.addrs.iter().enumerate() {
            for writer in self.permanent() {
                let result = check_list(&Endpoints::new(&[*addr]), writer).await;
                result.map_err(|reason| format!("the final list on node {}: {reason}", node + 1))?;
            }
        }
        Ok(())
    }
}

/// Lists the objects of a writer, and checks each one.
async fn check_list(endpoints: &Endpoints, writer: &Writer) -> Result<(), String> {
    let (writes, mut numbers) = (writer.writes, HashMap::new());
    for number in 0..writes.count {
        numbers.insert(Bytes::from(writes.kind.pair(number, writes.count).0), number);
        // The other clients run on the same thread.
        if number.is_multiple_of(1_000) {
            tokio::task::yield_now().await;
        }
    }
    let acknowledged = writer.acknowledged.get();
    let check = |it: &KeyValue| writes.check_read(take(&mut numbers, it)?, acknowledged, Some(it));
    endpoints.list_at(0, writes.kind, writes.count, check).await
}

/// Removes a listed object from those that are still expected, and returns its number.
fn take(expected: &mut HashMap<Bytes, u64>, object: &KeyValue) -> Result<u64, String> {
    expected.remove(&object.key).ok_or_else(|| format!("{} is unexpected or listed twice", object.key.escape_ascii()))
}
