//! Plays outages to the observers of a three-node cluster, and checks what their journals say afterwards.

use super::*;
use crate::router::tests::view;

const START_MS: u64 = 1_700_000_000_000;
const VIEW_MS: u64 = 200;

/// A node that observes the cluster. Times are in seconds since `START_MS`.
struct Node {
    id: u64,
    observer: Observer,
    journal: Journal,
}

impl Node {
    fn new(id: u64) -> Node {
        Node { id, observer: Observer::default(), journal: Journal::default() }
    }

    /// Receives views in which `leader` leads in `term`, or nobody if it is 0. `offline` has the id of each offline
    /// node and the time of the last contact.
    fn sees(&mut self, seconds: std::ops::Range<u64>, (leader, term): (u64, u64), offline: &[(usize, u64)]) {
        for ms in (seconds.start * 1_000..seconds.end * 1_000).filter(|ms| ms.is_multiple_of(VIEW_MS)) {
            let mut view = view(leader, leader);
            view.me.name = format!("node{}", self.id);
            for group in &mut view.groups {
                (group.leader, group.term) = (group.leader.filter(|_| leader > 0), term);
            }
            for (id, since) in offline {
                let member = &mut view.members[id - 1];
                (member.online, member.last_contact_ms) = (false, Some(ms - since * 1_000));
            }
            self.observer.observe_view(&mut self.journal, &view, &BTreeMap::new(), START_MS + ms);
        }
    }

    fn polls(&mut self, other: &Node) {
        self.journal.fill_gaps(other.journal.since(0), 0);
    }

    /// Returns the periods of one kind in chronological order, such as `node3 10..25`.
    fn recorded(&self, kind: PeriodKind) -> Vec<String> {
        let mut periods = self.journal.since(0).periods;
        periods.retain(|period| period.kind() == kind);
        periods.sort_by_key(|period| period.from_unix_ms);
        let second = |at: u64| ((at - START_MS) as f64 / 1_000.0).to_string();
        let text = |it: &Period| {
            format!("{} {}..{}", it.node, second(it.from_unix_ms), it.until_unix_ms.map(second).unwrap_or_default())
        };
        periods.iter().map(text).collect()
    }
}

#[test]
fn a_short_outage_is_dated_from_the_last_contact_and_known_to_the_node_that_returns() {
    let mut first = Node::new(1);
    first.sees(0..11, (1, 1), &[]);
    first.sees(11..25, (1, 1), &[(3, 10)]);
    assert_eq!(first.recorded(PeriodKind::Offline), ["node3 10.."]);
    first.sees(25..40, (1, 1), &[]);
    let mut third = Node::new(3);
    third.sees(25..26, (0, 1), &[(1, 25), (2, 25)]);
    third.sees(26..40, (1, 1), &[]);
    third.polls(&first);
    first.polls(&third);
    for node in [first, third] {
        assert_eq!(node.recorded(PeriodKind::Offline), ["node3 10..25"]);
        assert_eq!(node.recorded(PeriodKind::Leader), ["node1 2.."]);
    }
}

#[test]
fn a_suspended_leader_changes_nothing_before_its_pause_and_does_not_blame_its_peers() {
    let [mut first, mut second] = [1, 2].map(Node::new);
    for node in [&mut first, &mut second] {
        node.sees(0..10, (1, 1), &[]);
        node.sees(10..60, (1, 1), &[(3, 10)]);
        node.sees(60..70, (1, 1), &[]);
    }
    second.sees(70..71, (1, 1), &[]);
    second.sees(71..105, (2, 2), &[(1, 70)]);
    second.sees(105..120, (2, 2), &[]);
    // The first poll comes before the first view.
    let compared_ms = first.journal.fill_gaps(second.journal.since(0), 0);
    first.sees(105..106, (0, 1), &[(2, 70), (3, 70)]);
    first.sees(106..120, (2, 2), &[]);
    assert_eq!(first.recorded(PeriodKind::Offline), ["node3 10..60"]);
    first.journal.fill_gaps(second.journal.since(compared_ms), compared_ms);
    second.polls(&first);
    for node in [first, second] {
        assert_eq!(node.recorded(PeriodKind::Offline), ["node3 10..60", "node1 70..105"]);
        assert_eq!(node.recorded(PeriodKind::Leader), ["node1 2..70", " 70..71", "node2 71.."]);
    }
}

