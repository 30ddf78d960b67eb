//! The rows that measure the cost of requests.

use super::objects::{CONFIG_MAPS, EVENTS, Kind, NODE_LEASES, PODS};
use super::report::Unit;
use super::requests::{COMPACT_INTERVAL, Endpoints, first_page};
use super::{PROGRESS_INTERVAL, Run};
use crate::system::bulk::{BulkLoad, Plan};
use crate::system::{Api, GrpcClient, Servers};
use crate::usage::{self, disk_bytes};
use mareedb_api::etcd::RangeRequest;
use std::time::{Duration, Instant};
use tokio::time::{interval, sleep, timeout};

const LOAD_PUTS: u64 = 125;
const EVENTS_PER_LEASE: u64 = 1_000;
const STEPS_PER_SECOND: u64 = 10;
const STEP: Duration = Duration::from_millis(1_000 / STEPS_PER_SECOND);
/// Each of 5,000 nodes renews its lease every ten seconds.
pub(super) const RENEWALS_PER_STEP: u64 = 50;
/// The number of pods, and of events, that a step of the mixed row writes.
const CHANGES_PER_STEP: u64 = 5;
/// kube-apiserver's default for `--event-ttl`.
const EVENT_TTL: Duration = Duration::from_secs(3_600);
/// A node that uses less than this share of a core is considered idle.
const IDLE_CORES: f64 = 0.06;
/// Maximum time to wait for background work after the load.
const SETTLE_LIMIT: Duration = Duration::from_secs(20);
/// The space is considered returned once the nodes have been idle for this long, with files of a steady size.
const RECLAIM_QUIET: Duration = Duration::from_secs(12);
const RECLAIM_LIMIT: Duration = Duration::from_secs(120);

/// Measures the time and the servers' CPU time since its creation.
pub(super) struct Meter {
    started: Instant,
    before: Vec<(u32, Duration)>,
}

impl Meter {
    pub(super) fn start(servers: &Servers) -> Meter {
        let before = servers.pids().into_iter().filter_map(|pid| Some((pid, usage::total_cpu(pid)?))).collect();
        Meter { started: Instant::now(), before }
    }

    fn cpu_seconds(&self) -> f64 {
        let used = self.before.iter().filter_map(|(pid, before)| usage::total_cpu(*pid)?.checked_sub(*before));
        used.sum::<Duration>().as_secs_f64()
    }
}

