//! Collects and exchanges node statistics for the console: activity samples, daemon status and the slowest requests.
//!
//! A node stores its own samples in memory that outlives gatewayd. It also caches the last hour of every peer, so that
//! a failed node's history remains available. Nothing here is stored on disk. Client requests depend only on the disk
//! space and the limits on etcd transactions, which are passed on to the router.

mod poll;

mod counters;
mod etcd;
pub(crate) mod load;
mod recorder;

pub(crate) use counters::FAILURES;
pub(crate) use recorder::median_step_us;

use crate::daemons::StatusPages;
use crate::diagnostics::NodeReport;
use crate::router::Router;
use crate::status;
use crate::telemetry::metrics::DISK;
use counters::quantile_us;
use etcd::CompactionTimer;
use mareedb_api::v1;
use mareedb_ipc::world::wall_ms;
use mareedb_ipc::{Cell, EtcdUsage, SampleStore, Series};
use parking_lot::Mutex;
use poll::Poller;
use recorder::Recorder;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

/// Interval at which this node is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before the first samples are loaded. After a restart, the requests that have been waiting come first.
const START_DELAY: Duration = Duration::from_millis(50);
/// How long peers are polled every second after a console request.
const WATCHED_FOR: Duration = Duration::from_secs(5);
/// Maximum number of slow-request parts cached per node. A node retains 20 per minute, but also reports some that it
/// later replaces.
const SLOW_PARTS_MAX: usize = 10_000;
/// Retention period for the statistics of all nodes.
const HOUR_MS: u64 = 3_600_000;
/// How far a peer's clock may be ahead, for example because of a wrong time zone. Samples further in the future are
/// dropped.
const CLOCK_AHEAD_MAX_MS: u64 = 2 * HOUR_MS;
/// Restarts are counted over this time.
const RESTARTS_MS: u64 = 600_000;
/// Window over which current activity is reported. A single second would be mostly noise.
const RECENT_MS: u64 = 5_000;
/// Minimum lifetime of a cached series. Otherwise a series is cached for one sample interval, because older data would
/// make a node appear down.
const FRESH_MS_MIN: u64 = 3_000;

/// The statistics of this node and its peers.
pub struct NodeStats {
    router: Arc<Router>,
    status_pages: Arc<StatusPages>,
    recorder: Mutex<Recorder>,
    cache: Mutex<Cache>,
    /// Polls the peers. It has its own lock, which is held while waiting for their responses.
    poller: tokio::sync::Mutex<Poller>,
    watched_until: Mutex<Instant>,
    compaction_timer: Mutex<CompactionTimer>,
}

#[derive(Default)]
struct Cache {
    reports: BTreeMap<String, NodeReport>,
    /// When each member was last seen offline, or was first observed.
    last_offline_ms: BTreeMap<String, u64>,
    /// Ten-second samples by node and time, including those of this node and of unreachable nodes.
    hours: BTreeMap<String, BTreeMap<u64, v1::Sample>>,
    /// Parts of slow requests, by the node that reported them.
    slow: BTreeMap<String, BTreeMap<SlowKey, v1::SlowPart>>,
    /// Cached samples for windows other than the last hour.
    series: BTreeMap<Series, CachedSeries>,
}

/// The cached result of fetching a series from all nodes.
struct CachedSeries {
    at_ms: u64,
    window_ms: u64,
    samples: SamplesByNode,
}

/// The end time, duration and write number of a slow-request part. The key deduplicates parts that a node resends after
/// its clock was set back.
type SlowKey = (u64, u64, u64);

/// Samples keyed by node name.
pub(crate) type SamplesByNode = BTreeMap<String, Vec<v1::Sample>>;

