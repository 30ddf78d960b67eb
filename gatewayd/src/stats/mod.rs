//! Collects and exchanges node statistics for the console: activity samples, daemon status and the slowest requests.
//!
//! A node stores its own samples in memory that outlives gatewayd. It also caches the last hour of every peer, so that
//! a failed node's history remains available. Nothing here is stored on disk. Client requests depend only on the disk
//! space reports, which are passed on to the router.

mod poll;

mod counters;
pub(crate) mod load;
mod recorder;

pub(crate) use counters::FAILURES;

use crate::daemons::Boards;
use crate::diagnostics::Told;
use crate::router::Router;
use crate::status;
use crate::telemetry::metrics::DISK;
use counters::quantile_us;
use mareedb_api::v1;
use mareedb_ipc::world::wall_ms;
use mareedb_ipc::{SampleStore, Series};
use parking_lot::Mutex;
use poll::Asker;
use recorder::Recorder;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};

/// Interval at which this node is sampled.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How long peers are polled every second after a console request.
const WATCHED_FOR: Duration = Duration::from_secs(5);
/// Maximum number of slow-request parts cached per node. A node retains 20 per minute, but also reports some that it
/// later replaces.
const SLOW_PARTS_MAX: usize = 10_000;
/// Retention period for the statistics of all nodes.
const HOUR_MS: u64 = 3_600_000;
/// How far a peer's clock may be ahead, for example because of a wrong time zone. Samples further in the future are
/// dropped.
const AHEAD_MS: u64 = 2 * HOUR_MS;
/// Restarts are counted over this time.
const RESTARTS_MS: u64 = 600_000;
/// Window over which current activity is reported. A single second would be mostly noise.
const LATELY_MS: u64 = 5_000;
/// Minimum lifetime of a cached series. Otherwise a series is cached for one sample interval, because older data would
/// make a node appear down.
const FRESH_MS_MIN: u64 = 3_000;

/// The statistics of this node and its peers.
pub struct Vitals {
    router: Arc<Router>,
    boards: Arc<Boards>,
    recorder: Mutex<Recorder>,
    others: Mutex<Others>,
    /// Polls the peers. It has its own lock, which is held while waiting for their responses.
    asker: tokio::sync::Mutex<Asker>,
    watched_until: Mutex<Instant>,
}

#[derive(Default)]
struct Others {
    told: BTreeMap<String, Told>,
    /// When each member was last seen offline, or was first observed.
    missed_ms: BTreeMap<String, u64>,
    /// Ten-second samples by node and time, including those of this node and of unreachable nodes.
    hours: BTreeMap<String, BTreeMap<u64, v1::Sample>>,
    /// Parts of slow requests, by the node that reported them.
    slow: BTreeMap<String, BTreeMap<SlowKey, v1::SlowPart>>,
    /// Cached samples for windows other than the last hour.
    series: BTreeMap<Series, Asked>,
}

/// The cached result of fetching a series from all nodes.
struct Asked {
    at_ms: u64,
    window_ms: u64,
    samples: SamplesByNode,
}

/// The end time, duration and write number of a slow-request part. The key deduplicates parts that a node resends after
/// its clock was set back.
type SlowKey = (u64, u64, u64);

/// Samples keyed by node name.
pub(crate) type SamplesByNode = BTreeMap<String, Vec<v1::Sample>>;

impl Vitals {
    /// Creates the statistics, resuming from the samples that the previous gatewayd process left in `store`.
    pub fn new(router: Arc<Router>, boards: Arc<Boards>, store: SampleStore) -> Arc<Vitals> {
        router.disk_space.attach(boards.clone());
        let recorder = Recorder::new(store, &router, &boards, wall_ms());
        Arc::new(Vitals {
            router,
            boards,
            recorder: Mutex::new(recorder),
            others: Mutex::default(),
            asker: tokio::sync::Mutex::default(),
            watched_until: Mutex::new(Instant::now()),
        })
    }

