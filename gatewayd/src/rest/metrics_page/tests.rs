use super::*;
use crate::daemons::Calls;
use crate::peer::Peers;
use crate::service::Services;
use mareedb_config::Config;
use mareedb_ipc::once::Sessions;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, RandomId};
use mareedb_ipc::{Channel, Outbox, Role};
use std::time::Duration;

const MANUAL: &str = include_str!("../../../../docs/metrics.md");

#[test]
fn histogram_buckets_are_cumulative() {
    let metrics = Metrics::default();
    metrics.count_request("put", "OK", Duration::from_micros(60));
    metrics.count_request("put", "OK", Duration::from_secs(60));
    let mut out = Text::default();
    requests(&mut out, &metrics);
    let text = out.0;
    for line in [
        "mareedb_requests_total{operation=\"put\",code=\"OK\"} 2",
        "mareedb_request_seconds_bucket{operation=\"put\",le=\"0.00005\"} 0",
        "mareedb_request_seconds_bucket{operation=\"put\",le=\"0.0001\"} 1",
        "mareedb_request_seconds_bucket{operation=\"put\",le=\"+Inf\"} 2",
        "mareedb_request_seconds_count{operation=\"put\"} 2",
        "mareedb_hop_seconds_count{hop=\"read\"} 0",
    ] {
        assert!(text.contains(line), "{line} is not in\n{text}");
    }
}

#[tokio::test]
async fn cancelled_request_is_counted() {
    use futures::FutureExt;
    let metrics = Metrics::default();
    let never = std::future::pending::<Result<(), ()>>();
    let waits = metrics.measure("get", never, |()| "");
    assert!(waits.now_or_never().is_none());
    let mut out = Text::default();
    requests(&mut out, &metrics);
    let line = "mareedb_requests_total{operation=\"get\",code=\"CANCELLED\"} 1";
    assert!(out.0.contains(line), "{}", out.0);
}

#[test]
fn leader_without_a_quorum_is_not_reported_as_leader() {
    let mut view = crate::router::tests::view(1, 1);
    let node = v1::NodeStatusResponse {
        groups: vec![v1::LocalReplica {
            id: FIRST_DATA_GROUP.0.into(),
            role: MemberRole::Leader.into(),
            ..v1::LocalReplica::default()
        }],
        ..v1::NodeStatusResponse::default()
    };
    let leader = |view: Option<&ClusterView>| {
        let mut out = Text::default();
        groups(&mut out, &node, view);
        let mut lines = out.0.lines();
        let line = lines.find(|line| line.starts_with("mareedb_raft_leader{"));
        line.expect("the metric has a sample").to_owned()
    };
    assert_eq!(leader(Some(&view)), "mareedb_raft_leader{group=\"1\"} 1");
    // The replica itself still reports the leader role.
    view.groups[1].leader = None;
    view.groups[1].quorum_ok = false;
    assert_eq!(leader(Some(&view)), "mareedb_raft_leader{group=\"1\"} 0");
    assert_eq!(leader(None), "mareedb_raft_leader{group=\"1\"} 0");
}

#[test]
fn fullest_ring_between_two_daemons_is_reported() {
    let link = |used_bytes, capacity_bytes| v1::Link {
        from: "gatewayd".into(),
        to: "consensusd".into(),
        capacity_bytes,
        used_bytes,
    };
    let cases = [
        (vec![link(60, 100), link(200, 1_000)], (60, 100)),
        (vec![link(200, 1_000), link(60, 100)], (60, 100)),
        (vec![link(0, 100), link(0, 1_000), link(0, 10)], (0, 1_000)),
    ];
    for (links, (used, capacity)) in cases {
        let node = v1::NodeStatusResponse { links, ..v1::NodeStatusResponse::default() };
        let mut out = Text::default();
        rings(&mut out, &node);
        for (name, value) in [("used", used), ("capacity", capacity)] {
            let labels = "{from=\"gatewayd\",to=\"consensusd\"}";
            let line = format!("mareedb_ring_{name}_bytes{labels} {value}\n");
            assert!(out.0.contains(&line), "{line} is not in\n{}", out.0);
        }
    }
}