impl NodeStats {
    /// Creates the statistics, resuming from the samples that the previous gatewayd process left in `store`.
    pub fn new(router: Arc<Router>, status_pages: Arc<StatusPages>, store: SampleStore) -> Arc<NodeStats> {
        router.disk_space.attach(status_pages.clone());
        let recorder = Recorder::new(store, &router, &status_pages, wall_ms());
        Arc::new(NodeStats {
            router,
            status_pages,
            recorder: Mutex::new(recorder),
            cache: Mutex::default(),
            poller: tokio::sync::Mutex::default(),
            watched_until: Mutex::new(Instant::now()),
            compaction_timer: Mutex::default(),
        })
    }

    /// Samples this node and polls its peers until the node stops.
    pub async fn run(self: Arc<NodeStats>, mut stopping: watch::Receiver<bool>) {
        let mut ticks = interval_at(Instant::now() + START_DELAY, SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                _ = stopping.wait_for(|stopping| *stopping) => return,
            }
            self.record_samples(wall_ms());
            let is_watched = *self.watched_until.lock() > Instant::now() || self.router.disk_space.is_any_low();
            tokio::select! {
                () = async { self.poller.lock().await.poll(&self.router, &self, is_watched).await } => {}
                _ = stopping.wait_for(|stopping| *stopping) => return,
            }
        }
    }

    /// Records the local samples that are due and caches them alongside those of the peers.
    fn record_samples(&self, now_ms: u64) {
        self.router.metrics.partition_writes.rotate(now_ms);
        if let Some(view) = self.router.view() {
            let last_offline_ms = &mut self.cache.lock().last_offline_ms;
            let members = view.members.iter().map(|member| {
                let before = last_offline_ms.get(&member.name).filter(|_| member.online);
                (member.name.clone(), before.map_or(now_ms, |before| now_ms.min(*before)))
            });
            *last_offline_ms = members.collect();
        }
        let me = self.name();
        let newest = self.cache.lock().newest_sample(&me, now_ms);
        let hour_ago = now_ms.saturating_sub(HOUR_MS);
        let samples = {
            let mut recorder = self.recorder.lock();
            recorder.record(&self.router, &self.status_pages, now_ms);
            recorder.samples(Series::TenSeconds, newest.max(hour_ago), now_ms)
        };
        if !me.is_empty() && !samples.is_empty() {
            self.cache.lock().add_samples(&me, samples);
        }
    }

    /// Returns when each member was last seen offline, or was first observed.
    pub(crate) fn last_offline_ms(&self) -> BTreeMap<String, u64> {
        self.cache.lock().last_offline_ms.clone()
    }

    /// Returns each node's daemon restart counts over the last ten minutes.
    pub(crate) fn restarts(&self, now_ms: u64) -> BTreeMap<String, [u32; 3]> {
        let since = now_ms.saturating_sub(RESTARTS_MS);
        let cache = self.cache.lock();
        let hours = cache.hours.iter();
        let restarts = hours.map(|(node, hour)| {
            let count = |daemon: usize| {
                let counts = hour.range(since..).filter_map(|(_, sample)| sample.restarts.get(daemon));
                counts.copied().fold((0, None), |(sum, before), now| {
                    // A count that has decreased was reset by a node restart.
                    let increase = before.map_or(0, |before| now.checked_sub(before).unwrap_or(now));
                    (sum + increase, Some(now))
                })
            };
            (node.clone(), [0, 1, 2].map(|daemon| count(daemon).0))
        });
        restarts.collect()
    }

    /// Notes that the console is in use, so that peers are polled every second for the next `WATCHED_FOR`.
    pub(crate) fn watch(&self) {
        *self.watched_until.lock() = Instant::now() + WATCHED_FOR;
    }

    /// Builds the response to a peer's statistics request.
    pub(crate) fn respond(&self, request: &v1::VitalsRequest) -> v1::VitalsResponse {
        let now_ms = wall_ms();
        let mut response = self.local_stats(now_ms);
        let requested = Series::ALL.into_iter().find(|series| series.step_ms() == u64::from(request.step_s) * 1_000);
        if let Some(series) = requested {
            let recorder = self.recorder.lock();
            response.samples = recorder.samples(series, request.since_unix_ms, now_ms);
        }
        let hour_ago = now_ms.saturating_sub(HOUR_MS);
        response.slow = self.router.metrics.slow.parts(request.slow_since_unix_ms.max(hour_ago));
        // Parts dated in the future were recorded, and reported, before the clock was set back.
        response.slow.retain(|part| part.at_unix_ms <= now_ms);
        if request.anonymous {
            response.anonymous = self.router.access.anonymous.recent(&response.node);
        }
        if request.others {
            let others = self.cache.lock();
            let others = others.hours.iter().filter(|(node, _)| **node != response.node);
            response.others = others
                .map(|(node, hour)| v1::NodeSamples { node: node.clone(), samples: hour.values().cloned().collect() })
                .collect();
        }
        response
    }

    /// Returns this node's statistics without the sample history.
    fn local_stats(&self, now_ms: u64) -> v1::VitalsResponse {
        let (minute, baseline_us, full_in_s, recent) = {
            let recorder = self.recorder.lock();
            let minute = recorder.last_minute(&self.router, &self.status_pages);
            let recent = recorder.samples(Series::Seconds, now_ms.saturating_sub(RECENT_MS), now_ms);
            let baseline_us = recorder.baseline_us().to_vec();
            (minute, baseline_us, recorder.full_in_s(), sum(&recent))
        };
        let etcd: Option<EtcdUsage> = self.status_pages.storage.read(Cell::EtcdUsage).flatten();
        let etcd = etcd.map(|usage| self.compaction_timer.lock().report(usage, Instant::now().into_std()));
        let view = self.router.view();
        let contacts = view.iter().flat_map(|view| {
            let others = view.members.iter();
            others.filter(|member| Some(member.id) != view.me.id)
        });
        let others = self.cache.lock();
        let contacts = contacts.map(|member| v1::Heard {
            node: member.name.clone(),
            last_contact_ms: member.last_contact_ms,
            round_trip_us: others
                .reports
                .get(&member.name)
                .filter(|_| member.online)
                .map(|report| report.round_trip_us),
        });
        v1::VitalsResponse {
            at_unix_ms: now_ms,
            node: view.as_ref().map_or_else(String::new, |view| view.me.name.clone()),
            // The supervisor fills its status page before it starts gatewayd.
            status: status::node(&self.router, &self.status_pages).ok(),
            step_us: minute.step_us(),
            disk_writes: minute.steps[DISK].count(),
            usual_us: baseline_us,
            write_us: quantile_us(&minute.write_times, 990),
            read_us: quantile_us(&minute.read_times, 990),
            heard: contacts.collect(),
            full_in_s,
            lately: Some(recent),
            partitions: self.router.metrics.partition_writes.rates(),
            put_reserve_bytes: Some(self.router.disk_space.local().put_reserve),
            delete_reserve_bytes: Some(self.router.disk_space.local().delete_reserve),
            etcd,
            etcd_txn_elements_max: Some(self.router.memory.sizes.txn_elements as u64),
            ..v1::VitalsResponse::default()
        }
    }

    /// Tells the router which limits on etcd transactions the current members have reported.
    fn pass_on_txn_limits(&self) {
        let Some(view) = self.router.view() else { return };
        let cache = self.cache.lock();
        let reports = view.members.iter().filter_map(|member| cache.reports.get(&member.name));
        self.router.set_peers_txn_elements(reports.filter_map(|report| report.stats.etcd_txn_elements_max));
    }

    /// Stores a peer's report.
    fn store_report(&self, node: &str, mut report: NodeReport) {
        let samples = std::mem::take(&mut report.stats.samples);
        let histories = std::mem::take(&mut report.stats.others);
        let view = self.router.view();
        let me = view.as_ref().map(|view| view.me.name.clone());
        let is_member = |name: &str| {
            let view = view.as_ref();
            view.is_some_and(|view| view.member_named(name).is_some())
        };
        self.router.disk_space.report(node, &report.stats, is_member);
        let histories = histories.into_iter().filter(|history| is_member(&history.node));
        let mut cache = self.cache.lock();
        cache.add_samples(node, samples);
        cache.add_slow_parts(node, std::mem::take(&mut report.stats.slow));
        for history in histories {
            if Some(&history.node) == me.as_ref() {
                self.recorder.lock().restore(&history.samples);
            }
            cache.add_samples(&history.node, history.samples);
        }
        cache.reports.insert(node.to_owned(), report);
    }

    /// Returns the times from which to request a peer's samples and slow requests: those of the newest cached entries.
    /// Samples go back at most an hour.
    fn poll_cursors(&self, node: &str) -> (u64, u64) {
        let cache = self.cache.lock();
        // Use the peer's own clock. Later entries were recorded before that clock was set back, and would hide newer
        // data.
        let report = cache.reports.get(node);
        let now_ms = report.map_or(u64::MAX, |report| report.stats.at_unix_ms);
        let slow = cache.slow.get(node);
        let slow = slow.and_then(|parts| parts.range(..=(now_ms, u64::MAX, u64::MAX)).next_back());
        let slow = slow.map_or(0, |((at, ..), _)| *at);
        let hour_ago = wall_ms().saturating_sub(HOUR_MS);
        (cache.newest_sample(node, now_ms).max(hour_ago), slow)
    }

    /// Returns the last hour's slow-request parts, by the node that recorded them.
    pub(crate) fn slow(&self, now_ms: u64) -> BTreeMap<String, Vec<v1::SlowPart>> {
        let cache = self.cache.lock();
        let nodes = cache.slow.iter();
        let mut parts: BTreeMap<String, Vec<v1::SlowPart>> =
            nodes.map(|(node, parts)| (node.clone(), parts.values().cloned().collect())).collect();
        drop(cache);
        let own = self.router.metrics.slow.parts(now_ms.saturating_sub(HOUR_MS));
        parts.insert(self.name(), own);
        parts
    }

    /// Returns the latest report of every node, including this one.
    pub(crate) fn reports(&self) -> BTreeMap<String, NodeReport> {
        let now_ms = wall_ms();
        let own = self.local_stats(now_ms);
        let mut reports = self.cache.lock().reports.clone();
        let own = NodeReport { stats: own, at_ms: now_ms, round_trip_us: 0 };
        reports.insert(own.stats.node.clone(), own);
        reports
    }

    /// Returns the cached ten-second samples of all nodes for the last hour.
    pub(crate) fn hour(&self) -> SamplesByNode {
        let cache = self.cache.lock();
        let hours = cache.hours.iter();
        hours.map(|(node, hour)| (node.clone(), hour.values().cloned().collect())).collect()
    }

    /// Returns the last `window_ms` of a series from all nodes that respond.
    pub(crate) async fn series(&self, series: Series, now_ms: u64, window_ms: u64) -> SamplesByNode {
        let fresh_ms = series.step_ms().max(FRESH_MS_MIN);
        let known = |cache: &Cache| {
            let cached = cache.series.get(&series)?;
            // The clock may have been set back.
            let is_fresh = now_ms.abs_diff(cached.at_ms) < fresh_ms;
            (is_fresh && cached.window_ms >= window_ms).then(|| cached.samples.clone())
        };
        let mut samples = known(&self.cache.lock());
        if samples.is_none() {
            let poller = self.poller.lock().await;
            // Another task may have filled the cache in the meantime.
            samples = known(&self.cache.lock());
            if samples.is_none() {
                let mut fetched = poller.series(series, now_ms.saturating_sub(window_ms)).await;
                // Cache the local samples too. Reading thousands of them takes milliseconds and delays clients.
                fetched.insert(self.name(), self.local_series(series, now_ms, window_ms));
                let cached = CachedSeries { at_ms: now_ms, window_ms, samples: fetched.clone() };
                self.cache.lock().series.insert(series, cached);
                samples = Some(fetched);
            }
        }
        samples.unwrap_or_default()
    }

    fn local_series(&self, series: Series, now_ms: u64, window_ms: u64) -> Vec<v1::Sample> {
        let recorder = self.recorder.lock();
        recorder.samples(series, now_ms.saturating_sub(window_ms), now_ms)
    }

    /// Returns the name of this node.
    pub(crate) fn name(&self) -> String {
        let view = self.router.view();
        view.map_or_else(String::new, |view| view.me.name.clone())
    }
}

