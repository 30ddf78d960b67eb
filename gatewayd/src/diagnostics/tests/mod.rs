mod chains;

use super::findings::slow_link;
use super::*;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::tamperlock::ChainView;
use mareedb_ipc::wire::view::Forming;

struct World {
    view: ClusterView,
    unreachable: BTreeMap<String, DownReason>,
    told: BTreeMap<String, Told>,
    restarts: BTreeMap<String, [u32; 3]>,
    missed_ms: BTreeMap<String, u64>,
    chains: Vec<ChainView>,
}

impl World {
    /// Returns a healthy three-node cluster as seen from node1.
    fn well() -> World {
        World {
            view: crate::router::tests::view(1, 1),
            unreachable: BTreeMap::new(),
            told: BTreeMap::new(),
            restarts: BTreeMap::new(),
            missed_ms: BTreeMap::new(),
            chains: Vec::new(),
        }
    }

    /// Takes a node offline. `reason` determines whether its host refuses connections or is unreachable.
    fn without(mut self, node: usize, why: DownReason) -> World {
        let member = &mut self.view.members[node - 1];
        (member.online, member.last_contact_ms) = (false, Some(300_000));
        self.unreachable.insert(member.addr.clone(), why);
        self
    }

    fn judge(&self) -> (Judgement, Headline) {
        let document = |chain| crate::service::tamperlock::tests::document(&self.view, chain);
        let scene = Scene {
            now_ms: 1_700_000_000_000,
            unreachable: self.unreachable.clone(),
            told: &self.told,
            restarts: self.restarts.clone(),
            missed_ms: self.missed_ms.clone(),
            chains: self.chains.iter().map(document).collect(),
            is_bft: self.view.bft.is_some(),
            is_restoring: false,
            requires_tls: false,
        };
        let by_vitals = by_vitals(&scene, &self.view);
        let judgement = judge(&scene, &self.view, by_vitals);
        let headline = headline(&scene, &self.view, &judgement);
        (judgement, headline)
    }

    fn title(&self) -> String {
        self.judge().1.title
    }
}

#[test]
fn each_state_has_its_headline() {
    let refused = DownReason::Refused;
    let silent = DownReason::Unreachable;
    let title = |world: World| {
        let (_, headline) = world.judge();
        format!("{}: {}", headline.level, headline.title)
    };
    assert_eq!(title(World::well()), "ok: The cluster is healthy");
    assert_eq!(title(World::well().without(3, refused)), "warn: Available, but node3 is down and quorum is at risk");
    assert_eq!(
        title(World::well().without(2, silent).without(3, refused)),
        "bad: No quorum: 2 of 3 nodes are down"
    );
    assert_eq!(
        title(World::well().without(2, silent).without(3, silent)),
        "bad: You are connected to node1, which is isolated"
    );
    let mut leaderless = World::well();
    leaderless.view.groups[1].leader = None;
    assert_eq!(title(leaderless), "bad: Reads and writes are waiting for a leader election");
    let mut forming = World::well();
    forming.view.forming = Some(Forming { message: "node3 has not answered".into(), awaited: vec!["node3".into()] });
    assert_eq!(title(forming), "unknown: The cluster is forming: waiting for node3");
    let mut joining = World::well();
    joining.view.members[2].joining = true;
    assert_eq!(title(joining), "ok: The cluster is healthy, and node3 is joining");
    let mut stalled = World::well();
    stalled.view.members[1].disk_stalled = true;
    assert_eq!(title(stalled), "warn: Available, but the disk of node2 is stalled");
    let mut stalled = World::well().without(3, refused);
    stalled.view.members[1].disk_stalled = true;
    assert_eq!(title(stalled), "bad: Writes are blocked: the disk of node2 is stalled");
}

