mod chains;
mod etcd;
mod placement;
mod quorum;
mod stalls;

use super::findings::slow_link;
use super::*;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::tamperlock::ChainView;
use mareedb_ipc::wire::view::Forming;

struct Fixture {
    view: ClusterView,
    unreachable: BTreeMap<String, DownReason>,
    reports: BTreeMap<String, NodeReport>,
    restarts: BTreeMap<String, [u32; 3]>,
    last_offline_ms: BTreeMap<String, u64>,
    waiting_transactions: BTreeMap<mareedb_ipc::wire::GroupId, usize>,
    chains: Vec<ChainView>,
}

impl Fixture {
    /// Returns a healthy three-node cluster as seen from node1.
    fn healthy() -> Fixture {
        Fixture {
            view: crate::router::tests::view(1, 1),
            unreachable: BTreeMap::new(),
            reports: BTreeMap::new(),
            restarts: BTreeMap::new(),
            last_offline_ms: BTreeMap::new(),
            waiting_transactions: BTreeMap::new(),
            chains: Vec::new(),
        }
    }

    /// Takes a node offline. `reason` determines whether its host refuses connections or is unreachable.
    fn without(mut self, node: usize, reason: DownReason) -> Fixture {
        let member = &mut self.view.members[node - 1];
        (member.online, member.last_contact_ms) = (false, Some(300_000));
        self.unreachable.insert(member.addr.clone(), reason);
        self
    }

    fn diagnose(&self) -> (Diagnosis, Headline) {
        let document = |chain| crate::service::tamperlock::tests::document(&self.view, chain);
        let input = DiagnosticInput {
            now_ms: 1_700_000_000_000,
            unreachable: self.unreachable.clone(),
            reports: &self.reports,
            restarts: self.restarts.clone(),
            last_offline_ms: self.last_offline_ms.clone(),
            waiting_transactions: self.waiting_transactions.clone(),
            chains: self.chains.iter().map(document).collect(),
            is_bft: self.view.bft.is_some(),
            is_restoring: false,
            is_open: false,
            requires_tls: false,
            is_etcd_enabled: false,
            awaits_etcd_data: false,
            awaits_native_data: false,
        };
        let report_findings = report_findings(&input, &self.view);
        let diagnosis = diagnose(&input, &self.view, report_findings);
        let headline = headline(&input, &self.view, &diagnosis);
        (diagnosis, headline)
    }

    fn title(&self) -> String {
        self.diagnose().1.title
    }
}

#[test]
fn each_state_has_its_headline() {
    let refused = DownReason::Refused;
    let silent = DownReason::Unreachable;
    let title = |fixture: Fixture| {
        let (_, headline) = fixture.diagnose();
        format!("{}: {}", headline.level, headline.title)
    };
    assert_eq!(title(Fixture::healthy()), "ok: The cluster is healthy");
    assert_eq!(
        title(Fixture::healthy().without(3, refused)),
        "warn: Available, but node3 is down and quorum is at risk"
    );
    assert_eq!(
        title(Fixture::healthy().without(2, silent).without(3, refused)),
        "bad: No quorum: 2 of 3 nodes are down"
    );
    assert_eq!(
        title(Fixture::healthy().without(2, silent).without(3, silent)),
        "bad: You are connected to node1, which is isolated"
    );
    let mut leaderless = Fixture::healthy();
    leaderless.view.groups[1].leader = None;
    assert_eq!(title(leaderless), "bad: Reads and writes are waiting for a leader election");
    let mut forming = Fixture::healthy();
    forming.view.forming = Some(Forming { message: "node3 has not answered".into(), awaited: vec!["node3".into()] });
    assert_eq!(title(forming), "unknown: The cluster is forming: waiting for node3");
    let mut joining = Fixture::healthy();
    joining.view.members[2].joining = true;
    assert_eq!(title(joining), "ok: The cluster is healthy, and node3 is joining");
    let mut stalled = Fixture::healthy();
    stalled.view.members[1].disk_stalled = true;
    assert_eq!(title(stalled), "warn: Available, but the disk of node2 is stalled");
    let mut stalled = Fixture::healthy().without(3, refused);
    stalled.view.members[1].disk_stalled = true;
    assert_eq!(title(stalled), "bad: Writes are blocked: the disk of node2 is stalled");
}