/// Merges several samples into one.
fn sum(samples: &[v1::Sample]) -> v1::Sample {
    let mut sum = samples.last().cloned().unwrap_or_default();
    let add = |of: fn(&v1::Sample) -> u64| samples.iter().map(of).sum();
    sum.reads = add(|sample| sample.reads);
    sum.writes = add(|sample| sample.writes);
    sum.failed = add(|sample| sample.failed);
    sum.disk_writes = add(|sample| sample.disk_writes);
    sum.span_ms = samples.iter().map(|sample| sample.span_ms).sum();
    let busiest = samples.iter().max_by_key(|sample| sample.load);
    (sum.load, sum.load_part) = busiest.map_or((0, 0), |sample| (sample.load, sample.load_part));
    // Histograms are merged elsewhere.
    sum.write_counts.clear();
    sum
}

impl Cache {
    /// Returns the end time of a node's newest sample at or before `now_ms`, or 0 if there is none.
    fn newest_sample(&self, node: &str, now_ms: u64) -> u64 {
        let hour = self.hours.get(node);
        let newest = hour.and_then(|hour| hour.range(..=now_ms).next_back());
        newest.map_or(0, |(at, _)| *at)
    }

    /// Adds a node's samples and evicts data older than an hour.
    fn add_samples(&mut self, node: &str, samples: Vec<v1::Sample>) {
        let now_ms = wall_ms();
        let oldest = now_ms.saturating_sub(HOUR_MS);
        // Accept one sample per ten-second span, which is all that a correct node produces.
        let is_span = |at: u64| at.is_multiple_of(Series::TenSeconds.step_ms());
        let samples = samples.into_iter().filter(|sample| {
            let at = sample.at_unix_ms;
            is_span(at) && at <= now_ms + CLOCK_AHEAD_MAX_MS
        });
        let hour = self.hours.entry(node.to_owned()).or_default();
        hour.extend(samples.map(|sample| (sample.at_unix_ms, sample)));
        self.evict_before(oldest);
    }