#[test]
fn an_isolated_node_adopts_the_record_of_the_majority() {
    let [mut first, mut third] = [1, 3].map(Node::new);
    first.sees(0..11, (1, 1), &[]);
    first.sees(11..40, (1, 1), &[(3, 10)]);
    first.sees(40..60, (1, 1), &[]);
    third.sees(0..11, (1, 1), &[]);
    third.sees(11..40, (0, 1), &[(1, 10), (2, 10)]);
    third.sees(40..41, (1, 1), &[(2, 10)]);
    third.sees(41..60, (1, 1), &[]);
    first.polls(&third);
    third.polls(&first);
    for node in [first, third] {
        assert_eq!(node.recorded(PeriodKind::Offline), ["node3 10..40"]);
        assert!(node.recorded(PeriodKind::Leaderless).is_empty());
    }
}

#[test]
fn a_lost_quorum_is_one_pause_that_ends_with_a_term() {
    let mut third = Node::new(3);
    third.sees(0..11, (1, 1), &[]);
    third.sees(11..50, (0, 1), &[(1, 10), (2, 10)]);
    third.sees(50..60, (0, 1), &[(2, 10)]);
    third.sees(60..70, (1, 2), &[(2, 10)]);
    let mut first = Node::new(1);
    first.sees(50..60, (0, 1), &[(2, 50)]);
    first.sees(60..70, (1, 2), &[(2, 50)]);
    first.polls(&third);
    third.polls(&first);
    for node in [first, third] {
        assert_eq!(node.recorded(PeriodKind::Leader), ["node1 2..10", " 10..60", "node1 60.."]);
        assert_eq!(node.recorded(PeriodKind::Offline), ["node1 10..50", "node2 10.."]);
        let pauses = node.journal.since(0).periods.into_iter().filter(|it| it.kind() == PeriodKind::Leaderless);
        assert_eq!(Vec::from_iter(pauses.map(|it| (it.group, it.term))), [(0, 2), (1, 2)]);
    }
}

#[test]
fn periods_continue_across_a_restart_of_gatewayd_but_not_across_a_long_pause() {
    let mut node = Node::new(1);
    node.sees(0..10, (1, 1), &[]);
    node.observer = Observer::default();
    node.sees(10..20, (1, 1), &[]);
    node.sees(50..60, (1, 1), &[]);
    assert_eq!(node.recorded(PeriodKind::Leader), ["node1 2..19.8", "node1 52.."]);
}

#[test]
fn a_restart_is_recorded_once_at_the_time_of_the_exit() {
    let daemon = v1::Daemon {
        name: "storaged".into(),
        state: "running".into(),
        last_exit: Some(v1::LastExit { at_unix_ms: START_MS + 4_500, ..v1::LastExit::default() }),
        ..v1::Daemon::default()
    };
    let mut report = NodeReport::default();
    report.stats.status = Some(v1::NodeStatusResponse { daemons: vec![daemon], ..Default::default() });
    let reports = [("node2".to_owned(), report)].into();
    let [mut first, mut second] = [1, 2].map(Node::new);
    for node in [&mut first, &mut second] {
        node.observer.observe_reports(&mut node.journal, &reports, &SamplesByNode::new());
    }
    first.polls(&second);
    assert_eq!(first.recorded(PeriodKind::Restart), ["node2 4.5..4.5"]);
    assert_eq!(first.journal.since(0).periods[0].daemon, "storaged");
}

#[test]
fn a_disk_is_slow_for_at_least_two_samples_and_relative_to_the_fastest() {
    let recorded = |usual_us: u64| {
        let mut report = NodeReport::default();
        report.stats.usual_us = vec![usual_us; DISK + 1];
        let reports = [("node1".to_owned(), report)].into();
        let (mut node, mut samples) = (Node::new(1), Vec::new());
        for (end, ms) in (10..).step_by(10).zip([1, 64, 1, 64, 64, 64, 1, 1]) {
            let (at_unix_ms, step_us) = (START_MS + end * 1_000, vec![ms * 1_000; DISK + 1]);
            samples.push(v1::Sample { at_unix_ms, span_ms: 10_000, disk_writes: 50, step_us, ..Default::default() });
            node.observer.observe_reports(&mut node.journal, &reports, &[("node2".into(), samples.clone())].into());
            node.sees(end..end + 10, (1, 1), &[]);
        }
        node.recorded(PeriodKind::SlowDisk)
    };
    assert_eq!(recorded(1_000), ["node2 30..60"]);
    assert!(recorded(60_000).is_empty());
}
