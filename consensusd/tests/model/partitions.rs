//! Tests the partition planner and its steps against a model. Partitions have a size but no data, so the cluster can be
//! larger than any test machine could run.

use mareedb_consensusd::members::testing::{heard, rows_of};
use mareedb_consensusd::members::{AllSeen, NodeState, PartitionRow, Role, Rows, Seen};
use mareedb_consensusd::messages::partition_report::{Report, ReportedReplica};
use mareedb_consensusd::partitions::plan::{self, BASE_BYTES, COPIES_MAX, Known};
use mareedb_consensusd::partitions::requests::{self, Answer};
use mareedb_consensusd::partitions::steps::{self, Step};
use mareedb_consensusd::partitions::{Reports, splits};
use mareedb_ipc::wire::lasting::partition::{PartitionAction, SplitRefusal};
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::wire::{GroupId, LogPosition, NodeId, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};

const HEAL_AFTER_MS: u64 = 600_000;
/// The simulated duration of one turn.
const TURN_MS: u64 = 60_000;

struct World {
    rows: Rows,
    seen: AllSeen,
    /// The leader and the current state of each partition.
    groups: BTreeMap<GroupId, (NodeId, Report)>,
    /// The number of replica transfers started, and their total size in bytes.
    copies: (usize, u64),
    random: u64,
}

fn well() -> Seen {
    Seen { fit_ms: Some(60_000), ..heard() }
}

impl World {
    /// Creates a cluster in which the first three nodes hold all partitions.
    fn new(seed: u64, nodes: usize, partitions: u32, bytes: u64) -> World {
        let mut rows = rows_of(nodes);
        (rows.placement.spread, rows.cluster.next_group) = (Some(3), partitions + 1);
        let seen = rows.nodes.keys().map(|id| (*id, well())).collect();
        let mut world = World { rows, seen, groups: BTreeMap::new(), copies: (0, 0), random: seed };
        for group in (1..=partitions).map(GroupId) {
            let start = if group.0 == 1 { Vec::new() } else { format!("{:04}", group.0).into_bytes() };
            let row = PartitionRow::new(group, start.into(), (1..=3).map(|node| (NodeId(node), Role::Voter)));
            let report = Report {
                group,
                term: 1,
                since: LogPosition { term: 1, index: 0 },
                is_committed: true,
                voters: vec![row.replicas.iter().map(|it| it.id).collect()],
                replicas: row
                    .replicas
                    .iter()
                    .map(|it| ReportedReplica { id: it.id, node: it.node, is_close: true })
                    .collect(),
                bytes: bytes / 2 + world.draw(bytes + 1),
                last_split: None,
                is_splitting: false,
                is_sweeping: false,
                middle: None,
                committed: 0,
                is_asleep: false,
            };
            world.groups.insert(group, (NodeId(1), report));
            world.rows.partitions.insert(group, row);
        }
        world
    }