#[test]
fn a_partition_without_a_quorum_is_told_as_that_with_the_nodes_to_start() {
    let mut world = World::well().without(3, DownReason::Refused);
    let data = &mut world.view.groups[1];
    data.replicas.retain(|(_, node, _)| *node == NodeId(3));
    (data.leader, data.partition) = (None, Some(Default::default()));
    let (judgement, headline) = world.judge();
    assert_eq!(headline.title, "Too few replicas of partition 1 are online");
    assert_eq!(Vec::from_iter(judgement.reasons.iter().map(|reason| &*reason.code)), ["NO_QUORUM", "MEMBER_DOWN"]);
}

#[test]
fn what_is_enough_without_a_quorum_is_told() {
    let world = World::well().without(2, DownReason::Unreachable).without(3, DownReason::Refused);
    let (judgement, headline) = world.judge();
    assert_eq!(headline.text, "Start node2 or node3: one of them is enough. No acknowledged writes are lost.");
    // Each offline member also gets its own finding with a remedy.
    let about: Vec<_> = judgement.reasons.iter().map(|reason| &*reason.code).collect();
    assert_eq!(about, ["NO_QUORUM", "MEMBER_DOWN", "MEMBER_DOWN"]);
    // The console lists the quickest remedy first, and the options that remain without a quorum last.
    let (mut findings, _) = judgement.split();
    assert_eq!(findings.pop().unwrap().code, "NO_QUORUM");
    assert_eq!(findings[0].node.as_deref(), Some("node3"));
}

#[test]
fn a_member_that_refuses_is_told_from_one_that_is_silent() {
    let found = |why| {
        let (judgement, _) = World::well().without(3, why).judge();
        let found = judgement.reasons[0].clone();
        (found.headline, found.steps[0].command.clone())
    };
    let (headline, _) = found(DownReason::Refused);
    assert_eq!(headline, "Maree-DB is not running on node3");
    let (headline, command) = found(DownReason::Unreachable);
    assert_eq!(headline, "node3 is unreachable");
    assert_eq!(command, "ping -c 3 127.0.0.3");
}

#[test]
fn every_finding_says_what_to_do_or_where_to_read() {
    let mut world = World::well().without(3, DownReason::Refused);
    let member = &mut world.view.members[1];
    (member.disk_stalled, member.clock_ahead) = (true, true);
    (member.slow_round_trip_ms, member.lag_ms) = (Some(300), Some(9_000));
    world.view.waiting = vec![("node9".into(), "127.0.0.9:1".into())];
    world.view.can_finalize = true;
    let (judgement, _) = world.judge();
    let all = judgement.reasons.iter().chain(&judgement.notices);
    let mut number = 0;
    for reason in all {
        number += 1;
        assert!(!reason.headline.is_empty() && !reason.means.is_empty(), "{reason:?}");
        assert!(!reason.steps.is_empty() || !reason.runbook.is_empty() || reason.means.contains("Set "), "{reason:?}");
    }
    assert_eq!(number, 7);
}

#[test]
fn a_daemon_that_keeps_dying_counts_as_failed() {
    let mut world = World::well();
    let told = Told { at_ms: 1_700_000_000_000, ..Told::default() };
    world.told.insert("node2".into(), told);
    world.restarts.insert("node2".into(), [0, 3, 0]);
    assert_eq!(world.title(), "The cluster is healthy");
    world.restarts.insert("node2".into(), [0, 9, 0]);
    let (judgement, headline) = world.judge();
    assert_eq!(headline.title, "Available, but storaged on node2 keeps crashing");
    assert_eq!((judgement.to_spare, judgement.verdict), (0, Verdict::Healthy));
    let spare = spare(&world.view, &judgement);
    assert_eq!(spare.marks, ["needed", "unsteady", "needed"]);
    // A stale report is ignored.
    world.told.get_mut("node2").unwrap().at_ms -= 60_000;
    assert_eq!(world.title(), "The cluster is healthy");
}