#[test]
fn partition_without_quorum_is_reported_with_its_offline_nodes() {
    let mut fixture = Fixture::healthy().without(3, DownReason::Refused);
    let data = &mut fixture.view.groups[1];
    data.replicas.retain(|(_, node, _)| *node == NodeId(3));
    (data.leader, data.partition) = (None, Some(Default::default()));
    let (diagnosis, headline) = fixture.diagnose();
    assert_eq!(headline.title, "Reads and writes are blocked for the keys of partition 1");
    assert_eq!(Vec::from_iter(diagnosis.reasons.iter().map(|reason| &*reason.code)), ["NO_QUORUM", "MEMBER_DOWN"]);
}

#[test]
fn quorum_loss_reports_which_nodes_to_start() {
    let fixture = Fixture::healthy().without(2, DownReason::Unreachable).without(3, DownReason::Refused);
    let (diagnosis, headline) = fixture.diagnose();
    let advice = "Start node2 or node3: one of them is enough.";
    assert_eq!(headline.text, format!("Reads and writes are blocked. {advice} No acknowledged writes are lost."));
    // Each offline member also gets its own finding with a remedy.
    let codes: Vec<_> = diagnosis.reasons.iter().map(|reason| &*reason.code).collect();
    assert_eq!(codes, ["NO_QUORUM", "MEMBER_DOWN", "MEMBER_DOWN"]);
    // The console lists the quickest remedy first, and the options that remain without a quorum last.
    let (mut findings, _) = diagnosis.split();
    assert_eq!(findings.pop().unwrap().code, "NO_QUORUM");
    assert_eq!(findings[0].node.as_deref(), Some("node3"));
}

#[test]
fn stopped_and_unreachable_members_are_distinguished() {
    let found = |reason| {
        let (diagnosis, _) = Fixture::healthy().without(3, reason).diagnose();
        let found = diagnosis.reasons[0].clone();
        (found.headline, found.steps[0].command.clone())
    };
    let (headline, _) = found(DownReason::Refused);
    assert_eq!(headline, "Maree-DB is not running on node3");
    let (headline, command) = found(DownReason::Unreachable);
    assert_eq!(headline, "node3 is unreachable");
    assert_eq!(command, "ping -c 3 127.0.0.3");
}

#[test]
fn every_finding_has_a_remedy_or_runbook() {
    let mut fixture = Fixture::healthy().without(3, DownReason::Refused);
    let member = &mut fixture.view.members[1];
    (member.disk_stalled, member.clock_ahead) = (true, true);
    (member.slow_round_trip_ms, member.lag_ms) = (Some(300), Some(9_000));
    fixture.view.waiting = vec![("node9".into(), "127.0.0.9:1".into())];
    fixture.view.can_finalize = true;
    let (diagnosis, _) = fixture.diagnose();
    let all = diagnosis.reasons.iter().chain(&diagnosis.notices);
    let mut number = 0;
    for reason in all {
        number += 1;
        assert!(!reason.headline.is_empty() && !reason.means.is_empty(), "{reason:?}");
        assert!(!reason.steps.is_empty() || !reason.runbook.is_empty() || reason.means.contains("Set "), "{reason:?}");
    }
    assert_eq!(number, 7);
    assert!(diagnosis.notices.iter().any(|notice| notice.message.contains("Once all are online and you")));
}

#[test]
fn crash_looping_daemon_counts_as_failed() {
    let mut fixture = Fixture::healthy();
    let report = NodeReport { at_ms: 1_700_000_000_000, ..NodeReport::default() };
    fixture.reports.insert("node2".into(), report);
    fixture.restarts.insert("node2".into(), [0, 3, 0]);
    assert_eq!(fixture.title(), "The cluster is healthy");
    fixture.restarts.insert("node2".into(), [0, 9, 0]);
    let (diagnosis, headline) = fixture.diagnose();
    assert_eq!(headline.title, "Available, but storaged on node2 keeps crashing");
    assert_eq!((diagnosis.failures_tolerated, diagnosis.verdict), (0, Verdict::Healthy));
    let spare = fault_tolerance(&fixture.view, &diagnosis);
    assert_eq!(spare.marks, ["needed", "unsteady", "needed"]);
    // A stale report is ignored.
    fixture.reports.get_mut("node2").unwrap().at_ms -= 60_000;
    assert_eq!(fixture.title(), "The cluster is healthy");
}