    /// Returns a pseudo-random number less than `bound`.
    fn draw(&mut self, below: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 16) % below
    }

    fn reports(&self) -> Reports<'_> {
        let is_led = |(_, (leader, _)): &(&GroupId, &(NodeId, Report))| self.seen[leader].is_heard();
        self.groups.iter().filter(is_led).map(|(group, (leader, report))| (*group, (*leader, report))).collect()
    }

    fn sound(&self, report: &Report) -> usize {
        report.voters.last().unwrap().iter().filter(|id| steps::is_sound(report, &self.seen, **id)).count()
    }

    fn kill(&mut self, node: u64) {
        self.seen.insert(NodeId(node), Seen::default());
    }

    /// Simulates elections, leadership transfers and replica catch-up. Returns whether there was any work.
    fn work(&mut self) -> bool {
        let mut is_busy = false;
        for seen in self.seen.values_mut().filter(|seen| !seen.is_heard()) {
            seen.unable_ms += TURN_MS;
            is_busy |= seen.unable_ms <= HEAL_AFTER_MS;
        }
        let is_lucky = self.draw(4) > 0;
        for (group, (leader, report)) in &mut self.groups {
            for replica in report.replicas.iter_mut().filter(|it| !it.is_close && self.seen[&it.node].is_heard()) {
                (replica.is_close, is_busy) = (is_lucky, true);
            }
            let row = &self.rows.partitions[group];
            let can_lead = |node: &NodeId| {
                report.replicas.iter().any(|it| {
                    it.node == *node
                        && report.voters.last().unwrap().contains(&it.id)
                        && steps::is_sound(report, &self.seen, it.id)
                })
            };
            let stays = Some(*leader).filter(|node| row.role(*node) == Some(Role::Voter));
            let wanted = row
                .leader
                .into_iter()
                .chain(stays)
                .chain(row.with_role(Role::Voter).map(|it| it.node))
                .chain([*leader]);
            let next = wanted.chain(report.replicas.iter().map(|it| it.node)).find(can_lead).unwrap_or(*leader);
            is_busy |= std::mem::replace(leader, next) != next;
        }
        is_busy
    }

    /// Runs the groups and then the coordinator. Returns whether there was any work.
    fn turn(&mut self) -> bool {
        self.work() | self.coordinate()
    }

    /// Runs one coordinator pass and checks the invariants. Returns whether there was any work.
    fn coordinate(&mut self) -> bool {
        let mut is_busy = false;
        let voters: BTreeSet<NodeId> = (1..=3).map(NodeId).collect();
        let reports = self.reports();
        let planned = plan::next(&Known {
            rows: &self.rows,
            reports: &reports,
            seen: &self.seen,
            voters: &voters,
            heal_after_ms: HEAL_AFTER_MS,
        });
        let rows = planned.as_ref().unwrap_or(&self.rows);
        let steps: Vec<_> = reports
            .iter()
            .map(|(group, led)| (*group, steps::next(rows, &rows.partitions[group], *led, &self.seen)))
            .collect();
        if let Some(rows) = planned {
            (self.rows, is_busy) = (rows, true);
        }
        for (group, step) in steps.into_iter().filter(|(_, step)| !matches!(step, Step::Nothing | Step::Wait)) {
            is_busy = true;
            let before = self.groups[&group].1.clone();
            let row = self.rows.partitions.get_mut(&group).unwrap();
            let Step::Change(to) = step else {
                steps::drop_left(row, &before);
                continue;
            };
            let member = |(id, node): (ReplicaId, NodeId)| ReportedReplica { id, node, is_close: before.is_close(id) };
            let replicas: Vec<_> = to.places.iter().map(|(id, place)| member((*id, place.node))).collect();
            assert!(
                replicas.iter().all(|it| row.replicas.iter().any(|own| own.id == it.id)),
                "PART-5: {group} has a replica that is missing from its metadata record"
            );
            assert_eq!(
                replicas.iter().map(|it| it.node).collect::<BTreeSet<_>>().len(),
                replicas.len(),
                "two replicas are on the same node"
            );
            let new = replicas.iter().filter(|it| before.replica(it.id).is_none()).count();
            self.copies = (self.copies.0 + new, self.copies.1 + new as u64 * before.bytes);
            let after = Report {
                voters: to.voters.iter().map(|set| set.iter().copied().collect()).collect(),
                replicas,
                ..before.clone()
            };
            assert!(self.sound(&after) >= self.sound(&before).min(3), "PART-7: {before:?} becomes {after:?}");
            self.groups.get_mut(&group).unwrap().1 = after;
        }
        is_busy
    }

    /// Runs until no work is left. Returns the number and total size of the replica transfers since the last call.
    fn rest(&mut self) -> (usize, u64) {
        assert!((0..100_000).any(|_| !self.turn()), "the planner did not converge");
        std::mem::take(&mut self.copies)
    }

    /// Returns the bytes stored on each node that has a replica.
    fn loads(&self) -> BTreeMap<NodeId, u64> {
        let mut loads = BTreeMap::new();
        for (_, report) in self.groups.values() {
            report.replicas.iter().for_each(|it| *loads.entry(it.node).or_default() += report.bytes + BASE_BYTES);
        }
        loads
    }

    /// Checks that each partition has three healthy voters, and that data and leaders are balanced across `nodes`
    /// nodes.
    fn check_even(&self, nodes: usize, slack_percent: u64) {
        for (group, (leader, report)) in &self.groups {
            let row = &self.rows.partitions[group];
            assert!(
                row.is_met(report)
                    && self.sound(report) == 3
                    && report.replicas.len() == 3
                    && row.leader == Some(*leader),
                "{row:?}: {report:?}"
            );
        }
        let loads = self.loads();
        let (mean, most) = (loads.values().sum::<u64>() / nodes as u64, loads.values().max().unwrap());
        assert!(loads.len() == nodes && most * 100 <= mean * (100 + slack_percent), "{loads:?}");
        let led = |node: &NodeId| self.groups.values().filter(|(leader, _)| leader == node).count();
        let led: Vec<usize> = loads.keys().map(led).collect();
        assert!(
            led.iter()
                .all(|count| *count <= (self.groups.len() / nodes * 110 / 100).max(self.groups.len() / nodes + 3)),
            "{led:?}"
        );
    }

    fn ask(&self, action: PartitionAction) -> Result<Answer, String> {
        requests::look_at(&action, &self.rows, &self.reports(), &self.seen).map_err(|error| error.message)
    }
}