    /// Evicts data from before `oldest`, including that of nodes that no longer report.
    fn evict_before(&mut self, oldest: u64) {
        self.hours.retain(|_, hour| {
            while let Some(first) = hour.first_entry().filter(|first| *first.key() < oldest) {
                first.remove();
            }
            !hour.is_empty()
        });
        self.slow.retain(|_, parts| {
            while let Some(first) = parts.first_entry().filter(|first| first.key().0 < oldest) {
                first.remove();
            }
            !parts.is_empty()
        });
        self.reports.retain(|_, report| report.at_ms >= oldest);
    }

    /// Adds a node's slow-request parts and evicts data older than an hour.
    fn add_slow_parts(&mut self, node: &str, parts: Vec<v1::SlowPart>) {
        let key = |part: &v1::SlowPart| (part.at_unix_ms, part.took_us, part.number);
        let cached = self.slow.entry(node.to_owned()).or_default();
        let parts = parts.into_iter().filter(|part| part.at_unix_ms <= wall_ms() + CLOCK_AHEAD_MAX_MS);
        cached.extend(parts.map(|part| (key(&part), part)));
        while cached.len() > SLOW_PARTS_MAX {
            cached.pop_first();
        }
        self.evict_before(wall_ms().saturating_sub(HOUR_MS));
    }
}

#[cfg(test)]
mod tests;
