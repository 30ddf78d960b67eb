//! Collects and exchanges node statistics for the console: activity samples, events, daemon status and the slowest
//! requests (ADR 83).
//!
//! A node stores its own samples and its journal of events in memory that outlives gatewayd. It also copies the samples
//! of every peer, so that a failed node's history remains available. Nothing here is stored on disk. Client requests
//! depend only on the disk space and the limits on etcd transactions, which are passed on to the router.

mod poll;

mod counters;
mod etcd;
pub(crate) mod journal;
pub(crate) mod load;
mod observer;
mod peer_samples;
mod recorder;

pub(crate) use counters::FAILURES;

use crate::daemons::StatusPages;
use crate::diagnostics::NodeReport;
use crate::router::Router;
use crate::status;
use crate::telemetry::metrics::DISK;
use counters::quantile_us;
use etcd::CompactionTimer;
use journal::Journal;
use mareedb_api::v1;
use mareedb_ipc::world::wall_ms;
use mareedb_ipc::{Cell, EtcdUsage, SampleStore, Series};
use observer::Observer;
use parking_lot::Mutex;
use peer_samples::PeerSamples;
use poll::Poller;
use recorder::Recorder;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// Interval at which this node is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before the first samples are loaded. After a restart, the requests that have been waiting come first.
const START_DELAY: Duration = Duration::from_millis(50);
/// How long peers are polled every second after a console request.
const WATCHED_FOR: Duration = Duration::from_secs(5);
/// Maximum number of slow-request parts cached per node. A node retains 20 per minute, but also reports some that it
/// later replaces.
const SLOW_PARTS_MAX: usize = 10_000;
/// Retention period for reports and slow requests.
const HOUR_MS: u64 = 3_600_000;
/// How far a peer's clock may be ahead, for example because of a wrong time zone. Samples further in the future are
/// dropped.
const CLOCK_AHEAD_MAX_MS: u64 = 2 * HOUR_MS;
/// Restarts are counted over this time.
const RESTARTS_MS: u64 = 600_000;
/// Window over which current activity is reported. A single second would be mostly noise.
const RECENT_MS: u64 = 5_000;
/// Age of the last poll at which a history waits for a new one. It exceeds the interval while the console is in use.
const POLL_AGE_MAX: Duration = Duration::from_millis(2_500);

/// The statistics of this node and its peers.
pub struct NodeStats {
    router: Arc<Router>,
    status_pages: Arc<StatusPages>,
    recorder: Mutex<Recorder>,
    store: Arc<SampleStore>,
    /// Locked before `journal`, which it writes.
    observer: Mutex<Observer>,
    journal: Mutex<Journal>,
    cache: Mutex<Cache>,
    /// Polls the peers. It has its own lock, which is held while waiting for their responses.
    poller: tokio::sync::Mutex<Poller>,
    /// When all peers were last polled together.
    polled_at: Mutex<Option<Instant>>,
    watched_until: Mutex<Instant>,
    compaction_timer: Mutex<CompactionTimer>,
}

#[derive(Default)]
struct Cache {
    reports: BTreeMap<String, NodeReport>,
    /// When each member was last seen offline, or was first observed.
    last_offline_ms: BTreeMap<String, u64>,
    samples: PeerSamples,
    /// Parts of slow requests, by the node that reported them.
    slow: BTreeMap<String, BTreeMap<SlowKey, v1::SlowPart>>,
}

/// The end time, duration and write number of a slow-request part. The key deduplicates parts that a node resends after
/// its clock was set back.
type SlowKey = (u64, u64, u64);

/// Samples keyed by node name.
pub(crate) type SamplesByNode = BTreeMap<String, Vec<v1::Sample>>;

impl NodeStats {
    /// Creates the statistics, resuming from what the previous gatewayd process left in `store`.
    pub fn new(router: Arc<Router>, status_pages: Arc<StatusPages>, store: SampleStore) -> Arc<NodeStats> {
        router.disk_space.attach(status_pages.clone());
        let store = Arc::new(store);
        let recorder = Recorder::new(store.clone(), &router, &status_pages, wall_ms());
        Arc::new(NodeStats {
            router,
            status_pages,
            recorder: Mutex::new(recorder),
            observer: Mutex::default(),
            journal: Mutex::new(Journal::load(&store)),
            store,
            cache: Mutex::default(),
            poller: tokio::sync::Mutex::default(),
            polled_at: Mutex::default(),
            watched_until: Mutex::new(Instant::now()),
            compaction_timer: Mutex::default(),
        })
    }

