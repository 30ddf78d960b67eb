//! Tests the partition planner and its steps against a model. Partitions have a size but no data, so the cluster can be
//! larger than any test machine could run.

mod placement;
mod recovery;

use mareedb_consensusd::members::testing::{healthy_node, metadata_of};
use mareedb_consensusd::members::{Metadata, NodeState, Observation, Observations, PartitionRecord, Role};
use mareedb_consensusd::messages::partition_report::{PartitionReport, ReportedReplica};
use mareedb_consensusd::partitions::plan::{self, BASE_BYTES, COPIES_MAX, Input};
use mareedb_consensusd::partitions::requests::{self, Decision};
use mareedb_consensusd::partitions::steps::{self, Step};
use mareedb_consensusd::partitions::{Reports, splits};
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::wire::stable::partition::{PartitionAction, SplitRejection};
use mareedb_ipc::wire::{GroupId, LogPosition, NodeId, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};

const HEAL_AFTER_MS: u64 = 600_000;
/// The simulated duration of one turn.
const TURN_MS: u64 = 60_000;

struct Model {
    metadata: Metadata,
    observations: Observations,
    /// The leader and the current state of each partition.
    groups: BTreeMap<GroupId, (NodeId, PartitionReport)>,
    /// The number of replica transfers started, and their total size in bytes.
    transfers: (usize, u64),
    random: u64,
}

fn healthy_observation() -> Observation {
    Observation { fit_ms: Some(60_000), ..healthy_node() }
}

impl Model {
    /// Creates a cluster in which the first three nodes hold all partitions.
    fn new(seed: u64, nodes: usize, partitions: u32, bytes: u64) -> Model {
        let mut metadata = metadata_of(nodes);
        (metadata.placement.spread, metadata.cluster.next_group) = (Some(3), partitions + 1);
        let observations = metadata.nodes.keys().map(|id| (*id, healthy_observation())).collect();
        let mut model = Model { metadata, observations, groups: BTreeMap::new(), transfers: (0, 0), random: seed };
        for group in (1..=partitions).map(GroupId) {
            let start = if group.0 == 1 { Vec::new() } else { format!("{:04}", group.0).into_bytes() };
            let record = PartitionRecord::new(group, start.into(), (1..=3).map(|node| (NodeId(node), Role::Voter)));
            let report = PartitionReport {
                group,
                term: 1,
                since: LogPosition { term: 1, index: 0 },
                is_committed: true,
                voters: vec![record.replicas.iter().map(|it| it.id).collect()],
                replicas: record
                    .replicas
                    .iter()
                    .map(|it| ReportedReplica { id: it.id, node: it.node, is_caught_up: true })
                    .collect(),
                bytes: bytes / 2 + model.random_below(bytes + 1),
                last_split: None,
                is_splitting: false,
                is_sweeping: false,
                middle: None,
                committed: 0,
                is_asleep: false,
            };
            model.groups.insert(group, (NodeId(1), report));
            model.metadata.partitions.insert(group, record);
        }
        model
    }

