//! Records this node's activity at one-second, ten-second and five-minute resolution, in memory that outlives gatewayd.

use super::counters::{Counters, encode};
use super::load::{CpuMeter, busiest};
use crate::daemons::StatusPages;
use crate::router::Router;
use crate::telemetry::metrics::STEPS;
use mareedb_api::v1;
use mareedb_ipc::{Cell, DaemonStatus, Gauge, Role, SampleStore, Series};
use prost::Message;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

const HOUR_MS: u64 = 3_600_000;
/// Number of counter snapshots, ten seconds apart, that span one minute.
const MINUTE_SNAPSHOTS: usize = 7;

/// Writes the samples of this node.
pub(crate) struct Recorder {
    store: Arc<SampleStore>,
    /// The current span of each series, with the counters at its start.
    spans: [Span; Series::ALL.len()],
    /// Counter snapshots taken every ten seconds, newest last.
    minute: VecDeque<Counters>,
    cpu: CpuMeter,
    /// One week of free disk space as (time, bytes), at five-minute intervals. It is cached because reading it from the
    /// store would delay clients by about 10 ms.
    free: Vec<(u64, u64)>,
    /// The baseline latency of each write step, or 0 if it is unknown.
    baseline_us: Vec<u64>,
    /// Seconds until the disk is full at the recent growth rate, or `None` if it is not filling up.
    full_in_s: Option<u64>,
}

#[derive(Default)]
struct Span {
    number: u64,
    counters: Counters,
    /// The peak load in this span and the resource that had it.
    load: (u32, u32),
    /// When the first and the last failed request of this span were noticed.
    failures_ms: Option<(u64, u64)>,
}

impl Recorder {
    pub(crate) fn new(store: Arc<SampleStore>, router: &Router, status_pages: &StatusPages, now_ms: u64) -> Recorder {
        let counters = Counters::now(router, status_pages);
        let mut recorder = Recorder {
            store,
            spans: Series::ALL.map(|series| Span {
                number: now_ms / series.step_ms(),
                counters: counters.clone(),
                ..Span::default()
            }),
            minute: VecDeque::from([counters]),
            cpu: CpuMeter::default(),
            free: Vec::new(),
            baseline_us: Vec::new(),
            full_in_s: None,
        };
        let days = recorder.samples(Series::FiveMinutes, 0, now_ms);
        recorder.free = days.iter().map(free).collect();
        recorder.summarize(now_ms);
        recorder
    }

    /// Measures the load and stores a sample for each span that has ended. Called once per second.
    pub(crate) fn record(&mut self, router: &Router, status_pages: &StatusPages, now_ms: u64) {
        let (load, resource) = busiest(router, status_pages, &mut self.cpu);
        let load = (load, resource as u32);
        let (counters, mut has_new_failures) = (Counters::now(router, status_pages), false);
        let is_new_minute = now_ms / 60_000 != self.spans[0].number / 60;
        for (series, span) in Series::ALL.into_iter().zip(&mut self.spans) {
            span.load = span.load.max(load);
            let number = now_ms / series.step_ms();
            let sample = (number != span.number).then(|| counters.since(&span.counters).sample());
            // The series of seconds comes first, and dates the failures for the others.
            has_new_failures |= series == Series::Seconds && sample.as_ref().is_some_and(|it| it.failed > 0);
            if has_new_failures {
                span.failures_ms = Some((span.failures_ms.map_or(now_ms, |(first, _)| first), now_ms));
            }
            let Some(mut sample) = sample else { continue };
            (sample.first_failure_unix_ms, sample.last_failure_unix_ms) = span.failures_ms.unwrap_or_default();
            // After a pause or a clock change, a span may be longer or shorter than the step of its series.
            let spans = number.checked_sub(span.number).unwrap_or(1);
            let span_ms = spans.saturating_mul(series.step_ms());
            sample.span_ms = u32::try_from(span_ms).unwrap_or(u32::MAX);
            sample.at_unix_ms = number * series.step_ms();
            (sample.load, sample.load_part) = span.load;
            add_gauges(&mut sample, router, status_pages);
            if series == Series::FiveMinutes {
                let week = now_ms.saturating_sub(series.retention_ms())..=now_ms;
                // The clock may have been set back.
                self.free.retain(|(at, _)| week.contains(at));
                self.free.push(free(&sample));
            }
            if let Err(error) = self.store.put(series, number - 1, &encode(sample)) {
                tracing::debug!(%error, "failed to store a statistics sample");
            }
            *span = Span { number, counters: counters.clone(), load, failures_ms: None };
            if series == Series::TenSeconds {
                self.minute.push_back(counters.clone());
                if self.minute.len() > MINUTE_SNAPSHOTS {
                    self.minute.pop_front();
                }
            }
        }
        if is_new_minute {
            self.summarize(now_ms);
        }
    }