    /// Samples this node and polls its peers until the node stops.
    pub async fn run(self: Arc<Vitals>, mut stopping: watch::Receiver<bool>) {
        let mut ticks = interval(LOOK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                _ = stopping.wait_for(|stopping| *stopping) => return,
            }
            self.look(wall_ms());
            let is_watched = *self.watched_until.lock() > Instant::now() || self.router.disk_space.is_any_low();
            tokio::select! {
                () = async { self.asker.lock().await.turn(&self.router, &self, is_watched).await } => {}
                _ = stopping.wait_for(|stopping| *stopping) => return,
            }
        }
    }

    /// Records the local samples that are due and caches them alongside those of the peers.
    fn look(&self, now_ms: u64) {
        self.router.metrics.partition_writes.turn(now_ms);
        if let Some(view) = self.router.view() {
            let missed_ms = &mut self.others.lock().missed_ms;
            let members = view.members.iter().map(|member| {
                let before = missed_ms.get(&member.name).filter(|_| member.online);
                (member.name.clone(), before.map_or(now_ms, |before| now_ms.min(*before)))
            });
            *missed_ms = members.collect();
        }
        let me = self.name();
        let newest = self.others.lock().newest_sample(&me, now_ms);
        let hour_ago = now_ms.saturating_sub(HOUR_MS);
        let samples = {
            let mut recorder = self.recorder.lock();
            recorder.look(&self.router, &self.boards, now_ms);
            recorder.samples(Series::TenSeconds, newest.max(hour_ago), now_ms)
        };
        if !me.is_empty() && !samples.is_empty() {
            self.others.lock().keep(&me, samples);
        }
    }

    /// Returns when each member was last seen offline, or was first observed.
    pub(crate) fn missed_ms(&self) -> BTreeMap<String, u64> {
        self.others.lock().missed_ms.clone()
    }

    /// Returns each node's daemon restart counts over the last ten minutes.
    pub(crate) fn restarts(&self, now_ms: u64) -> BTreeMap<String, [u32; 3]> {
        let since = now_ms.saturating_sub(RESTARTS_MS);
        let others = self.others.lock();
        let hours = others.hours.iter();
        let restarts = hours.map(|(node, hour)| {
            let count = |daemon: usize| {
                let counts = hour.range(since..).filter_map(|(_, sample)| sample.restarts.get(daemon));
                counts.copied().fold((0, None), |(sum, before), now| {
                    // A count that has decreased was reset by a node restart.
                    let grown = before.map_or(0, |before| now.checked_sub(before).unwrap_or(now));
                    (sum + grown, Some(now))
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
    pub(crate) fn tell(&self, request: &v1::VitalsRequest) -> v1::VitalsResponse {
        let now_ms = wall_ms();
        let mut told = self.own(now_ms);
        let asked = Series::ALL.into_iter().find(|series| series.step_ms() == u64::from(request.step_s) * 1_000);
        if let Some(series) = asked {
            let recorder = self.recorder.lock();
            told.samples = recorder.samples(series, request.since_unix_ms, now_ms);
        }
        let hour_ago = now_ms.saturating_sub(HOUR_MS);
        told.slow = self.router.metrics.slow.parts(request.slow_since_unix_ms.max(hour_ago));
        // Parts dated in the future were recorded, and reported, before the clock was set back.
        told.slow.retain(|part| part.at_unix_ms <= now_ms);
        if request.anonymous {
            told.anonymous = self.router.access.anonymous.lately(&told.node);
        }
        if request.others {
            let others = self.others.lock();
            let others = others.hours.iter().filter(|(node, _)| **node != told.node);
            told.others = others
                .map(|(node, hour)| v1::NodeSamples { node: node.clone(), samples: hour.values().cloned().collect() })
                .collect();
        }
        told
    }

    /// Returns this node's statistics without the sample history.
    fn own(&self, now_ms: u64) -> v1::VitalsResponse {
        let (minute, usual_us, full_in_s, lately) = {
            let recorder = self.recorder.lock();
            let minute = recorder.last_minute(&self.router, &self.boards);
            let lately = recorder.samples(Series::Seconds, now_ms.saturating_sub(LATELY_MS), now_ms);
            let usual_us = recorder.usual_us().to_vec();
            (minute, usual_us, recorder.full_in_s(), sum(&lately))
        };
        let view = self.router.view();
        let heard = view.iter().flat_map(|view| {
            let others = view.members.iter();
            others.filter(|member| Some(member.id) != view.me.id)
        });
        let others = self.others.lock();
        let heard = heard.map(|member| v1::Heard {
            node: member.name.clone(),
            last_contact_ms: member.last_contact_ms,
            round_trip_us: others.told.get(&member.name).filter(|_| member.online).map(|told| told.round_trip_us),
        });
        v1::VitalsResponse {
            at_unix_ms: now_ms,
            node: view.as_ref().map_or_else(String::new, |view| view.me.name.clone()),
            // The supervisor fills its status page before it starts gatewayd.
            status: status::node(&self.router, &self.boards).ok(),
            step_us: minute.step_us(),
            disk_writes: minute.steps[DISK].count(),
            usual_us,
            write_us: quantile_us(&minute.write_times, 990),
            read_us: quantile_us(&minute.read_times, 990),
            heard: heard.collect(),
            full_in_s,
            lately: Some(lately),
            partitions: self.router.metrics.partition_writes.rates(),
            put_reserve_bytes: Some(self.router.disk_space.local().put_reserve),
            delete_reserve_bytes: Some(self.router.disk_space.local().delete_reserve),
            ..v1::VitalsResponse::default()
        }
    }

    /// Stores a peer's report.
    fn hear(&self, node: &str, mut told: Told) {
        let samples = std::mem::take(&mut told.vitals.samples);
        let memories = std::mem::take(&mut told.vitals.others);
        let view = self.router.view();
        let me = view.as_ref().map(|view| view.me.name.clone());
        let is_member = |name: &str| {
            let view = view.as_ref();
            view.is_some_and(|view| view.member_named(name).is_some())
        };
        self.router.disk_space.report(node, &told.vitals, is_member);
        let memories = memories.into_iter().filter(|memory| is_member(&memory.node));
        let mut others = self.others.lock();
        others.keep(node, samples);
        others.keep_slow(node, std::mem::take(&mut told.vitals.slow));
        for memory in memories {
            if Some(&memory.node) == me.as_ref() {
                self.recorder.lock().remember(&memory.samples);
            }
            others.keep(&memory.node, memory.samples);
        }
        others.told.insert(node.to_owned(), told);
    }

    /// Returns the times from which to request a peer's samples and slow requests: those of the newest cached entries.
    /// Samples go back at most an hour.
    fn newest_of(&self, node: &str) -> (u64, u64) {
        let others = self.others.lock();
        // Use the peer's own clock. Later entries were recorded before that clock was set back, and would hide newer
        // data.
        let told = others.told.get(node);
        let now_ms = told.map_or(u64::MAX, |told| told.vitals.at_unix_ms);
        let slow = others.slow.get(node);
        let slow = slow.and_then(|parts| parts.range(..=(now_ms, u64::MAX, u64::MAX)).next_back());
        let slow = slow.map_or(0, |((at, ..), _)| *at);
        let hour_ago = wall_ms().saturating_sub(HOUR_MS);
        (others.newest_sample(node, now_ms).max(hour_ago), slow)
    }

    /// Returns the last hour's slow-request parts, by the node that recorded them.
    pub(crate) fn slow(&self, now_ms: u64) -> BTreeMap<String, Vec<v1::SlowPart>> {
        let others = self.others.lock();
        let nodes = others.slow.iter();
        let mut parts: BTreeMap<String, Vec<v1::SlowPart>> =
            nodes.map(|(node, parts)| (node.clone(), parts.values().cloned().collect())).collect();
        drop(others);
        let own = self.router.metrics.slow.parts(now_ms.saturating_sub(HOUR_MS));
        parts.insert(self.name(), own);
        parts
    }

    /// Returns the latest report of every node, including this one.
    pub(crate) fn told(&self) -> BTreeMap<String, Told> {
        let now_ms = wall_ms();
        let own = self.own(now_ms);
        let mut told = self.others.lock().told.clone();
        let own = Told { vitals: own, at_ms: now_ms, round_trip_us: 0 };
        told.insert(own.vitals.node.clone(), own);
        told
    }

    /// Returns the cached ten-second samples of all nodes for the last hour.
    pub(crate) fn hour(&self) -> SamplesByNode {
        let others = self.others.lock();
        let hours = others.hours.iter();
        hours.map(|(node, hour)| (node.clone(), hour.values().cloned().collect())).collect()
    }

    /// Returns the last `window_ms` of a series from all nodes that respond.
    pub(crate) async fn series(&self, series: Series, now_ms: u64, window_ms: u64) -> SamplesByNode {
        let fresh_ms = series.step_ms().max(FRESH_MS_MIN);
        let known = |others: &Others| {
            let asked = others.series.get(&series)?;
            // The clock may have been set back.
            let is_fresh = now_ms.abs_diff(asked.at_ms) < fresh_ms;
            (is_fresh && asked.window_ms >= window_ms).then(|| asked.samples.clone())
        };
        let mut samples = known(&self.others.lock());
        if samples.is_none() {
            let asker = self.asker.lock().await;
            // Another task may have filled the cache in the meantime.
            samples = known(&self.others.lock());
            if samples.is_none() {
                let mut told = asker.series(series, now_ms.saturating_sub(window_ms)).await;
                // Cache the local samples too. Reading thousands of them takes milliseconds and delays clients.
                told.insert(self.name(), self.own_series(series, now_ms, window_ms));
                let asked = Asked { at_ms: now_ms, window_ms, samples: told.clone() };
                self.others.lock().series.insert(series, asked);
                samples = Some(told);
            }
        }
        samples.unwrap_or_default()
    }

    fn own_series(&self, series: Series, now_ms: u64, window_ms: u64) -> Vec<v1::Sample> {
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

impl Others {
    /// Returns the end time of a node's newest sample at or before `now_ms`, or 0 if there is none.
    fn newest_sample(&self, node: &str, now_ms: u64) -> u64 {
        let hour = self.hours.get(node);
        let newest = hour.and_then(|hour| hour.range(..=now_ms).next_back());
        newest.map_or(0, |(at, _)| *at)
    }

    /// Adds a node's samples and evicts data older than an hour.
    fn keep(&mut self, node: &str, samples: Vec<v1::Sample>) {
        let now_ms = wall_ms();
        let oldest = now_ms.saturating_sub(HOUR_MS);
        // Accept one sample per ten-second span, which is all that a correct node produces.
        let is_span = |at: u64| at.is_multiple_of(Series::TenSeconds.step_ms());
        let samples = samples.into_iter().filter(|sample| {
            let at = sample.at_unix_ms;
            is_span(at) && at <= now_ms + AHEAD_MS
        });
        let hour = self.hours.entry(node.to_owned()).or_default();
        hour.extend(samples.map(|sample| (sample.at_unix_ms, sample)));
        self.forget(oldest);
    }

    /// Evicts data from before `oldest`, including that of nodes that no longer report.
    fn forget(&mut self, oldest: u64) {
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
        self.told.retain(|_, told| told.at_ms >= oldest);
    }

    /// Adds a node's slow-request parts and evicts data older than an hour.
    fn keep_slow(&mut self, node: &str, parts: Vec<v1::SlowPart>) {
        let key = |part: &v1::SlowPart| (part.at_unix_ms, part.took_us, part.number);
        let kept = self.slow.entry(node.to_owned()).or_default();
        let parts = parts.into_iter().filter(|part| part.at_unix_ms <= wall_ms() + AHEAD_MS);
        kept.extend(parts.map(|part| (key(&part), part)));
        while kept.len() > SLOW_PARTS_MAX {
            kept.pop_first();
        }
        self.forget(wall_ms().saturating_sub(HOUR_MS));
    }
}

#[cfg(test)]
mod tests;