    /// Records samples and events, and polls the peers, until the node stops.
    pub async fn run(self: Arc<NodeStats>, mut stopping: watch::Receiver<bool>) {
        tokio::select! {
            () = self.sample() => {}
            () = self.poll_peers() => {}
            () = self.observe_views() => {}
            _ = stopping.wait_for(|stopping| *stopping) => {}
        }
    }

    async fn sample(&self) {
        let mut ticks = ticks();
        loop {
            ticks.tick().await;
            self.record_samples(wall_ms());
            self.journal.lock().save(&self.store, wall_ms());
        }
    }

    /// Polls the peers. A slow one does not delay this node's samples.
    async fn poll_peers(&self) {
        let mut ticks = ticks();
        loop {
            ticks.tick().await;
            let is_watched = *self.watched_until.lock() > Instant::now() || self.router.disk_space.is_any_low();
            self.poller.lock().await.poll(&self.router, self, is_watched).await;
        }
    }

    /// Records each change of the cluster view in the journal.
    async fn observe_views(&self) {
        let mut views = self.router.calls().watch_view();
        let mut metadata_since = None;
        while views.changed().await.is_ok() {
            let Some(view) = views.borrow_and_update().clone() else { continue };
            let (now_ms, unreachable) = (wall_ms(), self.router.peers().unreachable());
            let mut observer = self.observer.lock();
            // This detects a restart of consensusd even if its first views were skipped.
            let since = self.router.calls().metadata_since();
            if std::mem::replace(&mut metadata_since, since) != since {
                observer.interrupt(now_ms);
            }
            observer.observe_view(&mut self.journal.lock(), &view, &unreachable, now_ms);
        }
    }

    /// Records the daemon restarts and slow disks that the nodes have reported.
    pub(crate) fn observe_reports(&self, reports: &BTreeMap<String, NodeReport>, now_ms: u64) {
        let samples = self.samples(Series::TenSeconds, now_ms, observer::DISK_SAMPLES_MS);
        self.observer.lock().observe_reports(&mut self.journal.lock(), reports, &samples);
    }

    /// Returns the journal from `since_ms` on.
    pub(crate) fn journal(&self, since_ms: u64) -> v1::Journal {
        self.journal.lock().since(since_ms)
    }

