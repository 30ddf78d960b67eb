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
fn node() -> (TestNode, Arc<Vitals>) {
    let mut node = TestNode::new(Config::default());
    let vitals = node.vitals();
    node.set_leaders(1, 1);
    (node, vitals)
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
fn told(now_ms: u64, samples: Vec<v1::Sample>) -> Told {
    Told {
        vitals: v1::VitalsResponse { at_unix_ms: now_ms, samples, ..v1::VitalsResponse::default() },
        at_ms: now_ms,
        round_trip_us: 1,
    }
}

/// A mock peer that responds by calling a closure.
struct Other<A>(A);

#[tonic::async_trait]
impl<A> Service for Other<A>
where
    A: Fn(&v1::VitalsRequest) -> v1::VitalsResponse + Send + Sync + 'static,
{
    async fn read(&self, request: Request<v1::VitalsRequest>) -> Result<Response<v1::VitalsResponse>, Status> {
        Ok(Response::new(self.0(request.get_ref())))
    }
}

/// Returns [`node`] with a mock node 2 that has been polled once.
async fn beside(
    answer: impl Fn(&v1::VitalsRequest) -> v1::VitalsResponse + Send + Sync + 'static,
) -> (TestNode, Arc<Vitals>, JoinSet<std::io::Result<()>>) {
    let (mut node, vitals) = node();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut view = view(1, 1);
    view.members[1].addr = listener.local_addr().unwrap().to_string();
    node.consensus_sends(&FromConsensus::View(Box::new(view)));
    let routes = Routes::new(VitalsServer::new(Other(answer)));
    let mut serving = JoinSet::new();
    serving.spawn(async move { axum::serve(listener, routes.into_axum_router()).await });
    ask(&node, &vitals).await;
    assert!(vitals.told().contains_key("node2"));
    (node, vitals, serving)
}

async fn ask(node: &TestNode, vitals: &Vitals) {
    let mut asker = vitals.asker.lock().await;
    asker.turn(&node.router, vitals, true).await;
}

#[tokio::test]
async fn a_week_is_asked_for_also_when_a_day_of_it_is_known() {
    const DAY_MS: u64 = 86_400_000;
    let now_ms = wall_ms();
    let week = move |request: &v1::VitalsRequest| {
        let days = (0..7).map(|day| sample(now_ms, day * DAY_MS));
        let since = request.since_unix_ms;
        told(now_ms, days.filter(|day| day.at_unix_ms > since).collect()).vitals
    };
    let (_node, vitals, _serving) = beside(week).await;
    let mut seen = Vec::new();
    for days in [1, 7] {
        let window_ms = days * DAY_MS;
        let samples = vitals.series(Series::FiveMinutes, now_ms, window_ms).await;
        seen.push(samples["node2"].len());
    }
    assert_eq!(seen, [1, 7]);
}

#[tokio::test]
async fn samples_of_others_are_not_so_old_that_they_look_dead() {
    let asked = Arc::new(AtomicU64::new(0));
    let counted = asked.clone();
    let answer = move |_: &v1::VitalsRequest| {
        counted.fetch_add(1, Ordering::Relaxed);
        v1::VitalsResponse::default()
    };
    let (_node, vitals, _serving) = beside(answer).await;
    let now_ms = wall_ms();
    asked.store(0, Ordering::Relaxed);
    // The cache must expire within three steps, after which a node would appear down, and when the clock is set back.
    for at_ms in [now_ms, now_ms + 1_000, now_ms + 2 * STEP_MS, now_ms - HOUR_MS] {
        vitals.series(Series::TenSeconds, at_ms, 6 * HOUR_MS).await;
    }
    assert_eq!(asked.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn a_node_that_is_gone_is_forgotten_after_an_hour() {
    let (_node, vitals) = node();
    let now_ms = wall_ms();
    let old = now_ms - HOUR_MS - STEP_MS;
    {
        let mut others = vitals.others.lock();
        let hour = [(old, sample(old, 0))].into();
        others.hours.insert("gone".into(), hour);
        let part = v1::SlowPart { at_unix_ms: old, ..v1::SlowPart::default() };
        others.slow.insert("gone".into(), [((old, 0, 0), part)].into());
    }
    vitals.hear("node2", told(now_ms, vec![sample(now_ms, 0)]));
    let hour = vitals.hour();
    let known: Vec<&String> = hour.keys().collect();
    assert_eq!(known, ["node2"]);
    assert!(!vitals.slow(now_ms).contains_key("gone"));
}

#[tokio::test]
async fn a_clock_that_is_set_back_ends_no_history() {
    let (_node, vitals) = node();
    let now_ms = wall_ms();
    let ahead = now_ms + HOUR_MS;
    vitals.look(ahead);
    vitals.look(ahead + STEP_MS);
    vitals.look(now_ms);
    vitals.look(now_ms + STEP_MS);
    let hour = &vitals.hour()["node1"];
    let lately = hour.iter().find(|sample| sample.at_unix_ms <= now_ms + STEP_MS);
    assert!(lately.is_some(), "no local sample after the clock change: {hour:?}");
    // A peer's clock is set back, so polling must resume from the earlier time.
    vitals.hear("node2", told(now_ms, vec![sample(now_ms, 0)]));
    let earlier = now_ms - HOUR_MS / 2;
    vitals.hear("node2", told(earlier, Vec::new()));
    assert!(vitals.newest_of("node2").0 <= earlier);
    // Parts that the peer resends are deduplicated.
    let part = v1::SlowPart { at_unix_ms: now_ms, took_us: 7, ..v1::SlowPart::default() };
    for _ in 0..2 {
        let mut again = told(earlier, Vec::new());
        again.vitals.slow = vec![part.clone()];
        vitals.hear("node2", again);
    }
    assert_eq!(vitals.newest_of("node2").1, 0);
    assert_eq!(vitals.slow(now_ms)["node2"], [part]);
}

#[tokio::test]
async fn a_node_gets_its_past_back_also_after_its_first_sample() {
    let (_node, vitals) = node();
    let now_ms = wall_ms();
    vitals.look(now_ms);
    vitals.look(now_ms + STEP_MS);
    assert_eq!(vitals.hour()["node1"].len(), 1);
    let mut other = told(now_ms, Vec::new());
    other.vitals.others = vec![v1::NodeSamples { node: "node1".into(), samples: vec![sample(now_ms, HOUR_MS / 2)] }];
    vitals.hear("node2", other);
    assert_eq!(vitals.hour()["node1"].len(), 2);
}

#[tokio::test]
async fn what_another_node_tells_takes_no_more_memory_than_a_node_has_to_tell() {
    let now_ms = wall_ms();
    let answer = move |_: &v1::VitalsRequest| {
        let wide = v1::Sample { first_bucket: 4_000_000_000, write_counts: vec![1], ..sample(now_ms, 0) };
        let far = v1::Sample { at_unix_ms: u64::MAX / STEP_MS * STEP_MS, ..v1::Sample::default() };
        let many = (1..5_000).map(|ms| v1::Sample { at_unix_ms: now_ms - ms, ..v1::Sample::default() });
        let strangers = (0..100)
            .map(|number| v1::NodeSamples { node: format!("stranger{number}"), samples: vec![sample(now_ms, 0)] });
        let long = v1::SlowPart { at_unix_ms: now_ms, key: "k".repeat(100_000), ..v1::SlowPart::default() };
        v1::VitalsResponse {
            samples: [wide, far].into_iter().chain(many).collect(),
            others: strangers.collect(),
            slow: vec![long],
            ..v1::VitalsResponse::default()
        }
    };
    let (_node, vitals, _serving) = beside(answer).await;
    let hour = vitals.hour();
    let kept = hour.get("node2").map_or(0, Vec::len);
    assert!((hour.len(), kept) <= (1, 2), "{} nodes, {kept} samples", hour.len());
    let buckets = |sample: &v1::Sample| sample.first_bucket as usize + sample.write_counts.len();
    assert!(hour.values().flatten().all(|sample| buckets(sample) < 100));
    assert_eq!(vitals.slow(now_ms).get("node2"), None);
}

#[tokio::test]
async fn others_are_not_asked_for_more_than_is_kept_of_them() {
    let since = Arc::new(AtomicU64::new(0));
    let asked = since.clone();
    let answer = move |request: &v1::VitalsRequest| {
        asked.store(request.since_unix_ms, Ordering::Relaxed);
        v1::VitalsResponse::default()
    };
    let began_ms = wall_ms();
    let (_node, _vitals, _serving) = beside(answer).await;
    assert!(since.load(Ordering::Relaxed) >= began_ms - HOUR_MS);
}