#[test]
fn a_daemon_that_runs_again_keeps_dying_no_more() {
    let mut world = World::well();
    let exit = |seconds_ago: u64| v1::LastExit {
        at_unix_ms: 1_700_000_000_000 - seconds_ago * 1_000,
        signal: Some(9),
        ..v1::LastExit::default()
    };
    let mut title = |seconds_ago| {
        let mut told = Told { at_ms: 1_700_000_000_000, ..Told::default() };
        told.vitals.at_unix_ms = told.at_ms;
        told.vitals.status = Some(v1::NodeStatusResponse {
            daemons: vec![v1::Daemon {
                name: "gatewayd".into(),
                last_exit: Some(exit(seconds_ago)),
                ..v1::Daemon::default()
            }],
            ..v1::NodeStatusResponse::default()
        });
        world.told.insert("node2".into(), told);
        world.restarts.insert("node2".into(), [0, 0, 9]);
        world.title()
    };
    assert_eq!(title(5), "Available, but gatewayd on node2 keeps crashing");
    assert_eq!(title(150), "The cluster is healthy");
}

/// Returns the report of a node that follows `leader` and has the given last-contact times for its peers.
fn hears(others: &[(&str, u64)], leader: u64) -> Told {
    let mut told = Told { at_ms: 1_700_000_000_000, ..Told::default() };
    let heard = others.iter().map(|(node, ms)| v1::Heard {
        node: (*node).into(),
        last_contact_ms: Some(*ms),
        round_trip_us: None,
    });
    told.vitals.heard = heard.collect();
    told.vitals.lately = Some(v1::Sample { leader, ..v1::Sample::default() });
    told
}

/// node1 and node2 cannot reach each other, but node3 can reach both.
#[test]
fn a_cut_link_is_told_as_one_from_every_side() {
    let silent = DownReason::Unreachable;
    let third = || hears(&[("node1", 40), ("node2", 50)], 2);
    // Seen from node1, with node2 as the leader.
    let mut world = World::well().without(2, silent);
    world.told.insert("node3".into(), third());
    world.view.members[2].rest_addr = "127.0.0.3:8080".into();
    for group in &mut world.view.groups {
        group.leader = None;
    }
    let (judgement, headline) = world.judge();
    assert_eq!(headline.title, "node1 cannot reach the leader, node2");
    assert_eq!(judgement.reasons[0].steps[0].link, "http://127.0.0.3:8080/cluster");
    // Seen from node1, with node1 as the leader.
    let mut world = World::well().without(2, silent);
    world.told.insert("node3".into(), third());
    assert_eq!(world.title(), "Available, but node1 and node2 cannot reach each other");
    // Seen from node3, with no writes and therefore no lag.
    let mut world = World::well();
    world.view.me.name = "node3".into();
    world.view.me.id = Some(mareedb_ipc::wire::NodeId(3));
    for (node, other) in [("node1", "node2"), ("node2", "node1")] {
        world.told.insert(node.into(), hears(&[(other, 60_000), ("node3", 40)], 1));
    }
    assert_eq!(world.title(), "Available, but node1 and node2 cannot reach each other");
    // Seen from node3, with node1 lagging.
    let mut world = World::well();
    world.view.me.name = "node3".into();
    for group in &mut world.view.groups {
        group.leader = Some(mareedb_ipc::wire::NodeId(2));
    }
    world.view.members[0].lag_ms = Some(9_000);
    world.told.insert("node1".into(), hears(&[("node2", 60_000), ("node3", 40)], 0));
    assert_eq!(world.title(), "Available, but node1 and node2 cannot reach each other");
}