#[test]
fn crash_loop_clears_once_the_daemon_stays_up() {
    let mut fixture = Fixture::healthy();
    let exit = |seconds_ago: u64| v1::LastExit {
        at_unix_ms: 1_700_000_000_000 - seconds_ago * 1_000,
        signal: Some(9),
        ..v1::LastExit::default()
    };
    let mut title = |seconds_ago| {
        let mut report = NodeReport { at_ms: 1_700_000_000_000, ..NodeReport::default() };
        report.stats.at_unix_ms = report.at_ms;
        report.stats.status = Some(v1::NodeStatusResponse {
            daemons: vec![v1::Daemon {
                name: "gatewayd".into(),
                last_exit: Some(exit(seconds_ago)),
                ..v1::Daemon::default()
            }],
            ..v1::NodeStatusResponse::default()
        });
        fixture.reports.insert("node2".into(), report);
        fixture.restarts.insert("node2".into(), [0, 0, 9]);
        fixture.title()
    };
    assert_eq!(title(5), "Available, but gatewayd on node2 keeps crashing");
    assert_eq!(title(150), "The cluster is healthy");
}

/// Returns the report of a node that follows `leader` and has the given last-contact times for its peers.
fn report_with_contacts(others: &[(&str, u64)], leader: u64) -> NodeReport {
    let mut report = NodeReport { at_ms: 1_700_000_000_000, ..NodeReport::default() };
    let contacts = others.iter().map(|(node, ms)| v1::Heard {
        node: (*node).into(),
        last_contact_ms: Some(*ms),
        round_trip_us: None,
    });
    report.stats.heard = contacts.collect();
    report.stats.lately = Some(v1::Sample { leader, ..v1::Sample::default() });
    report
}

/// node1 and node2 cannot reach each other, but node3 can reach both.
#[test]
fn broken_link_is_detected_from_every_node() {
    let silent = DownReason::Unreachable;
    let third = || report_with_contacts(&[("node1", 40), ("node2", 50)], 2);
    // Seen from node1, with node2 as the leader.
    let mut fixture = Fixture::healthy().without(2, silent);
    fixture.reports.insert("node3".into(), third());
    fixture.view.members[2].rest_addr = "127.0.0.3:8080".into();
    for group in &mut fixture.view.groups {
        group.leader = None;
    }
    let (diagnosis, headline) = fixture.diagnose();
    assert_eq!(headline.title, "node1 cannot reach the leader, node2");
    assert_eq!(diagnosis.reasons[0].steps[0].link, "http://127.0.0.3:8080/cluster");
    // Seen from node1, with node1 as the leader.
    let mut fixture = Fixture::healthy().without(2, silent);
    fixture.reports.insert("node3".into(), third());
    assert_eq!(fixture.title(), "Available, but node1 and node2 cannot reach each other");
    // Seen from node3, with no writes and therefore no lag.
    let mut fixture = Fixture::healthy();
    fixture.view.me.name = "node3".into();
    fixture.view.me.id = Some(mareedb_ipc::wire::NodeId(3));
    for (node, other) in [("node1", "node2"), ("node2", "node1")] {
        fixture.reports.insert(node.into(), report_with_contacts(&[(other, 60_000), ("node3", 40)], 1));
    }
    assert_eq!(fixture.title(), "Available, but node1 and node2 cannot reach each other");
    // Seen from node3, with node1 lagging.
    let mut fixture = Fixture::healthy();
    fixture.view.me.name = "node3".into();
    for group in &mut fixture.view.groups {
        group.leader = Some(mareedb_ipc::wire::NodeId(2));
    }
    fixture.view.members[0].lag_ms = Some(9_000);
    fixture.reports.insert("node1".into(), report_with_contacts(&[("node2", 60_000), ("node3", 40)], 0));
    assert_eq!(fixture.title(), "Available, but node1 and node2 cannot reach each other");
}

