//! Tests the collection and retention of statistics, using mock peers.

use super::*;
use crate::router::tests::{TestNode, view};
use mareedb_api::v1::vitals_server::{Vitals as Service, VitalsServer};
use mareedb_config::Config;
use mareedb_ipc::wire::gateway::FromConsensus;
use std::sync::atomic::{AtomicU64, Ordering};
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

#[tokio::test]
async fn week_is_fetched_even_if_a_day_is_cached() {
    const DAY_MS: u64 = 86_400_000;
    let now_ms = wall_ms();
    let week = move |request: &v1::VitalsRequest| {
        let days = (0..7).map(|day| sample(now_ms, day * DAY_MS));
        let since = request.since_unix_ms;
        report(now_ms, days.filter(|day| day.at_unix_ms > since).collect()).stats
    };
    let (_node, stats, _serving) = node_with_peer(week).await;
    let mut seen = Vec::new();
    for days in [1, 7] {
        let window_ms = days * DAY_MS;
        let samples = stats.series(Series::FiveMinutes, now_ms, window_ms).await;
        seen.push(samples["node2"].len());
    }
    assert_eq!(seen, [1, 7]);
}

#[tokio::test]
async fn cached_series_expires_before_peers_appear_down() {
    let requested = Arc::new(AtomicU64::new(0));
    let counted = requested.clone();
    let respond = move |_: &v1::VitalsRequest| {
        counted.fetch_add(1, Ordering::Relaxed);
        v1::VitalsResponse::default()
    };
    let (_node, stats, _serving) = node_with_peer(respond).await;
    let now_ms = wall_ms();
    requested.store(0, Ordering::Relaxed);
    // The cache must expire within three steps, after which a node would appear down, and when the clock is set back.
    for at_ms in [now_ms, now_ms + 1_000, now_ms + 2 * STEP_MS, now_ms - HOUR_MS] {
        stats.series(Series::TenSeconds, at_ms, 6 * HOUR_MS).await;
    }
    assert_eq!(requested.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn departed_node_is_evicted_after_an_hour() {
    let (_node, stats) = node();
    let now_ms = wall_ms();
    let old = now_ms - HOUR_MS - STEP_MS;
    {
        let mut others = stats.cache.lock();
        let hour = [(old, sample(old, 0))].into();
        others.hours.insert("gone".into(), hour);
        let part = v1::SlowPart { at_unix_ms: old, ..v1::SlowPart::default() };
        others.slow.insert("gone".into(), [((old, 0, 0), part)].into());
    }
    stats.store_report("node2", report(now_ms, vec![sample(now_ms, 0)]));
    let hour = stats.hour();
    let known: Vec<&String> = hour.keys().collect();
    assert_eq!(known, ["node2"]);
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
    let hour = &stats.hour()["node1"];
    let recent = hour.iter().find(|sample| sample.at_unix_ms <= now_ms + STEP_MS);
    assert!(recent.is_some(), "no local sample after the clock change: {hour:?}");
    // A peer's clock is set back, so polling must resume from the earlier time.
    stats.store_report("node2", report(now_ms, vec![sample(now_ms, 0)]));
    let earlier = now_ms - HOUR_MS / 2;
    stats.store_report("node2", report(earlier, Vec::new()));
    assert!(stats.poll_cursors("node2").0 <= earlier);
    // Parts that the peer resends are deduplicated.
    let part = v1::SlowPart { at_unix_ms: now_ms, took_us: 7, ..v1::SlowPart::default() };
    for _ in 0..2 {
        let mut again = report(earlier, Vec::new());
        again.stats.slow = vec![part.clone()];
        stats.store_report("node2", again);
    }
    assert_eq!(stats.poll_cursors("node2").1, 0);
    assert_eq!(stats.slow(now_ms)["node2"], [part]);
}

#[tokio::test]
async fn history_is_restored_from_peers_even_after_the_first_sample() {
    let (_node, stats) = node();
    let now_ms = wall_ms();
    stats.record_samples(now_ms);
    stats.record_samples(now_ms + STEP_MS);
    assert_eq!(stats.hour()["node1"].len(), 1);
    let mut other = report(now_ms, Vec::new());
    other.stats.others = vec![v1::NodeSamples { node: "node1".into(), samples: vec![sample(now_ms, HOUR_MS / 2)] }];
    stats.store_report("node2", other);
    assert_eq!(stats.hour()["node1"].len(), 2);
}

#[tokio::test]
async fn memory_used_by_peer_reports_is_bounded() {
    let now_ms = wall_ms();
    let respond = move |_: &v1::VitalsRequest| {
        let wide = v1::Sample { first_bucket: 4_000_000_000, write_counts: vec![1], ..sample(now_ms, 0) };
        let far = v1::Sample { at_unix_ms: u64::MAX / STEP_MS * STEP_MS, ..v1::Sample::default() };
        let many = (1..5_000).map(|ms| v1::Sample { at_unix_ms: now_ms - ms, ..v1::Sample::default() });
        let non_members = (0..100)
            .map(|number| v1::NodeSamples { node: format!("stranger{number}"), samples: vec![sample(now_ms, 0)] });
        let long = v1::SlowPart { at_unix_ms: now_ms, key: "k".repeat(100_000), ..v1::SlowPart::default() };
        v1::VitalsResponse {
            samples: [wide, far].into_iter().chain(many).collect(),
            others: non_members.collect(),
            slow: vec![long],
            ..v1::VitalsResponse::default()
        }
    };
    let (_node, stats, _serving) = node_with_peer(respond).await;
    let hour = stats.hour();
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
        requested.store(request.since_unix_ms, Ordering::Relaxed);
        v1::VitalsResponse::default()
    };
    let started_ms = wall_ms();
    let (_node, _stats, _serving) = node_with_peer(respond).await;
    assert!(since.load(Ordering::Relaxed) >= started_ms - HOUR_MS);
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