#[test]
fn twenty_nodes_with_ten_terabytes_come_to_rest_and_move_no_more_than_they_must() {
    let mut world = World::new(1, 20, 1_000, 10_000_000_000);
    let member = |world: &mut World, state| world.rows.nodes.get_mut(&NodeId(20)).unwrap().state = state;
    member(&mut world, NodeState::Joining);
    let all: u64 = world.loads().values().sum();
    let (_, spread) = world.rest();
    world.check_even(19, 10);
    assert!(spread <= all / 19 * 16 * 105 / 100, "moved {spread} of {all} bytes");

    member(&mut world, NodeState::Member);
    let (_, added) = world.rest();
    world.check_even(20, 10);
    assert!(added <= world.loads()[&NodeId(20)] * 110 / 100, "only the new node should receive replicas, but {added} bytes were moved");

    let lost = world.rows.replicas_on(NodeId(7));
    world.kill(7);
    let (healed, _) = world.rest();
    world.check_even(19, 10);
    assert!((lost..=lost * 110 / 100).contains(&healed), "{healed} transfers for {lost} lost replicas");

    let held = world.rows.replicas_on(NodeId(20));
    member(&mut world, NodeState::Leaving);
    let (removed, _) = world.rest();
    world.check_even(18, 10);
    assert!((held..=held * 110 / 100).contains(&removed), "{removed} transfers for {held} removed replicas");
}

#[test]
fn nothing_is_moved_because_of_an_election_or_a_sweep() {
    for seed in 0..12 {
        let mut world = World::new(seed, 6, 24, 10_000_000_000);
        world.rest();
        let node = seed % 6 + 1;
        world.kill(node);
        world.coordinate();
        world.seen.insert(NodeId(node), well());
        assert_eq!(world.rest().0, 0, "seed {seed}: an election moved replicas");

        let swept = world.groups[&GroupId(1)].clone();
        world
            .groups
            .insert(GroupId(1), (swept.0, Report { is_sweeping: true, bytes: 4 * swept.1.bytes, ..swept.1.clone() }));
        world.coordinate();
        world.groups.insert(GroupId(1), swept);
        assert_eq!(world.rest().0, 0, "seed {seed}: a sweep moved replicas");
    }
}

#[test]
fn balancing_leaves_the_replica_of_a_pinned_leader_in_place() {
    let mut world = World::new(1, 5, 10, 1_000_000_000);
    world.rows.partitions.values_mut().for_each(|row| (row.leader, row.is_leader_pinned) = (Some(NodeId(3)), true));
    assert!(world.rest().0 > 0, "the other replicas should move");
    assert!(world.groups.values().all(|(leader, _)| *leader == NodeId(3)));
}

#[test]
fn whatever_happens_meanwhile_the_planner_loses_no_sound_voter_and_comes_to_rest() {
    for seed in 0..60 {
        let mut world = World::new(seed, 7, 40, seed % 3 * 50_000_000);
        for _ in 0..30 {
            let node = world.draw(7) + 1;
            match world.draw(5) {
                0 if world.seen.values().all(Seen::is_heard) => world.kill(node),
                1 => world.seen.values_mut().filter(|seen| !seen.is_heard()).for_each(|seen| *seen = well()),
                2 => world.seen.get_mut(&NodeId(node)).unwrap().report.iter_mut().for_each(|it| it.is_draining ^= true),
                3 => world.rows.placement.spread = (world.draw(4) > 0).then_some(3),
                _ => {}
            }
            for _ in 0..world.draw(20) {
                world.turn();
            }
        }
        world.seen.values_mut().for_each(|seen| *seen = well());
        world.rows.placement.spread = Some(3);
        world.rest();
        world.check_even(7, 15);
    }
}