impl Run<'_> {
    pub(super) fn record_cost(&mut self, name: &'static str, meter: &Meter) {
        self.record(name, Unit::CpuSeconds, meter.cpu_seconds());
        // In a comparison, the elapsed time would mostly reflect the client, which shares the machine.
        if self.args.large.is_some() {
            self.record(name, Unit::Seconds, meter.started.elapsed().as_secs_f64());
        }
    }

    /// Observes the nodes for a second.
    async fn is_idle(&self) -> bool {
        let meter = Meter::start(&self.servers);
        sleep(Duration::from_secs(1)).await;
        meter.cpu_seconds() < IDLE_CORES * self.servers.count() as f64
    }

    /// Sends `writes` to `count` objects, for at most `seconds`. Returns the number of writes that were sent.
    async fn fill(&self, kind: Kind, writes: u64, count: u64, seconds: Option<u64>) -> Result<u64, String> {
        let pair = move |write| kind.pair(write, count);
        let plan = Plan { numbers: 0..writes, pair, txn_puts: LOAD_PUTS, clients: 3, grpc: GrpcClient::Tonic };
        let mut load = BulkLoad::start(&self.servers, plan).await?;
        let progress = |load: &BulkLoad| eprintln!("  {}: {} of {writes}", kind.prefix(), load.reached());
        let limit = seconds.map_or(Duration::MAX, Duration::from_secs);
        timeout(limit, load.finish(PROGRESS_INTERVAL, progress)).await.unwrap_or(Ok(()))?;
        let sent = load.stop();
        load.finish(PROGRESS_INTERVAL, |_| ()).await.map(|()| sent)
    }

    pub(super) async fn load(&mut self) -> Result<(), String> {
        let (meter, sizes) = (Meter::start(&self.servers), self.sizes);
        self.sizes.pods = self.fill(PODS, sizes.pods, sizes.pods, self.args.load_seconds).await?;
        self.report.current().pods = self.sizes.pods;
        self.fill(CONFIG_MAPS, sizes.config_maps, sizes.config_maps, None).await?;
        let mut lease = 0;
        for first in (0..sizes.events.div_ceil(LOAD_PUTS)).map(|step| step * LOAD_PUTS) {
            if first % EVENTS_PER_LEASE == 0 {
                lease = self.endpoints.grant(EVENT_TTL).await?;
            }
            self.endpoints.write(EVENTS, first..sizes.events.min(first + LOAD_PUTS), sizes.events, lease).await?;
        }
        self.before_leases = self.endpoints.revision().await?;
        self.fill(NODE_LEASES, sizes.lease_versions, sizes.node_leases, None).await?;
        self.live_bytes = self.sizes.bytes();
        self.record("keys and values", Unit::Megabytes, self.live_bytes as f64 / 1e6);
        let settle = async { while !(self.is_idle().await && self.is_idle().await && self.is_idle().await) {} };
        if timeout(SETTLE_LIMIT, settle).await.is_err() {
            eprintln!("  the nodes are still busy, so the next figures include background work");
        }
        self.record_cost("load", &meter);
        Ok(())
    }

    /// A node may cache counts, so the first request on each node is reported separately, and a pod is written before
    /// each round.
    pub(super) async fn count(&mut self) -> Result<(), String> {
        let count = RangeRequest { count_only: true, limit: 0, ..first_page(PODS) };
        for (name, request, rounds) in [
            ("count_only, the first on a node", count.clone(), 1),
            ("count_only", count, 3),
            ("first page of the pods", first_page(PODS), 3),
        ] {
            let mut cpu_seconds = 0.0;
            for round in 0..rounds {
                self.endpoints.write(PODS, round..round + 1, self.sizes.pods, 0).await?;
                let meter = Meter::start(&self.servers);
                for _ in 0..self.servers.count() {
                    let counted = self.endpoints.range(request.clone()).await?.count;
                    if counted.cast_unsigned() != self.sizes.pods {
                        return Err(format!("{name}: the count is {counted}"));
                    }
                }
                cpu_seconds += meter.cpu_seconds() / self.servers.count() as f64;
            }
            self.record(name, Unit::CpuMs, cpu_seconds * 1e3 / rounds as f64);
        }
        Ok(())
    }

    pub(super) async fn list(&mut self) -> Result<(), String> {
        let lists = [("all pages of the pods through three nodes", 3), ("all pages of the pods through one node", 1)];
        for (name, nodes) in lists {
            let Some(addrs) = self.servers.addrs.get(..nodes) else { continue };
            let meter = Meter::start(&self.servers);
            Endpoints::new(addrs).list(PODS, self.sizes.pods).await?;
            self.record_cost(name, &meter);
        }
        Ok(())
    }

    /// Replays once on each node, so that no replay finds the blocks of another in a cache. A single short replay would
    /// mostly measure whether etcd happens to collect its garbage meanwhile.
    pub(super) async fn replay(&mut self) -> Result<(), String> {
        let meter = Meter::start(&self.servers);
        for _ in 0..self.servers.count() {
            self.endpoints.watch(self.before_leases).await?.receive(self.sizes.lease_versions).await?;
        }
        self.record_cost("watch replay", &meter);
        Ok(())
    }

    /// Writes `per_step` of `count` objects in each step, and returns the longest latency.
    async fn write_steadily(
        &self,
        (kind, count): (Kind, u64),
        per_step: u64,
        steps: u64,
        lease: i64,
    ) -> Result<Duration, String> {
        let (mut ticks, mut longest) = (interval(STEP), Duration::ZERO);
        for first in (0..steps).map(|step| step * per_step) {
            ticks.tick().await;
            let sent = Instant::now();
            self.endpoints.write(kind, first..first + per_step, count, lease).await?;
            longest = longest.max(sent.elapsed());
        }
        Ok(longest)
    }

    pub(super) async fn renewals(&mut self) -> Result<(), String> {
        let (pids, steps) = (self.servers.pids(), self.args.seconds * STEPS_PER_SECOND);
        let written = || pids.iter().copied().filter_map(usage::disk_written).sum::<u64>() as f64;
        let (meter, before) = (Meter::start(&self.servers), written());
        self.write_steadily((NODE_LEASES, self.sizes.node_leases), RENEWALS_PER_STEP, steps, 0).await?;
        let per_node = (written() - before) / self.servers.count() as f64;
        self.record("lease renewals: written to disk per node", Unit::Megabytes, per_node / 1e6);
        self.record_cost("lease renewals", &meter);
        Ok(())
    }

    pub(super) async fn mixed(&mut self) -> Result<(), String> {
        let (sizes, endpoints, steps) = (self.sizes, &self.endpoints, self.args.seconds * STEPS_PER_SECOND / 4);
        let (meter, lease, first) =
            (Meter::start(&self.servers), endpoints.grant(EVENT_TTL).await?, endpoints.revision().await?);
        let watches = (0..self.servers.count()).map(async |_| {
            endpoints.watch(first).await?.receive(steps * (RENEWALS_PER_STEP + 2 * CHANGES_PER_STEP)).await
        });
        let work = async {
            tokio::try_join!(
                self.write_steadily((NODE_LEASES, sizes.node_leases), RENEWALS_PER_STEP, steps, 0),
                self.write_steadily((PODS, sizes.pods), CHANGES_PER_STEP, steps, 0),
                self.write_steadily((EVENTS, sizes.events), CHANGES_PER_STEP, steps, lease),
                endpoints.list(PODS, sizes.pods),
                futures::future::try_join_all(watches),
            )
        };
        let longest: Result<Duration, String> = tokio::select! {
            results = Box::pin(work) => results.map(|(renewal, ..)| renewal),
            Err(reason) = endpoints.compact_periodically(first, COMPACT_INTERVAL) => Err(reason),
        };
        self.record("mixed load: longest lease renewal", Unit::Ms, longest?.as_secs_f64() * 1e3);
        self.record_cost("mixed load", &meter);
        Ok(())
    }

    /// Returns the size of the largest node's state, without its log and its reserve of free space.
    fn state_bytes(&self) -> u64 {
        let states = (0..self.servers.count()).map(|node| self.servers.data_and_log(node).0);
        states.map(|state| disk_bytes(&state).saturating_sub(disk_bytes(&state.join("ballast")))).max().unwrap_or(0)
    }

    pub(super) async fn compact(&mut self) -> Result<(), String> {
        for namespace in 0..self.sizes.deleted_namespaces {
            for kind in [PODS, CONFIG_MAPS] {
                self.live_bytes -= self.endpoints.delete(kind.namespace(namespace)).await? * kind.object_bytes();
            }
        }
        self.endpoints.write(NODE_LEASES, 0..1, 1, 0).await?;
        let (mut size, live) = (self.state_bytes(), self.live_bytes as f64);
        self.record("disk before the Compact, to live data", Unit::Times, size as f64 / live);
        self.endpoints.compact(self.endpoints.revision().await?).await?;
        let started = Instant::now();
        let mut active = started;
        // etcd's file shrinks only when it is defragmented.
        while self.servers.api != Api::Etcd && active.elapsed() < RECLAIM_QUIET && started.elapsed() < RECLAIM_LIMIT {
            self.endpoints.write(NODE_LEASES, 0..1, 1, 0).await?;
            if !self.is_idle().await || self.state_bytes().abs_diff(size) > size / 100 {
                (size, active) = (self.state_bytes(), Instant::now());
            }
        }
        self.record("disk after one Compact, to live data", Unit::Times, self.state_bytes() as f64 / live);
        Ok(())
    }
}
