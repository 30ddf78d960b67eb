//! Runs the monitors of three nodes against each other, with reports that arrive one check late.

use super::*;

const GROUP: GroupId = GroupId(1);
const NODES: [u64; 3] = [1, 2, 3];

struct Nodes {
    monitors: [ProgressMonitor; 3],
    /// The pairs of nodes of which the second does not hear the first.
    cut: Vec<(u64, u64)>,
    /// The node that runs release 0.4, and therefore reports nothing.
    old: Option<u64>,
    now: u64,
}

fn waiting(group: GroupId, stage: Stage, done: u64) -> Vec<Backlog> {
    vec![Backlog { group, stage, done }]
}

fn idle(_node: u64, _ms: u64) -> Vec<Backlog> {
    Vec::new()
}

impl Nodes {
    /// Returns nodes whose links have settled. Node 1 leads the meta group.
    fn new() -> Nodes {
        let monitors = NODES.map(|_| ProgressMonitor::new(&Config::default()));
        let mut nodes = Nodes { monitors, cut: Vec::new(), old: None, now: 0 };
        assert_eq!(nodes.run(5_000, idle), [None; 3]);
        nodes
    }

    /// Runs for `ms`, and returns when each node first yielded. `backlogs` gets a node and the time since the call.
    fn run(&mut self, ms: u64, backlogs: impl Fn(u64, u64) -> Vec<Backlog>) -> [Option<u64>; 3] {
        let (started, members, mut first) = (self.now, BTreeSet::from(NODES.map(NodeId)), [None; 3]);
        while self.now < started + ms {
            self.now += CHECK_MS;
            let reports = self.monitors.each_ref().map(|monitor| (monitor.report(), !monitor.yields()));
            for ((me, monitor), first) in NODES.into_iter().zip(&mut self.monitors).zip(&mut first) {
                let heard = NODES.into_iter().zip(&reports);
                let heard = heard.filter(|(node, _)| *node != me && !self.cut.contains(&(*node, me)));
                let peers = Vec::from_iter(heard.map(|(node, (report, accepts))| Peer {
                    node: NodeId(node),
                    progress: (self.old != Some(node)).then_some(report),
                    accepts_leadership: *accepts,
                }));
                let voters = [META_GROUP, GROUP].map(|group| (group, members.clone())).into();
                let work = Work { backlogs: backlogs(me, self.now - started), voters, meta_leader: Some(NodeId(1)) };
                monitor.update(CHECK_MS, NodeId(me), &members, &peers, &work);
                *first = first.or(monitor.yields().then_some(self.now - started));
            }
        }
        first
    }

    fn yielding(&self) -> [bool; 3] {
        self.monitors.each_ref().map(ProgressMonitor::yields)
    }
}

#[test]
fn live_23_a_node_yields_for_as_long_as_it_alone_is_stuck() {
    for (group, stage) in [(GROUP, Stage::Apply), (META_GROUP, Stage::Ticket)] {
        let mut nodes = Nodes::new();
        let first = nodes.run(60_000, |node, _| if node == 2 { waiting(group, stage, 7) } else { Vec::new() });
        assert_eq!(first, [None, Some(1_600), None], "LIVE-23: {stage:?}");
        assert_eq!(nodes.yielding(), [false, true, false]);
        assert_eq!(nodes.run(CHECK_MS, idle), [None; 3]);
    }
}

#[test]
fn live_23_no_node_yields_to_peers_that_are_as_slow() {
    // Each replica needs 2.4 s for every entry, and after the first, the followers are not in step with the leader.
    let slow = |node: u64, ms: u64| waiting(GROUP, Stage::Apply, (ms + 700 * node) / 2_400);
    let mut nodes = Nodes::new();
    assert_eq!(nodes.run(2_400, |_, _| waiting(GROUP, Stage::Apply, u64::MAX)), [None; 3]);
    assert_eq!(nodes.run(60_000, slow), [None; 3]);
    // The leader needs a little longer for one entry.
    let once = |node, ms| match (node, ms) {
        (1, ..2_000) | (_, ..1_400) => waiting(GROUP, Stage::Apply, 7),
        _ => Vec::new(),
    };
    assert_eq!(Nodes::new().run(10_000, once), [None; 3]);
    // A replica with a permanent backlog that keeps advancing is not waiting.
    let busy = |node, ms| if node == 1 { waiting(GROUP, Stage::Apply, ms) } else { Vec::new() };
    assert_eq!(Nodes::new().run(10_000, busy), [None; 3]);
}