#[test]
fn few_partitions_are_copied_at_once_and_a_short_absence_moves_nothing() {
    let mut world = World::new(1, 6, 60, 1 << 30);
    world.turn();
    assert_eq!(world.copies.0, COPIES_MAX);
    world.rest();
    world.kill(2);
    for _ in 1..HEAL_AFTER_MS / TURN_MS {
        world.turn();
    }
    world.seen.insert(NodeId(2), well());
    assert_eq!(world.rest().0, 0);
}

#[test]
fn what_an_operator_has_moved_stays_until_its_node_is_lost() {
    let mut world = World::new(1, 4, 12, 0);
    world.rest();
    let group = *world.rows.partitions.iter().find(|(_, row)| row.on(NodeId(1)).is_none()).unwrap().0;
    let action = PartitionAction::Move { group, from: "node2".into(), to: "node1".into() };
    let Ok(Answer::Write(rows)) = world.ask(action.clone()) else { panic!("the move should be accepted") };
    world.rows = rows;
    world.rest();
    assert_eq!(world.rows.partitions[&group].role(NodeId(2)), None);
    assert_eq!(world.ask(action.clone()), Ok(Answer::Done));
    world.kill(1);
    world.rest();
    assert_eq!(world.rows.partitions[&group].role(NodeId(2)), Some(Role::Voter));
    world.rows.placement.spread = None;
    assert!(world.ask(action).unwrap_err().contains("cannot move the replica: every node already has"));
}

#[test]
fn a_split_waits_until_a_majority_can_cut_the_child() {
    let mut world = World::new(1, 3, 1, 0);
    for (at, begins) in [(1, true), (2, false)] {
        world.groups.get_mut(&GroupId(1)).unwrap().1.replicas[at].is_close = false;
        assert_eq!(splits::begin(&mut world.rows.clone(), &world.reports(), &"m".into()), begins);
    }
}

#[test]
fn a_pending_row_goes_only_when_its_own_split_was_refused() {
    let mut world = World::new(1, 3, 1, 0);
    let split = PartitionAction::Split { at: "m".into() };
    let Ok(Answer::Write(rows)) = world.ask(split.clone()) else { panic!("the split should be accepted") };
    world.rows = rows;
    assert!(matches!(world.ask(split), Ok(Answer::Wait(_))));
    // PART-3: the child stays pending until it has its own leader, even if the parent has completed the split.
    for (last, is_kept) in [
        ((GroupId(1), Some(SplitRefusal::OnExpiry)), true),
        ((GroupId(2), None), true),
        ((GroupId(2), Some(SplitRefusal::OnExpiry)), false),
    ] {
        world.groups.get_mut(&GroupId(1)).unwrap().1.last_split = Some(last);
        let mut rows = world.rows.clone();
        assert_eq!(splits::end(&mut rows, &world.reports()).is_empty(), is_kept);
        assert_eq!(rows.partitions.get(&GroupId(2)).map(|row| row.is_pending), is_kept.then_some(true));
    }
}

#[test]
fn old_rows_drop_no_replica_and_a_survivor_keeps_what_it_has() {
    let mut rows = World::new(1, 3, 2, 0).rows;
    let (group, later) = (GroupId(2), ReplicaId(2 << 32 | u64::from(rows.cluster.next_replica + 5)));
    // PART-5
    assert!(!rows.has_dropped(group, later) && rows.has_dropped(group, ReplicaId(2 << 32 | 4)));
    let range = mareedb_ipc::wire::lasting::log::KeyRange::whole();
    let state = PartitionState {
        group,
        level: 4,
        range,
        bytes: 0,
        last_split: Some((GroupId(9), None)),
        is_splitting: false,
        is_sweeping: false,
        cuts: Vec::new(),
    };
    // REC-3
    splits::keep_only(&mut rows, NodeId(1), &[(&state, later)]);
    assert_eq!((rows.partitions.len(), rows.cluster.next_group, rows.has_dropped(group, later)), (1, 10, false));
    assert!(u64::from(rows.cluster.next_replica) > later.0 & 0xffff_ffff);
}
