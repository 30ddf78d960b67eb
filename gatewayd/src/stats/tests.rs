//! Tests the collection and retention of statistics, using mock peers.

use super::*;
use crate::router::tests::{TestNode, view};
use mareedb_api::v1::vitals_server::{Vitals as Service, VitalsServer};
use mareedb_config::Config;
use mareedb_ipc::wire::gateway::FromConsensus;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

const STEP_MS: u64 = 10_000;

/// Returns node 1 of a three-node cluster and its statistics.
fn node() -> (TestNode, Arc<NodeStats>) {
    let mut node = TestNode::new(Config::default());
    let stats = node.stats();
    node.set_leaders(1, 1);
    (node, stats)
}

/// Returns a ten-second sample that ended `ago_ms` before `now_ms`.
fn sample(now_ms: u64, ago_ms: u64) -> v1::Sample {
    v1::Sample {
        at_unix_ms: (now_ms - ago_ms) / STEP_MS * STEP_MS,
        span_ms: 10_000,
        writes: 1,
        ..v1::Sample::default()
    }
}

/// Returns a node report with the given samples.
fn report(now_ms: u64, samples: Vec<v1::Sample>) -> NodeReport {
    NodeReport {
        stats: v1::VitalsResponse { at_unix_ms: now_ms, samples, ..v1::VitalsResponse::default() },
        at_ms: now_ms,
        round_trip_us: 1,
    }
}

/// A mock peer that responds by calling a closure.
struct MockPeer<A>(A);

#[tonic::async_trait]
impl<A> Service for MockPeer<A>
where
    A: Fn(&v1::VitalsRequest) -> v1::VitalsResponse + Send + Sync + 'static,
{
    async fn read(&self, request: Request<v1::VitalsRequest>) -> Result<Response<v1::VitalsResponse>, Status> {
        Ok(Response::new(self.0(request.get_ref())))
    }
}

/// Returns [`node`] with a mock node 2 that has been polled once.
async fn node_with_peer(
    respond: impl Fn(&v1::VitalsRequest) -> v1::VitalsResponse + Send + Sync + 'static,
) -> (TestNode, Arc<NodeStats>, JoinSet<std::io::Result<()>>) {
    let (mut node, stats) = node();
    node.router.peers().tls.use_plaintext();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut view = view(1, 1);
    view.members[1].addr = listener.local_addr().unwrap().to_string();
    node.consensus_sends(&FromConsensus::View(Box::new(view)));
    let routes = Routes::new(VitalsServer::new(MockPeer(respond)));
    let mut serving = JoinSet::new();
    serving.spawn(async move { axum::serve(listener, routes.into_axum_router()).await });
    poll(&node, &stats).await;
    assert!(stats.reports().contains_key("node2"));
    (node, stats, serving)
}

async fn poll(node: &TestNode, stats: &NodeStats) {
    let mut asker = stats.poller.lock().await;
    asker.poll(&node.router, stats, true).await;
}

fn hour(stats: &NodeStats, now_ms: u64) -> SamplesByNode {
    let mut hour = stats.samples(Series::TenSeconds, now_ms, HOUR_MS);
    hour.retain(|_, samples| !samples.is_empty());
    hour
}

/// Returns the sample of a series that ended most recently before `at_ms`.
fn sample_of(series: Series, at_ms: u64) -> v1::Sample {
    v1::Sample { at_unix_ms: at_ms / series.step_ms() * series.step_ms(), writes: 1, ..v1::Sample::default() }
}

#[tokio::test]
async fn every_series_of_a_peer_outlasts_it() {
    let now_ms = wall_ms();
    let is_dead = Arc::new(AtomicBool::new(false));
    let has_died = is_dead.clone();
    let respond = move |request: &v1::VitalsRequest| {
        let series = series_of(request.step_s).filter(|_| !has_died.load(Ordering::Relaxed));
        report(now_ms, Vec::from_iter(series.map(|series| sample_of(series, now_ms)))).stats
    };
    let (node, stats, _serving) = node_with_peer(respond).await;
    is_dead.store(true, Ordering::Relaxed);
    poll(&node, &stats).await;
    for series in Series::ALL {
        assert_eq!(stats.samples(series, now_ms, series.retention_ms())["node2"], [sample_of(series, now_ms)]);
    }
}