#[test]
fn node_downtime_is_not_reported_as_a_broken_link() {
    let now_ms = 1_700_000_000_000;
    let is_cut = |fixture: &Fixture| fixture.diagnose().0.problems().iter().any(|reason| reason.code == "LINK_CUT");
    // node3 has returned, and both peers were polled before they had reconnected.
    let mut fixture = Fixture::healthy();
    fixture.reports.insert("node2".into(), report_with_contacts(&[("node1", 40), ("node3", 60_000)], 1));
    fixture.reports.insert("node3".into(), report_with_contacts(&[("node1", 40), ("node2", 60_000)], 1));
    fixture.last_offline_ms.insert("node3".into(), now_ms - 500);
    assert!(!is_cut(&fixture));
    fixture.last_offline_ms.insert("node3".into(), now_ms - 10_000);
    assert!(is_cut(&fixture));
    // This node started after node3 failed and has never had contact with it.
    let mut fixture = Fixture::healthy().without(3, DownReason::Refused);
    fixture.view.members[2].last_contact_ms = None;
    fixture.reports.insert("node2".into(), report_with_contacts(&[("node1", 40), ("node3", 60_000)], 1));
    assert!(!is_cut(&fixture));
    // node3 is running, but this node has only just started to observe its peers.
    fixture.reports.insert("node2".into(), report_with_contacts(&[("node1", 40), ("node3", 40)], 1));
    fixture.last_offline_ms.insert("node2".into(), now_ms - 500);
    assert!(!is_cut(&fixture));
    fixture.last_offline_ms.insert("node2".into(), now_ms - 10_000);
    assert!(is_cut(&fixture));
    // node3 accepts this node's connections, but cannot open its own.
    fixture.unreachable.clear();
    fixture.view.members[2].version = "0.4.0".into();
    assert!(is_cut(&fixture));
    // node3 is silent because its release is excluded.
    fixture.view.members[2].version = "0.3.0".into();
    assert_eq!(fixture.diagnose().0.problems()[0].code, "RELEASE_TOO_OLD");
    // node3 has restarted without its data since node2's report.
    fixture.view.members[2].version.clear();
    assert!(!is_cut(&fixture));
    // node2 is lagging because its leader is down.
    let mut fixture = Fixture::healthy().without(3, DownReason::Refused);
    for group in &mut fixture.view.groups {
        group.leader = Some(NodeId(3));
    }
    fixture.view.members[1].lag_ms = Some(9_000);
    fixture.reports.insert("node2".into(), report_with_contacts(&[("node1", 40), ("node3", 300_000)], 0));
    assert!(!is_cut(&fixture));
}

/// A report from before two nodes failed together is no evidence that either is still running.
#[test]
fn nodes_that_fail_together_are_reported_as_down() {
    let refused = DownReason::Refused;
    let mut fixture = Fixture::healthy().without(2, refused).without(3, refused);
    for member in &mut fixture.view.members[1..] {
        member.last_contact_ms = Some(3_000);
    }
    let mut report = report_with_contacts(&[("node1", 40), ("node2", 50)], 2);
    report.at_ms -= 4_000;
    fixture.reports.insert("node3".into(), report.clone());
    let codes = |fixture: &Fixture| -> Vec<String> {
        let reasons = fixture.diagnose().0.reasons.into_iter();
        reasons.map(|reason| reason.code).collect()
    };
    assert_eq!(codes(&fixture), ["NO_QUORUM", "MEMBER_DOWN", "MEMBER_DOWN"]);
    // The old report is also ignored if node3 is still online but has not been polled again.
    fixture.view.members[2].online = true;
    assert_eq!(codes(&fixture), ["MEMBER_DOWN"]);
}

#[test]
fn full_disk_on_a_peer_is_reported() {
    let mut fixture = Fixture::healthy();
    let mut report = report_with_contacts(&[], 1);
    report.stats.lately.as_mut().unwrap().disk_full = true;
    fixture.reports.insert("node3".into(), report);
    let (diagnosis, headline) = fixture.diagnose();
    assert_eq!(headline.title, "Available, but the disk of node3 is full");
    assert_eq!((diagnosis.verdict, diagnosis.failures_tolerated), (Verdict::Degraded, 0));
}