    /// Returns a pseudo-random number less than `bound`.
    fn random_below(&mut self, bound: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 16) % bound
    }

    fn reports(&self) -> Reports<'_> {
        let is_led =
            |(_, (leader, _)): &(&GroupId, &(NodeId, PartitionReport))| self.observations[leader].is_responsive();
        self.groups.iter().filter(is_led).map(|(group, (leader, report))| (*group, (*leader, report))).collect()
    }

    fn healthy_voters(&self, report: &PartitionReport) -> usize {
        report.voters.last().unwrap().iter().filter(|id| steps::is_healthy(report, &self.observations, **id)).count()
    }

    fn kill(&mut self, node: u64) {
        self.observations.insert(NodeId(node), Observation::default());
    }

    /// Simulates elections, leadership transfers and replica catch-up. Returns whether there was any work.
    fn work(&mut self) -> bool {
        let mut is_busy = false;
        for observation in self.observations.values_mut().filter(|observation| !observation.is_responsive()) {
            observation.unavailable_ms += TURN_MS;
            is_busy |= observation.unavailable_ms <= HEAL_AFTER_MS;
        }
        let catches_up = self.random_below(4) > 0;
        for (group, (leader, report)) in &mut self.groups {
            for replica in
                report.replicas.iter_mut().filter(|it| !it.is_caught_up && self.observations[&it.node].is_responsive())
            {
                (replica.is_caught_up, is_busy) = (catches_up, true);
            }
            let record = &self.metadata.partitions[group];
            let can_lead = |node: &NodeId| {
                report.replicas.iter().any(|it| {
                    it.node == *node
                        && self.observations[node].is_fit_to_lead()
                        && report.voters.last().unwrap().contains(&it.id)
                        && steps::is_healthy(report, &self.observations, it.id)
                })
            };
            let stays = Some(*leader).filter(|node| record.role(*node) == Some(Role::Voter));
            let wanted = record
                .leader
                .into_iter()
                .chain(stays)
                .chain(record.with_role(Role::Voter).map(|it| it.node))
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
        let planned = plan::next(&Input {
            coordinator: NodeId(1),
            metadata: &self.metadata,
            reports: &reports,
            observed: &self.observations,
            voters: &voters,
            heal_after_ms: HEAL_AFTER_MS,
        });
        let metadata = planned.as_ref().unwrap_or(&self.metadata);
        let steps: Vec<_> = reports
            .iter()
            .map(|(group, led)| (*group, steps::next(metadata, &metadata.partitions[group], *led, &self.observations)))
            .collect();
        if let Some(metadata) = planned {
            (self.metadata, is_busy) = (metadata, true);
        }
        for (group, step) in steps.into_iter().filter(|(_, step)| !matches!(step, Step::Nothing | Step::Wait)) {
            is_busy = true;
            let before = self.groups[&group].1.clone();
            let record = self.metadata.partitions.get_mut(&group).unwrap();
            let Step::Change(to) = step else {
                steps::remove_departed(record, &before);
                continue;
            };
            let member =
                |(id, node): (ReplicaId, NodeId)| ReportedReplica { id, node, is_caught_up: before.is_caught_up(id) };
            let replicas: Vec<_> = to.locations.iter().map(|(id, place)| member((*id, place.node))).collect();
            assert!(
                replicas.iter().all(|it| record.replicas.iter().any(|own| own.id == it.id)),
                "PART-5: {group} has a replica that is missing from its metadata record"
            );
            assert_eq!(
                replicas.iter().map(|it| it.node).collect::<BTreeSet<_>>().len(),
                replicas.len(),
                "two replicas are on the same node"
            );
            let new = replicas.iter().filter(|it| before.replica(it.id).is_none()).count();
            self.transfers = (self.transfers.0 + new, self.transfers.1 + new as u64 * before.bytes);
            let after = PartitionReport {
                voters: to.voters.iter().map(|set| set.iter().copied().collect()).collect(),
                replicas,
                ..before.clone()
            };
            assert!(
                self.healthy_voters(&after) >= self.healthy_voters(&before).min(3),
                "PART-7: {before:?} becomes {after:?}"
            );
            self.groups.get_mut(&group).unwrap().1 = after;
        }
        is_busy
    }

    /// Runs until no work is left. Returns the number and total size of the replica transfers since the last call.
    fn converge(&mut self) -> (usize, u64) {
        assert!((0..100_000).any(|_| !self.turn()), "the planner did not converge");
        std::mem::take(&mut self.transfers)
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
    fn check_balanced(&self, nodes: usize, slack_percent: u64) {
        for (group, (leader, report)) in &self.groups {
            let record = &self.metadata.partitions[group];
            assert!(
                record.is_satisfied(report)
                    && self.healthy_voters(report) == 3
                    && report.replicas.len() == 3
                    && record.leader == Some(*leader),
                "{record:?}: {report:?}"
            );
        }
        let loads = self.loads();
        let (mean, max) = (loads.values().sum::<u64>() / nodes as u64, loads.values().max().unwrap());
        assert!(loads.len() == nodes && max * 100 <= mean * (100 + slack_percent), "{loads:?}");
        let led = |node: &NodeId| self.groups.values().filter(|(leader, _)| leader == node).count();
        let led: Vec<usize> = loads.keys().map(led).collect();
        assert!(
            led.iter()
                .all(|count| *count <= (self.groups.len() / nodes * 110 / 100).max(self.groups.len() / nodes + 3)),
            "{led:?}"
        );
    }

    fn request(&self, action: PartitionAction) -> Result<Decision, String> {
        requests::evaluate(&action, &self.metadata, &self.reports(), (&self.observations, &BTreeMap::new()))
            .map_err(|error| error.message)
    }
}

#[test]
fn a_placement_pins_a_partition_only_on_request() {
    let model = Model::new(1, 5, 1, 1_000);
    let record = &model.metadata.partitions[&GroupId(1)];
    let (_, spare) = model.metadata.nodes.iter().find(|(id, _)| record.on(**id).is_none()).unwrap();
    for pin in [false, true] {
        let action = PartitionAction::Place { group: GroupId(1), nodes: vec![spare.info.name.clone()], pin };
        let Ok(Decision::Write(next)) = model.request(action) else { panic!("the partition was not placed") };
        assert_eq!(next.partitions[&GroupId(1)].are_replicas_pinned, pin);
    }
}

#[test]
fn twenty_nodes_with_ten_terabytes_converge_with_minimal_movement() {
    let mut model = Model::new(1, 20, 1_000, 10_000_000_000);
    let member = |model: &mut Model, state| model.metadata.nodes.get_mut(&NodeId(20)).unwrap().state = state;
    member(&mut model, NodeState::Joining);
    let all: u64 = model.loads().values().sum();
    let (_, spread) = model.converge();
    model.check_balanced(19, 10);
    assert!(spread <= all / 19 * 16 * 105 / 100, "moved {spread} of {all} bytes");

    member(&mut model, NodeState::Member);
    let (_, added) = model.converge();
    model.check_balanced(20, 10);
    assert!(
        added <= model.loads()[&NodeId(20)] * 110 / 100,
        "only the new node should receive replicas, but {added} bytes were moved"
    );

    let lost = model.metadata.replicas_on(NodeId(7));
    model.kill(7);
    let (healed, _) = model.converge();
    model.check_balanced(19, 10);
    assert!((lost..=lost * 110 / 100).contains(&healed), "{healed} transfers for {lost} lost replicas");

    let held = model.metadata.replicas_on(NodeId(20));
    member(&mut model, NodeState::Leaving);
    let (removed, _) = model.converge();
    model.check_balanced(18, 10);
    assert!((held..=held * 110 / 100).contains(&removed), "{removed} transfers for {held} removed replicas");
}

/// If all nodes host equally many partitions, each node can lead one of them.
#[test]
fn six_nodes_lead_one_of_six_partitions_each() {
    for seed in 0..40 {
        let mut model = Model::new(seed, 6, 6, 1);
        model.converge();
        let leaders: BTreeSet<_> = model.groups.values().map(|(leader, _)| leader).collect();
        assert_eq!(leaders.len(), 6, "seed {seed}: {:?}", model.groups);
    }
}

#[test]
fn nothing_is_moved_because_of_an_election_or_a_sweep() {
    for seed in 0..12 {
        let mut model = Model::new(seed, 6, 24, 10_000_000_000);
        model.converge();
        let node = seed % 6 + 1;
        model.kill(node);
        model.coordinate();
        model.observations.insert(NodeId(node), healthy_observation());
        assert_eq!(model.converge().0, 0, "seed {seed}: an election moved replicas");

        let swept = model.groups[&GroupId(1)].clone();
        model.groups.insert(
            GroupId(1),
            (swept.0, PartitionReport { is_sweeping: true, bytes: 4 * swept.1.bytes, ..swept.1.clone() }),
        );
        model.coordinate();
        model.groups.insert(GroupId(1), swept);
        assert_eq!(model.converge().0, 0, "seed {seed}: a sweep moved replicas");
    }
}

#[test]
fn balancing_leaves_the_replica_of_a_pinned_leader_in_place() {
    let mut model = Model::new(1, 5, 10, 1_000_000_000);
    model
        .metadata
        .partitions
        .values_mut()
        .for_each(|record| (record.leader, record.is_leader_pinned) = (Some(NodeId(3)), true));
    assert!(model.converge().0 > 0, "the other replicas should move");
    assert!(model.groups.values().all(|(leader, _)| *leader == NodeId(3)));
}

#[test]
fn planner_keeps_healthy_voters_and_converges_under_random_events() {
    for seed in 0..60 {
        let mut model = Model::new(seed, 7, 40, seed % 3 * 50_000_000);
        for _ in 0..30 {
            let node = model.random_below(7) + 1;
            match model.random_below(5) {
                0 if model.observations.values().all(Observation::is_responsive) => model.kill(node),
                1 => model
                    .observations
                    .values_mut()
                    .filter(|observation| !observation.is_responsive())
                    .for_each(|observation| *observation = healthy_observation()),
                2 => model.observations.get_mut(&NodeId(node)).unwrap().report.iter_mut().for_each(|it| {
                    it.is_draining ^= true;
                    it.placement.is_evacuating = it.is_draining && seed % 2 == 0;
                }),
                3 => model.metadata.placement.spread = (model.random_below(4) > 0).then_some(3),
                _ => {}
            }
            for _ in 0..model.random_below(20) {
                model.turn();
            }
        }
        model.observations.values_mut().for_each(|observation| *observation = healthy_observation());
        model.metadata.placement.spread = Some(3);
        model.converge();
        model.check_balanced(7, 15);
    }
}

#[test]
fn concurrent_transfers_are_limited_and_a_short_outage_moves_nothing() {
    let mut model = Model::new(1, 6, 60, 1 << 30);
    model.turn();
    assert_eq!(model.transfers.0, COPIES_MAX);
    model.converge();
    model.kill(2);
    for _ in 1..HEAL_AFTER_MS / TURN_MS {
        model.turn();
    }
    model.observations.insert(NodeId(2), healthy_observation());
    assert_eq!(model.converge().0, 0);
}

#[test]
fn manually_moved_replica_stays_until_its_node_is_lost() {
    let mut model = Model::new(1, 4, 12, 0);
    model.converge();
    let group = *model.metadata.partitions.iter().find(|(_, record)| record.on(NodeId(1)).is_none()).unwrap().0;
    let action = PartitionAction::Move { group, from: "node2".into(), to: "node1".into() };
    let Ok(Decision::Write(metadata)) = model.request(action.clone()) else { panic!("the move should be accepted") };
    model.metadata = metadata;
    model.converge();
    assert_eq!(model.metadata.partitions[&group].role(NodeId(2)), None);
    assert_eq!(model.request(action.clone()), Ok(Decision::Done));
    model.kill(1);
    model.converge();
    assert_eq!(model.metadata.partitions[&group].role(NodeId(2)), Some(Role::Voter));
    model.metadata.placement.spread = None;
    assert!(model.request(action).unwrap_err().contains("cannot move the replica: every node already has"));
}

/// LIVE-11: the other voters are healthy but unfit to lead, as when their clocks are ahead.
#[test]
fn live_11_replica_moves_away_from_the_only_voter_that_can_lead() {
    let mut model = Model::new(1, 4, 1, 0);
    for node in [2, 3] {
        model.observations.insert(NodeId(node), Observation { fit_ms: None, ..healthy_node() });
    }
    let action = PartitionAction::Move { group: GroupId(1), from: "node1".into(), to: "node4".into() };
    let Ok(Decision::Write(metadata)) = model.request(action) else { panic!("the move should be accepted") };
    model.metadata = metadata;
    model.converge();
    assert_eq!(model.metadata.partitions[&GroupId(1)].role(NodeId(1)), None, "the move did not finish");
    assert_eq!(model.groups[&GroupId(1)].0, NodeId(4));
}

/// LIVE-12: the node still reports while storaged restarts, but not while consensusd or gatewayd does.
#[test]
fn live_12_an_unfit_node_stays_preferred_until_another_node_leads() {
    for restarting in [Observation { fit_ms: None, ..healthy_node() }, Observation::default()] {
        let mut model = Model::new(1, 3, 6, 0);
        model.converge();
        let preferred = |model: &Model| model.metadata.partitions.values().map(|it| it.leader).collect::<Vec<_>>();
        let before = preferred(&model);
        assert!(before.contains(&Some(NodeId(2))));
        for observed in [restarting.clone(), Observation { fit_ms: Some(0), ..healthy_node() }, healthy_observation()] {
            model.observations.insert(NodeId(2), observed);
            model.coordinate();
            assert_eq!(preferred(&model), before, "a restart changed the preferred leaders");
        }
        model.observations.insert(NodeId(2), restarting);
        model.converge();
        for node in [NodeId(1), NodeId(3)] {
            assert_eq!(preferred(&model).iter().filter(|it| **it == Some(node)).count(), 3);
        }
    }
}

#[test]
fn split_waits_until_a_majority_can_clone_the_child() {
    let mut model = Model::new(1, 3, 1, 0);
    for (at, starts) in [(1, true), (2, false)] {
        model.groups.get_mut(&GroupId(1)).unwrap().1.replicas[at].is_caught_up = false;
        assert_eq!(splits::start(&mut model.metadata.clone(), &model.reports(), &"m".into()), starts);
    }
}

#[test]
fn ram_3_no_split_or_move_exceeds_the_memory_of_a_node() {
    let mut model = Model::new(1, 4, 12, 1 << 30);
    for (node, max) in [(2, 12), (4, 2)] {
        model.observations.get_mut(&NodeId(node)).unwrap().report.as_mut().unwrap().partitions_max = Some(max);
    }
    let split = model.request(PartitionAction::Split { at: "m".into() });
    assert!(split.is_err_and(|error| error.starts_with("node2 has 12 partitions")), "RAM-3");
    model.converge();
    let (on_last, others): (Vec<_>, Vec<_>) =
        model.metadata.partitions.iter().partition(|(_, record)| record.on(NodeId(4)).is_some());
    assert_eq!(on_last.len(), 2);
    let moved = model.request(PartitionAction::Move { group: *others[0].0, from: "node1".into(), to: "node4".into() });
    assert!(moved.is_err_and(|error| error.starts_with("node4 has 2 partitions")));
}

#[test]
fn pending_record_is_removed_only_if_its_own_split_is_rejected() {
    let mut model = Model::new(1, 3, 1, 0);
    let split = PartitionAction::Split { at: "m".into() };
    let Ok(Decision::Write(metadata)) = model.request(split.clone()) else { panic!("the split should be accepted") };
    model.metadata = metadata;
    assert!(matches!(model.request(split), Ok(Decision::Wait(_))));
    // PART-3: the child stays pending until it has its own leader, even if the parent has completed the split.
    for (last, is_kept) in [
        ((GroupId(1), Some(SplitRejection::OnExpiry)), true),
        ((GroupId(2), None), true),
        ((GroupId(2), Some(SplitRejection::OnExpiry)), false),
    ] {
        model.groups.get_mut(&GroupId(1)).unwrap().1.last_split = Some(last);
        let mut metadata = model.metadata.clone();
        assert_eq!(splits::finish(&mut metadata, &model.reports()).is_empty(), is_kept);
        assert_eq!(metadata.partitions.get(&GroupId(2)).map(|record| record.is_pending), is_kept.then_some(true));
    }
}

#[test]
fn stale_metadata_drops_no_replica_and_recovery_keeps_local_replicas() {
    let mut metadata = Model::new(1, 3, 2, 0).metadata;
    let (group, later) = (GroupId(2), ReplicaId(2 << 32 | u64::from(metadata.cluster.next_replica + 5)));
    // PART-5
    assert!(!metadata.has_dropped(group, later) && metadata.has_dropped(group, ReplicaId(2 << 32 | 4)));
    let range = mareedb_ipc::wire::stable::log::KeyRange::full();
    let state = PartitionState {
        ticket_clock: None,
        group,
        level: 4,
        range,
        bytes: 0,
        last_split: Some((GroupId(9), None)),
        is_splitting: false,
        is_sweeping: false,
        cloneable_children: Vec::new(),
    };
    // REC-3
    splits::keep_only(&mut metadata, NodeId(1), &[(&state, later)]);
    assert_eq!(
        (metadata.partitions.len(), metadata.cluster.next_group, metadata.has_dropped(group, later)),
        (1, 10, false)
    );
    assert!(u64::from(metadata.cluster.next_replica) > later.0 & 0xffff_ffff);
}