#[test]
fn live_23_no_node_yields_for_entries_that_take_ten_seconds_everywhere() {
    let out_of_step = |node: u64, ms: u64| waiting(GROUP, Stage::Apply, (ms + 3_500 * node) / 10_000);
    assert_eq!(Nodes::new().run(60_000, out_of_step), [None; 3]);
    let leader_needs = |leader_ms: u64| {
        let end_ms = move |node: u64| if node == 1 { leader_ms } else { 10_000 };
        let backlogs = |node, ms| if ms < end_ms(node) { waiting(GROUP, Stage::Apply, 7) } else { Vec::new() };
        Nodes::new().run(20_000, backlogs)
    };
    assert_eq!(leader_needs(11_000), [None; 3]);
    // A leader that remains stuck is still replaced within the limit of LIVE-2.
    assert!(matches!(leader_needs(u64::MAX), [Some(..12_000), None, None]));
}

#[test]
fn live_23_no_node_yields_for_tickets_that_the_meta_group_cannot_issue() {
    let slow_issuer = |node, _| match node {
        1 => [waiting(META_GROUP, Stage::Commit, 7), waiting(META_GROUP, Stage::Ticket, 7)].concat(),
        2 => waiting(META_GROUP, Stage::Ticket, 7),
        _ => Vec::new(),
    };
    assert_eq!(Nodes::new().run(60_000, slow_issuer), [None; 3]);
}

#[test]
fn live_24_both_ends_of_a_cut_link_yield_to_the_third_node() {
    for cut in [vec![(1, 2), (2, 1)], vec![(1, 2)], vec![(2, 1)]] {
        let mut nodes = Nodes { cut: cut.clone(), ..Nodes::new() };
        let [one, two, three] = nodes.run(60_000, idle);
        let is_in_time = |ms: Option<u64>| ms.is_some_and(|ms| ms <= CUT_OFF_MS_MIN + CHECK_MS);
        assert!(is_in_time(one) && is_in_time(two) && three.is_none(), "LIVE-24: {cut:?}: {one:?} {two:?} {three:?}");
        assert_eq!(nodes.yielding(), [true, true, false]);
        nodes.cut.clear();
        nodes.run(3 * CHECK_MS, idle);
        assert_eq!(nodes.yielding(), [false; 3]);
    }
}

#[test]
fn no_node_yields_when_a_member_fails_or_returns() {
    for old in [None, Some(2)] {
        let mut nodes = Nodes { old, ..Nodes::new() };
        // Node 1 is the first to notice the failure of node 3, and the last to connect to it again.
        let (first, both) = (vec![(3, 1), (1, 3)], vec![(3, 1), (1, 3), (3, 2), (2, 3)]);
        for (cut, ms) in [(first.clone(), 600), (both, 20_000), (first, 2_500), (Vec::new(), 10_000)] {
            nodes.cut = cut;
            assert_eq!(nodes.run(ms, idle)[..2], [None; 2], "{old:?} {:?}", nodes.cut);
        }
    }
}

#[test]
fn the_ends_of_a_cut_link_accept_leadership_if_the_third_node_is_stuck() {
    let mut nodes = Nodes { cut: vec![(1, 2), (2, 1)], ..Nodes::new() };
    nodes.run(5_000, |node, _| if node == 3 { waiting(GROUP, Stage::Apply, 7) } else { Vec::new() });
    assert_eq!(nodes.yielding(), [false, false, true]);
}

#[test]
fn the_probation_of_a_node_grows_while_it_keeps_getting_stuck() {
    let mut nodes = Nodes::new();
    for (pause_ms, expected) in [(0, 5_000), (0, 10_000), (0, 20_000), (0, 40_000), (0, 40_000), (RELAPSE_MS, 5_000)] {
        nodes.run(pause_ms, idle);
        nodes.run(2_000, |node, _| if node == 1 { waiting(GROUP, Stage::Apply, 7) } else { Vec::new() });
        nodes.run(expected - CHECK_MS, idle);
        assert!(nodes.monitors[0].report().is_on_probation, "{expected}");
        nodes.run(CHECK_MS, idle);
        assert!(!nodes.monitors[0].report().is_on_probation, "{expected}");
    }
}