    /// Records the local samples that are due.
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
        self.recorder.lock().record(&self.router, &self.status_pages, now_ms);
    }

    /// Returns when each member was last seen offline, or was first observed.
    pub(crate) fn last_offline_ms(&self) -> BTreeMap<String, u64> {
        self.cache.lock().last_offline_ms.clone()
    }

    /// Returns each node's daemon restart counts over the last ten minutes.
    pub(crate) fn restarts(&self, now_ms: u64) -> BTreeMap<String, [u32; 3]> {
        let restarts = self.samples(Series::TenSeconds, now_ms, RESTARTS_MS).into_iter().map(|(node, samples)| {
            let count = |daemon: usize| {
                let counts = samples.iter().filter_map(|sample| sample.restarts.get(daemon));
                counts.copied().fold((0, None), |(sum, before), now| {
                    // A count that has decreased was reset by a node restart.
                    let increase = before.map_or(0, |before| now.checked_sub(before).unwrap_or(now));
                    (sum + increase, Some(now))
                })
            };
            (node, [0, 1, 2].map(|daemon| count(daemon).0))
        });
        restarts.collect()
    }

    /// Notes that the console is in use, so that peers are polled every second for the next `WATCHED_FOR`.
    pub(crate) fn watch(&self) {
        *self.watched_until.lock() = Instant::now() + WATCHED_FOR;
    }

    /// Polls the peers, unless that has just been done.
    pub(crate) async fn refresh(&self) {
        let is_due = || self.polled_at.lock().is_none_or(|at| at.elapsed() > POLL_AGE_MAX);
        if is_due() {
            let mut poller = self.poller.lock().await;
            // Another task may have polled in the meantime.
            if is_due() {
                poller.poll(&self.router, self, true).await;
            }
        }
    }

    /// Builds the response to a peer's statistics request.
    pub(crate) fn respond(&self, request: &v1::VitalsRequest) -> v1::VitalsResponse {
        let now_ms = wall_ms();
        let mut response = self.local_stats(now_ms);
        let requested = series_of(request.step_s);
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
        response.journal = request.journal_since_unix_ms.map(|since_ms| self.journal(since_ms));
        if request.others {
            let copies = &self.cache.lock().samples;
            response.others = match requested.filter(|_| !request.others_of.is_empty()) {
                Some(series) => {
                    let (node, samples) = (request.others_of.clone(), copies.of(series, &request.others_of, 0));
                    vec![v1::NodeSamples { node, samples, step_s: request.step_s }]
                }
                None => {
                    let hour = copies.all(Series::TenSeconds, hour_ago).into_iter();
                    hour.map(|(node, samples)| v1::NodeSamples { node, samples, step_s: 0 }).collect()
                }
            };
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

    /// Stores a peer's report, which has the samples of `Series::Seconds`.
    fn store_report(&self, node: &str, mut report: NodeReport) {
        self.store_samples(Series::Seconds, node, std::mem::take(&mut report.stats.samples));
        let view = self.router.view();
        let is_member = |name: &str| view.as_ref().is_some_and(|view| view.member_named(name).is_some());
        self.router.disk_space.report(node, &report.stats, is_member);
        let mut cache = self.cache.lock();
        cache.add_slow_parts(node, std::mem::take(&mut report.stats.slow));
        cache.reports.insert(node.to_owned(), report);
    }

    /// Stores samples that a peer has sent. They may be its copy of this node's.
    fn store_samples(&self, series: Series, node: &str, samples: Vec<v1::Sample>) {
        if node == self.name() {
            self.recorder.lock().restore(series, samples, wall_ms());
        } else {
            self.cache.lock().samples.add(series, node, samples, wall_ms());
        }
    }

    /// Returns the times from which to request a peer's samples and slow requests: those of the newest cached entries.
    fn poll_cursors(&self, series: Series, node: &str) -> (u64, u64) {
        let cache = self.cache.lock();
        // Use the peer's own clock. Later entries were recorded before that clock was set back, and would hide newer
        // data.
        let report = cache.reports.get(node);
        let now_ms = report.map_or(u64::MAX, |report| report.stats.at_unix_ms);
        let slow = cache.slow.get(node);
        let slow = slow.and_then(|parts| parts.range(..=(now_ms, u64::MAX, u64::MAX)).next_back());
        let slow = slow.map_or(0, |((at, ..), _)| *at);
        let oldest = wall_ms().saturating_sub(series.retention_ms());
        (cache.samples.newest(series, node, now_ms).max(oldest), slow)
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
        let mut own = self.local_stats(now_ms);
        if self.router.is_open() {
            own.anonymous = self.router.access.anonymous.recent(&own.node);
        }
        let mut reports = self.cache.lock().reports.clone();
        let own = NodeReport { stats: own, at_ms: now_ms, round_trip_us: 0 };
        reports.insert(own.stats.node.clone(), own);
        reports
    }

    /// Returns the last `window_ms` of a series for all nodes, including those that no longer respond.
    pub(crate) fn samples(&self, series: Series, now_ms: u64, window_ms: u64) -> SamplesByNode {
        let after_ms = now_ms.saturating_sub(window_ms);
        let mut samples = self.cache.lock().samples.all(series, after_ms);
        samples.insert(self.name(), self.recorder.lock().samples(series, after_ms, now_ms));
        samples
    }

    /// Returns the name of this node.
    pub(crate) fn name(&self) -> String {
        let view = self.router.view();
        view.map_or_else(String::new, |view| view.me.name.clone())
    }
}

fn ticks() -> Interval {
    let mut ticks = interval_at(Instant::now() + START_DELAY, SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Returns the series whose interval is `step_s` seconds.
fn series_of(step_s: u32) -> Option<Series> {
    Series::ALL.into_iter().find(|series| series.step_ms() == u64::from(step_s) * 1_000)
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
    /// Evicts data from before `oldest`, including that of nodes that no longer report.
    fn evict_before(&mut self, oldest: u64) {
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