    /// Recomputes the latency baselines and the disk projection. This is expensive, so it runs once per minute.
    fn summarize(&mut self, now_ms: u64) {
        let hour = self.samples(Series::TenSeconds, now_ms.saturating_sub(HOUR_MS), now_ms);
        self.baseline_us = (0..STEPS).map(|step| baseline(&hour, step)).collect();
        self.full_in_s = full_in_s(&self.free);
    }

    /// Returns the increase of the counters over the last minute.
    pub(crate) fn last_minute(&self, router: &Router, status_pages: &StatusPages) -> Counters {
        let now = Counters::now(router, status_pages);
        match self.minute.front() {
            Some(before) => now.since(before),
            None => now,
        }
    }

    /// Returns the baseline latency of each write step, or 0 where it is unknown.
    pub(crate) fn baseline_us(&self) -> &[u64] {
        &self.baseline_us
    }

    /// Returns the projected seconds until the disk is full, or `None` if it is not filling up.
    pub(crate) fn full_in_s(&self) -> Option<u64> {
        self.full_in_s
    }

    /// Returns the samples that ended after `after_ms` and no later than `until_ms`, oldest first.
    pub(crate) fn samples(&self, series: Series, after_ms: u64, until_ms: u64) -> Vec<v1::Sample> {
        let step_ms = series.step_ms();
        let spans = after_ms / step_ms..until_ms / step_ms;
        let samples = self.store.read(series, spans).into_iter();
        samples
            .filter_map(|(_, sample)| v1::Sample::decode(&*sample).ok())
            .filter(|sample| sample.at_unix_ms > after_ms)
            .collect()
    }

    /// Restores this node's samples from a peer's cache, after the node has lost its shared memory.
    pub(crate) fn restore(&self, series: Series, samples: Vec<v1::Sample>, now_ms: u64) {
        // Any other span would overwrite the slot of one of these.
        let spans = now_ms.saturating_sub(series.retention_ms()) / series.step_ms()..now_ms / series.step_ms();
        let stored: BTreeSet<u64> = self.store.read(series, spans.clone()).into_iter().map(|(span, _)| span).collect();
        for sample in samples {
            let span = (sample.at_unix_ms / series.step_ms()).saturating_sub(1);
            if spans.contains(&span) && !stored.contains(&span) {
                // A sample that cannot be stored is fetched again after the next restart.
                let _ = self.store.put(series, span, &encode(sample));
            }
        }
    }
}

/// Returns a step's baseline latency: the median over the last hour, or 0 with less than a minute of data.
fn baseline(hour: &[v1::Sample], step: usize) -> u64 {
    const SAMPLES_MIN: usize = 6;
    let times = hour.iter().filter_map(|sample| sample.step_us.get(step));
    let mut times: Vec<u64> = times.copied().filter(|us| *us > 0).collect();
    let middle = times.len() / 2;
    if times.len() < SAMPLES_MIN {
        return 0;
    }
    *times.select_nth_unstable(middle).1
}

/// Returns a sample's time and free disk space.
fn free(sample: &v1::Sample) -> (u64, u64) {
    (sample.at_unix_ms, sample.free_bytes)
}

/// Projects the seconds until the disk is full by linear regression over the free space. Requires at least an hour of
/// samples.
fn full_in_s(free: &[(u64, u64)]) -> Option<u64> {
    let ((first_ms, _), (last_ms, last_bytes)) = (*free.first()?, *free.last()?);
    if last_ms.saturating_sub(first_ms) < HOUR_MS {
        return None;
    }
    let points: Vec<(f64, f64)> = free
        .iter()
        .filter(|(_, bytes)| *bytes > 0)
        .map(|(at, bytes)| {
            let seconds = at.saturating_sub(first_ms) as f64 / 1_000.0;
            (seconds, *bytes as f64)
        })
        .collect();
    let number = points.len() as f64;
    let mean = |of: fn(&(f64, f64)) -> f64| points.iter().map(of).sum::<f64>() / number;
    let (time, free) = (mean(|point| point.0), mean(|point| point.1));
    let (mut rise, mut run) = (0.0, 0.0);
    for (seconds, bytes) in &points {
        rise += (seconds - time) * (bytes - free);
        run += (seconds - time) * (seconds - time);
    }
    let growth = -rise / run;
    // Growth below one kilobyte per second is mostly noise and would take years to fill a disk.
    let full_in = Duration::try_from_secs_f64(last_bytes as f64 / growth.max(1_000.0)).ok()?;
    (growth > 1_000.0).then_some(full_in.as_secs())
}