#[test]
fn slow_disk_is_detected_against_its_baseline() {
    let report = |us: u64, baseline_us: u64, disk_writes: u64| {
        let mut fixture = Fixture::healthy();
        let mut report = NodeReport { at_ms: 1_700_000_000_000, ..NodeReport::default() };
        report.stats.step_us = vec![0, 0, 0, us, 0];
        report.stats.usual_us = vec![0, 0, 0, baseline_us, 0];
        report.stats.disk_writes = disk_writes;
        fixture.reports.insert("node3".into(), report);
        fixture.title()
    };
    let slow = "Available, but the disk of node3 is slow";
    assert_eq!(report(64_000, 1_300, 500), slow);
    // With few writes, one outlier can make any disk look slow.
    assert_eq!(report(64_000, 1_300, 20), "The cluster is healthy");
    // A disk is not slow if it is near its baseline, is below the absolute threshold, or has no baseline.
    for (us, baseline_us) in [(64_000, 60_000), (12_000, 1_000), (64_000, 0)] {
        assert_eq!(report(us, baseline_us, 500), "The cluster is healthy");
    }
}

#[test]
fn slow_disks_share_one_headline() {
    let mut fixture = Fixture::healthy();
    for node in ["node2", "node3"] {
        let mut report = NodeReport { at_ms: 1_700_000_000_000, ..NodeReport::default() };
        (report.stats.step_us, report.stats.usual_us) = (vec![64_000; 5], vec![1_300; 5]);
        report.stats.disk_writes = 500;
        fixture.reports.insert(node.into(), report);
    }
    assert_eq!(fixture.title(), "Available, but the disks of node2 and node3 are slow");
}

#[test]
fn a_dead_node_loses_the_findings_of_its_last_report() {
    let codes = |reason| {
        let mut fixture = Fixture::healthy().without(3, reason);
        fixture.reports.insert("node3".into(), NodeReport { at_ms: 1_700_000_000_000, ..NodeReport::default() });
        fixture.restarts.insert("node3".into(), [0, 9, 0]);
        Vec::from_iter(fixture.diagnose().0.problems().iter().map(|found| found.code.clone()))
    };
    assert_eq!(codes(DownReason::Refused), ["MEMBER_DOWN"]);
    assert_eq!(codes(DownReason::Unreachable), ["MEMBER_DOWN", "CRASH_LOOP"]);
}

#[test]
fn the_settings_for_a_slow_link_are_valid_and_enough() {
    for round_trip_ms in [201, 310, 1_000] {
        let advice = slow_link("node2", round_trip_ms);
        let keys = ["heartbeat_ms", "election_timeout_min_ms", "election_timeout_max_ms"];
        let settings = keys.map(|key| {
            let (_, value) = advice.split_once(&format!("cluster.{key} = ")).expect(key);
            let digits = value.find(|c: char| !c.is_ascii_digit());
            format!("{key} = {}", &value[..digits.unwrap_or(value.len())])
        });
        let text = format!("[cluster]\n{}\n", settings.join("\n"));
        let config = mareedb_config::parse(&text, "x").expect("the recommended settings should be valid");
        let heartbeat_ms = config.cluster.heartbeat_interval_ms();
        assert!(heartbeat_ms * 4 >= round_trip_ms * 5, "{advice}");
    }
}

#[test]
fn joining_node_does_not_degrade_the_cluster() {
    let mut fixture = Fixture::healthy();
    let member = &mut fixture.view.members[2];
    (member.joining, member.online, member.lag_ms) = (true, false, Some(90_000));
    let (diagnosis, _) = fixture.diagnose();
    assert_eq!((diagnosis.verdict, diagnosis.reasons.len()), (Verdict::Healthy, 0));
    let status = crate::status::cluster(&fixture.view, diagnosis, &[]);
    assert_ne!(status.replication_lag_ms_max, Some(90_000));
    fixture.view.members[2].joining = false;
    assert_eq!(fixture.diagnose().0.verdict, Verdict::Degraded);
}