#[test]
fn no_link_is_cut_because_a_node_is_or_was_away() {
    let now_ms = 1_700_000_000_000;
    let is_cut = |world: &World| world.judge().0.wrong().iter().any(|reason| reason.code == "LINK_CUT");
    // node3 has returned, and both peers were polled before they had reconnected.
    let mut world = World::well();
    world.told.insert("node2".into(), hears(&[("node1", 40), ("node3", 60_000)], 1));
    world.told.insert("node3".into(), hears(&[("node1", 40), ("node2", 60_000)], 1));
    world.missed_ms.insert("node3".into(), now_ms - 500);
    assert!(!is_cut(&world));
    world.missed_ms.insert("node3".into(), now_ms - 10_000);
    assert!(is_cut(&world));
    // This node started after node3 failed and has never had contact with it.
    let mut world = World::well().without(3, DownReason::Refused);
    world.view.members[2].last_contact_ms = None;
    world.told.insert("node2".into(), hears(&[("node1", 40), ("node3", 60_000)], 1));
    assert!(!is_cut(&world));
    // node3 is running, but this node has only just started to observe its peers.
    world.told.insert("node2".into(), hears(&[("node1", 40), ("node3", 40)], 1));
    world.missed_ms.insert("node2".into(), now_ms - 500);
    assert!(!is_cut(&world));
    world.missed_ms.insert("node2".into(), now_ms - 10_000);
    assert!(is_cut(&world));
    // node2 is lagging because its leader is down.
    let mut world = World::well().without(3, DownReason::Refused);
    for group in &mut world.view.groups {
        group.leader = Some(NodeId(3));
    }
    world.view.members[1].lag_ms = Some(9_000);
    world.told.insert("node2".into(), hears(&[("node1", 40), ("node3", 300_000)], 0));
    assert!(!is_cut(&world));
}

/// A report from before two nodes failed together is no evidence that either is still running.
#[test]
fn nodes_that_die_together_are_down() {
    let refused = DownReason::Refused;
    let mut world = World::well().without(2, refused).without(3, refused);
    for member in &mut world.view.members[1..] {
        member.last_contact_ms = Some(3_000);
    }
    let mut told = hears(&[("node1", 40), ("node2", 50)], 2);
    told.at_ms -= 4_000;
    world.told.insert("node3".into(), told.clone());
    let codes = |world: &World| -> Vec<String> {
        let reasons = world.judge().0.reasons.into_iter();
        reasons.map(|reason| reason.code).collect()
    };
    assert_eq!(codes(&world), ["NO_QUORUM", "MEMBER_DOWN", "MEMBER_DOWN"]);
    // The old report is also ignored if node3 is still online but has not been polled again.
    world.view.members[2].online = true;
    assert_eq!(codes(&world), ["MEMBER_DOWN"]);
}

#[test]
fn a_full_disk_of_another_node_is_told() {
    let mut world = World::well();
    let mut told = hears(&[], 1);
    told.vitals.lately.as_mut().unwrap().disk_full = true;
    world.told.insert("node3".into(), told);
    let (judgement, headline) = world.judge();
    assert_eq!(headline.title, "Available, but the disk of node3 is full");
    assert_eq!((judgement.verdict, judgement.to_spare), (Verdict::Degraded, 0));
}