/// Fills in the sample's leader, restart counts and disk state.
fn add_gauges(sample: &mut v1::Sample, router: &Router, status_pages: &StatusPages) {
    let gauge = |gauge| status_pages.storage.get(gauge);
    // Until the keys are split, the cluster serves nothing while its only partition has no leader.
    let view = router.view().filter(|view| view.groups.iter().all(|it| it.partition.is_some() || it.leader.is_some()));
    sample.leader = view.and_then(|view| crate::view::cluster_leader(&view)).map_or(0, |id| id.0);
    let restarts = Role::DAEMONS.map(|role| {
        let status: Option<DaemonStatus> = status_pages.supervisor.read(Cell::Daemon(role));
        status.map_or(0, |status| u32::try_from(status.restarts).unwrap_or(u32::MAX))
    });
    sample.restarts = restarts.into();
    sample.free_bytes = gauge(Gauge::FreeBytes);
    sample.data_bytes = gauge(Gauge::DataBytes);
    sample.disk_full = gauge(Gauge::LogFull) == 1;
    sample.disk_stalled = gauge(Gauge::DiskStalled) == 1;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::TestNode;
    use mareedb_config::Config;
    use mareedb_ipc::world::wall_ms;

    fn disk(minute: u64, free_bytes: u64) -> (u64, u64) {
        (1_700_000_000_000 + minute * 60_000, free_bytes)
    }

    #[test]
    fn time_until_full_is_projected_from_growth() {
        let gigabyte = 1_000_000_000;
        let day: Vec<_> = (0..289).map(|at| disk(at * 5, 100 * gigabyte - at * gigabyte / 28)).collect();
        let hours = full_in_s(&day).unwrap() / 3_600;
        assert!((208..212).contains(&hours), "{hours}");
        assert_eq!(full_in_s(&day[..12]), None, "less than an hour of samples is not enough");
        let steady: Vec<_> = (0..289).map(|at| disk(at * 5, gigabyte + at % 2)).collect();
        assert_eq!(full_in_s(&steady), None);
    }

    #[test]
    fn baseline_is_the_median_of_the_hour() {
        let step = |us: u64| v1::Sample { step_us: vec![us], ..v1::Sample::default() };
        let hour: Vec<_> = [900, 1_100, 0, 1_000, 70_000, 80_000, 1_200].map(step).into();
        assert_eq!(baseline(&hour, 0), 1_200);
        assert_eq!(baseline(&hour[..5], 0), 0);
        assert_eq!(baseline(&hour, 1), 0);
    }

    #[tokio::test]
    async fn a_sample_says_in_which_seconds_requests_failed() {
        let node = TestNode::new(Config::default());
        let stats = node.stats();
        let mut recorder = stats.recorder.lock();
        let start_ms = wall_ms().next_multiple_of(10_000);
        for second in 0..=10 {
            if [4, 7].contains(&second) {
                node.router.metrics.count_request("put", "NO_QUORUM", Duration::ZERO);
            }
            recorder.record(&node.router, &stats.status_pages, start_ms + second * 1_000);
        }
        let sample = recorder.samples(Series::TenSeconds, start_ms, start_ms + 10_000).remove(0);
        let times = [sample.first_failure_unix_ms, sample.last_failure_unix_ms].map(|at| at - start_ms);
        assert_eq!((sample.failed, times), (2, [4_000, 7_000]));
    }

    /// Reading a week of samples delays clients.
    #[tokio::test]
    async fn a_week_of_samples_is_read_once() {
        let node = TestNode::new(Config::default());
        let now_ms = wall_ms();
        let series = Series::FiveMinutes;
        let put = |free_bytes: u64| {
            let before = node.stats();
            let recorder = before.recorder.lock();
            let newest = now_ms / series.step_ms();
            for ago in 0..100 {
                let sample = v1::Sample {
                    at_unix_ms: (newest - ago) * series.step_ms(),
                    free_bytes: free_bytes * (1_000 + ago),
                    ..v1::Sample::default()
                };
                let span = newest - ago - 1;
                recorder.store.put(series, span, &encode(sample)).unwrap();
            }
        };
        put(100_000_000);
        let stats = node.stats();
        let mut recorder = stats.recorder.lock();
        let full_in_s = recorder.full_in_s();
        assert!(full_in_s.is_some());
        put(0);
        recorder.summarize(now_ms);
        assert_eq!(recorder.full_in_s(), full_in_s);
    }
}