#[test]
fn notices_suggest_only_possible_actions() {
    let mut fixture = Fixture::healthy();
    let addr = "10.0.0.9:7001";
    let notices = |fixture: &Fixture| {
        let notices = fixture.diagnose().0.notices.into_iter();
        let texts = notices.map(|notice| format!("{}: {}", notice.code, notice.message));
        texts.collect::<Vec<_>>().join("\n")
    };
    fixture.view.waiting = vec![("node9".into(), addr.into())];
    assert!(notices(&fixture).ends_with(&format!("add-node {addr}")));
    fixture.view.waiting = vec![("node2".into(), addr.into())];
    assert!(notices(&fixture).contains("give the new node a different cluster.node_id"));
    // Only the operator knows whether the member will return, so both remedies are offered.
    fixture.view.members[1].online = false;
    let both = notices(&fixture);
    assert!(both.contains("--replace node2") && both.contains("If it will return"));
    fixture.view.members[1].addr = addr.into();
    assert!(notices(&fixture).contains("is waiting to rejoin"));
    // No node can be added without a quorum, but a moved member may be the reason why the quorum is lost.
    fixture.view.moved = vec![("node2".into(), addr.into())];
    for member in &mut fixture.view.members {
        member.online = false;
    }
    let found = notices(&fixture);
    assert!(found.starts_with("MEMBER_MOVED") && !found.contains("NODE_WAITS"));
}

#[test]
fn stalled_and_crash_looping_node_counts_as_one_failure() {
    let mut fixture = Fixture::healthy();
    for id in [4, 5] {
        let mut member = fixture.view.members[2].clone();
        (member.id, member.name) = (NodeId(id), format!("node{id}"));
        fixture.view.members.push(member);
    }
    assert_eq!(fixture.diagnose().0.failures_tolerated, 2);
    let report = NodeReport { at_ms: 1_700_000_000_000, ..NodeReport::default() };
    fixture.reports.insert("node2".into(), report);
    fixture.restarts.insert("node2".into(), [0, 9, 0]);
    // The node cannot acknowledge writes while its storaged is starting.
    for is_stalled in [false, true] {
        fixture.view.members[1].disk_stalled = is_stalled;
        assert_eq!(fixture.diagnose().0.failures_tolerated, 1);
    }
}

#[test]
fn suggested_commands_exclude_unsafe_peer_input() {
    let mut fixture = Fixture::healthy();
    let waiting = |name: &str, addr: &str| (name.to_owned(), addr.to_owned());
    fixture.view.waiting = vec![
        waiting("node8", "[fe80::1%eth0]:7001"),
        waiting("node9", "127.0.0.9:1; reboot"),
        waiting("$(reboot)", "127.0.0.9:1"),
        waiting("", "127.0.0.9:1"),
    ];
    let (diagnosis, _) = fixture.diagnose();
    let commands = diagnosis.notices.iter().flat_map(|notice| &notice.steps);
    let commands: Vec<&str> = commands.map(|step| &*step.command).collect();
    assert_eq!(commands, ["maree-db-cli cluster add-node [fe80::1%eth0]:7001"]);
    assert_eq!(diagnosis.notices.len(), 1);
}

#[test]
fn mem_9_lagging_voter_reduces_fault_tolerance() {
    let mut fixture = Fixture::healthy();
    assert_eq!(fixture.diagnose().0.failures_tolerated, 1);
    fixture.view.members[2].lag_ms = Some(LAGGING_MS + 1);
    assert_eq!(fixture.diagnose().0.failures_tolerated, 0);
}

#[test]
fn mem_12_a_node_without_the_metadata_reports_that_it_is_starting() {
    let degraded = Fixture::healthy().without(3, DownReason::Refused);
    for (mut fixture, verdict) in [(Fixture::healthy(), Verdict::NoQuorum), (degraded, Verdict::Degraded)] {
        fixture.view.has_metadata = false;
        let (diagnosis, _) = fixture.diagnose();
        assert_eq!(diagnosis.verdict, verdict);
        assert!(diagnosis.reasons.iter().any(|reason| reason.code == "STARTING"), "{:?}", diagnosis.reasons);
    }
}