#[test]
fn only_the_affected_node_reports_a_quarantine() {
    use crate::service::tamperlock::tests::{document, healthy_chain, quarantine};
    use mareedb_ipc::wire::stable::tamperlock::QuarantineCause;
    use mareedb_ipc::wire::tamperlock::Healing;
    let mut chain = healthy_chain(FIRST_DATA_GROUP);
    let waits = Healing::NeedsOperator("it was rebuilt today".into());
    quarantine(&mut chain, 3, QuarantineCause::Ordered, waits);
    let known = [document(&crate::router::tests::view(1, 1), &chain)];
    for (me, is_quarantined) in [("node1", 0), ("node3", 1)] {
        let mut out = Text::default();
        chains::chains(&mut out, &known, me, 61_000);
        for (name, value) in [
            ("size", 300),
            ("agreeing", 2),
            ("seal_age_seconds", 60),
            ("quarantined", is_quarantined),
            ("needs_operator", is_quarantined),
        ] {
            let line = format!("mareedb_tamperlock_{name}{{group=\"1\"}} {value}\n");
            assert!(out.0.contains(&line), "{line} is not in\n{}", out.0);
        }
    }
}

/// Renders the metrics of a node that has rejected one response and whose daemons have reported nothing. Every family
/// is present.
fn page_of_a_new_node() -> String {
    let node = NodeInProcess::small("{}");
    let supervisor = NodeStatus {
        start: RandomId(1),
        pid: 1,
        started_unix_ms: 0,
        version: String::new(),
        without_io_uring: None,
        sandbox: Default::default(),
        is_encrypted: false,
    };
    node.memory().status_page().put(Cell::Node, &supervisor);
    let mut own = node.attach(Role::Gateway);
    let sender = own.sender(Role::Consensus, Channel::Client);
    let outbox = Outbox::for_sender(&sender, || {});
    let calls = Calls::new(outbox.clone(), vec![outbox.clone()]);
    let peers = Peers::new(own.start(), outbox.clone(), outbox);
    let router = Router::new(calls, peers, Sessions::new(), Config::default());
    router.memory.count_rejected_response();
    let status_pages = StatusPages {
        supervisor: own.peer_status_page(Role::Supervisor),
        storage: own.peer_status_page(Role::Storage),
    };
    text(&router, &Services::new(&router).watches, &status_pages)
}

#[test]
fn rejected_responses_are_counted_separately_from_requests() {
    let page = page_of_a_new_node();
    let mut lines = page.lines();
    assert!(lines.any(|line| line == "mareedb_answers_refused_total 1"));
    assert!(!page.contains("mareedb_requests_total{"));
}

#[test]
fn docs_metrics_names_every_metric_and_no_other() {
    let mut page = Text(page_of_a_new_node());
    bft::votes(&mut page, &mareedb_ipc::wire::bft::BftView::default(), |node| node.to_string());
    let page = page.0;
    let families: BTreeMap<&str, &str> =
        page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')).collect();
    assert!(families.contains_key("mareedb_raft_term"), "some metric families are missing:\n{page}");
    for (name, kind) in &families {
        let row = format!("| `{name}` | {kind} |");
        assert!(MANUAL.lines().any(|line| line.starts_with(&row)), "docs/metrics.md has no row that starts with {row}");
    }
    let words = MANUAL.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    for word in words.filter(|word| word.starts_with("mareedb_")) {
        // A histogram has three additional series names.
        let family = ["_bucket", "_sum", "_count"]
            .into_iter()
            .find_map(|part| word.strip_suffix(part))
            .filter(|family| families.get(family).copied() == Some("histogram"))
            .unwrap_or(word);
        assert!(families.contains_key(family), "docs/metrics.md mentions {word}, which is not exported");
    }
}