#[tokio::test]
async fn a_departed_node_is_evicted() {
    let (_node, stats) = node();
    let now_ms = wall_ms();
    let old = now_ms - Series::TenSeconds.retention_ms() - STEP_MS;
    {
        let mut others = stats.cache.lock();
        others.samples.add(Series::TenSeconds, "gone", vec![sample(old, 0)], old);
        let part = v1::SlowPart { at_unix_ms: old, ..v1::SlowPart::default() };
        others.slow.insert("gone".into(), [((old, 0, 0), part)].into());
    }
    assert!(stats.samples(Series::TenSeconds, now_ms, HOUR_MS).contains_key("gone"));
    stats.store_report("node2", report(now_ms, vec![sample(now_ms, 0)]));
    assert!(!stats.samples(Series::TenSeconds, now_ms, HOUR_MS).contains_key("gone"));
    assert!(!stats.slow(now_ms).contains_key("gone"));
}

#[tokio::test]
async fn history_continues_after_the_clock_is_set_back() {
    let (_node, stats) = node();
    let now_ms = wall_ms();
    let ahead = now_ms + HOUR_MS;
    stats.record_samples(ahead);
    stats.record_samples(ahead + STEP_MS);
    stats.record_samples(now_ms);
    stats.record_samples(now_ms + STEP_MS);
    assert!(hour(&stats, now_ms + STEP_MS).contains_key("node1"), "no local sample after the clock change");
    // A peer's clock is set back, so polling must resume from the earlier time.
    stats.store_report("node2", report(now_ms, vec![sample(now_ms, 0)]));
    let earlier = now_ms - 300_000;
    stats.store_report("node2", report(earlier, Vec::new()));
    assert!(stats.poll_cursors(Series::Seconds, "node2").0 <= earlier);
    // Parts that the peer resends are deduplicated.
    let part = v1::SlowPart { at_unix_ms: now_ms, took_us: 7, ..v1::SlowPart::default() };
    for _ in 0..2 {
        let mut again = report(earlier, Vec::new());
        again.stats.slow = vec![part.clone()];
        stats.store_report("node2", again);
    }
    assert_eq!(stats.poll_cursors(Series::Seconds, "node2").1, 0);
    assert_eq!(stats.slow(now_ms)["node2"], [part]);
}

#[tokio::test]
async fn own_samples_and_those_of_a_failed_node_are_recovered_from_a_peer() {
    let now_ms = wall_ms();
    let respond = move |request: &v1::VitalsRequest| {
        let samples = Vec::from_iter(series_of(request.step_s).map(|series| sample_of(series, now_ms)));
        let others = vec![v1::NodeSamples { node: request.others_of.clone(), samples, step_s: request.step_s }];
        v1::VitalsResponse { others, ..v1::VitalsResponse::default() }
    };
    let (_node, stats, _serving) = node_with_peer(respond).await;
    for series in Series::ALL {
        let samples = stats.samples(series, now_ms, series.retention_ms());
        for node in ["node1", "node3"] {
            assert_eq!(samples[node], [sample_of(series, now_ms)]);
        }
    }
}

#[tokio::test]
async fn the_last_hour_is_exchanged_with_release_0_4_0() {
    let now_ms = wall_ms();
    let copy = move |node: &str| v1::NodeSamples { node: node.into(), samples: vec![sample(now_ms, 0)], step_s: 0 };
    let respond = move |_: &v1::VitalsRequest| v1::VitalsResponse {
        others: vec![copy("node1"), copy("node3")],
        ..v1::VitalsResponse::default()
    };
    let (_node, stats, _serving) = node_with_peer(respond).await;
    assert_eq!(Vec::from_iter(hour(&stats, now_ms).into_keys()), ["node1", "node3"]);
    assert!(stats.samples(Series::Seconds, now_ms, HOUR_MS).values().all(Vec::is_empty));
    let request = v1::VitalsRequest { others: true, step_s: 10, ..v1::VitalsRequest::default() };
    assert_eq!(stats.respond(&request).others, [copy("node3")]);
}