#[test]
fn a_disk_is_slow_by_its_own_measure() {
    let told = |us: u64, usual_us: u64, disk_writes: u64| {
        let mut world = World::well();
        let mut told = Told { at_ms: 1_700_000_000_000, ..Told::default() };
        told.vitals.step_us = vec![0, 0, 0, us, 0];
        told.vitals.usual_us = vec![0, 0, 0, usual_us, 0];
        told.vitals.disk_writes = disk_writes;
        world.told.insert("node3".into(), told);
        world.title()
    };
    let slow = "Available, but the disk of node3 is slow";
    assert_eq!(told(64_000, 1_300, 500), slow);
    // With few writes, one outlier can make any disk look slow.
    assert_eq!(told(64_000, 1_300, 20), "The cluster is healthy");
    // A disk is not slow if it is near its baseline, is below the absolute threshold, or has no baseline.
    for (us, usual_us) in [(64_000, 60_000), (12_000, 1_000), (64_000, 0)] {
        assert_eq!(told(us, usual_us, 500), "The cluster is healthy");
    }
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
fn a_node_that_joins_degrades_nothing() {
    let mut world = World::well();
    let member = &mut world.view.members[2];
    (member.joining, member.online, member.lag_ms) = (true, false, Some(90_000));
    let (judgement, _) = world.judge();
    assert_eq!((judgement.verdict, judgement.reasons.len()), (Verdict::Healthy, 0));
    let status = crate::status::cluster(&world.view, judgement, &[]);
    assert_ne!(status.replication_lag_ms_max, Some(90_000));
    world.view.members[2].joining = false;
    assert_eq!(world.judge().0.verdict, Verdict::Degraded);
}

#[test]
fn a_notice_says_what_can_be_done_and_only_if_it_can() {
    let mut world = World::well();
    let addr = "10.0.0.9:7001";
    let notices = |world: &World| {
        let notices = world.judge().0.notices.into_iter();
        let texts = notices.map(|notice| format!("{}: {}", notice.code, notice.message));
        texts.collect::<Vec<_>>().join("\n")
    };
    world.view.waiting = vec![("node9".into(), addr.into())];
    assert!(notices(&world).ends_with(&format!("add-node {addr}")));
    world.view.waiting = vec![("node2".into(), addr.into())];
    assert!(notices(&world).contains("give the new node a different cluster.node_id"));
    // Only the operator knows whether the member will return, so both remedies are offered.
    world.view.members[1].online = false;
    let both = notices(&world);
    assert!(both.contains("--replace node2") && both.contains("If it will return"));
    world.view.members[1].addr = addr.into();
    assert!(notices(&world).contains("is waiting to rejoin"));
    // No node can be added without a quorum, but a moved member may be the reason why the quorum is lost.
    world.view.moved = vec![("node2".into(), addr.into())];
    for member in &mut world.view.members {
        member.online = false;
    }
    let found = notices(&world);
    assert!(found.starts_with("MEMBER_MOVED") && !found.contains("NODE_WAITS"));
}

#[test]
fn a_node_that_stalls_because_it_keeps_dying_failed_once() {
    let mut world = World::well();
    for id in [4, 5] {
        let mut member = world.view.members[2].clone();
        (member.id, member.name) = (NodeId(id), format!("node{id}"));
        world.view.members.push(member);
    }
    assert_eq!(world.judge().0.to_spare, 2);
    let told = Told { at_ms: 1_700_000_000_000, ..Told::default() };
    world.told.insert("node2".into(), told);
    world.restarts.insert("node2".into(), [0, 9, 0]);
    // The node cannot acknowledge writes while its storaged is starting.
    for is_stalled in [false, true] {
        world.view.members[1].disk_stalled = is_stalled;
        assert_eq!(world.judge().0.to_spare, 1);
    }
}

#[test]
fn a_command_has_nothing_that_a_stranger_made_up_for_a_shell() {
    let mut world = World::well();
    let waiting = |name: &str, addr: &str| (name.to_owned(), addr.to_owned());
    world.view.waiting = vec![
        waiting("node8", "[fe80::1%eth0]:7001"),
        waiting("node9", "127.0.0.9:1; reboot"),
        waiting("$(reboot)", "127.0.0.9:1"),
        waiting("", "127.0.0.9:1"),
    ];
    let (judgement, _) = world.judge();
    let commands = judgement.notices.iter().flat_map(|notice| &notice.steps);
    let commands: Vec<&str> = commands.map(|step| &*step.command).collect();
    assert_eq!(commands, ["maree-db-cli cluster add-node [fe80::1%eth0]:7001"]);
    assert_eq!(judgement.notices.len(), 1);
}

#[test]
fn mem_9_a_voter_that_lags_is_no_spare() {
    let mut world = World::well();
    assert_eq!(world.judge().0.to_spare, 1);
    world.view.members[2].lag_ms = Some(LAGGING_MS + 1);
    assert_eq!(world.judge().0.to_spare, 0);
}