#[tokio::test]
async fn the_journal_of_a_peer_is_saved_unless_its_clock_differs() {
    for (offset_ms, expected) in [(0, 1), (60_000, 0)] {
        let respond = move |_: &v1::VitalsRequest| {
            let at_unix_ms = wall_ms() + offset_ms;
            let periods = vec![v1::Period { kind: v1::PeriodKind::Observed.into(), ..v1::Period::default() }];
            let journal = Some(v1::Journal { until_unix_ms: at_unix_ms, periods });
            v1::VitalsResponse { at_unix_ms, journal, ..v1::VitalsResponse::default() }
        };
        let (node, stats, _serving) = node_with_peer(respond).await;
        stats.journal.lock().save(&stats.store, wall_ms());
        assert_eq!(node.stats().journal(0).periods.len(), expected);
    }
}

#[tokio::test]
async fn memory_used_by_peer_reports_is_bounded() {
    let now_ms = wall_ms();
    let respond = move |_: &v1::VitalsRequest| {
        let wide = v1::Sample { first_bucket: 4_000_000_000, write_counts: vec![1], ..sample(now_ms, 0) };
        let far = v1::Sample { at_unix_ms: u64::MAX / STEP_MS * STEP_MS, ..v1::Sample::default() };
        let many = (1..5_000).map(|ms| v1::Sample { at_unix_ms: now_ms - ms, ..v1::Sample::default() });
        let non_members = (0..100).map(|number| v1::NodeSamples {
            node: format!("stranger{number}"),
            samples: vec![sample(now_ms, 0)],
            step_s: 10,
        });
        let long = v1::SlowPart { at_unix_ms: now_ms, key: "k".repeat(100_000), ..v1::SlowPart::default() };
        v1::VitalsResponse {
            samples: [wide, far].into_iter().chain(many).collect(),
            others: non_members.collect(),
            slow: vec![long],
            ..v1::VitalsResponse::default()
        }
    };
    let (_node, stats, _serving) = node_with_peer(respond).await;
    let hour = hour(&stats, now_ms);
    let retained = hour.get("node2").map_or(0, Vec::len);
    assert!((hour.len(), retained) <= (1, 2), "{} nodes, {retained} samples", hour.len());
    let buckets = |sample: &v1::Sample| sample.first_bucket as usize + sample.write_counts.len();
    assert!(hour.values().flatten().all(|sample| buckets(sample) < 100));
    assert_eq!(stats.slow(now_ms).get("node2"), None);
}

#[tokio::test]
async fn polling_is_limited_to_the_retention_period() {
    let since = Arc::new(AtomicU64::new(0));
    let requested = since.clone();
    let respond = move |request: &v1::VitalsRequest| {
        if request.step_s == 10 && !request.others {
            requested.store(request.since_unix_ms, Ordering::Relaxed);
        }
        v1::VitalsResponse::default()
    };
    let started_ms = wall_ms();
    let (_node, _stats, _serving) = node_with_peer(respond).await;
    assert!(since.load(Ordering::Relaxed) >= started_ms - Series::TenSeconds.retention_ms());
}

#[tokio::test]
async fn a_peer_limits_etcd_transactions_for_as_long_as_it_is_a_member() {
    let respond =
        |_: &v1::VitalsRequest| v1::VitalsResponse { etcd_txn_elements_max: Some(20_000), ..Default::default() };
    let (mut node, stats, _serving) = node_with_peer(respond).await;
    assert_eq!(node.router.txn_elements_max(), 20_000);
    let mut alone = view(1, 1);
    alone.members.truncate(1);
    node.consensus_sends(&FromConsensus::View(Box::new(alone)));
    poll(&node, &stats).await;
    assert_eq!(node.router.txn_elements_max(), node.router.memory.sizes.txn_elements);
}
