//! Tests drains, zones and clusters with fewer nodes than replicas.

use super::*;

#[test]
fn a_drain_moves_replicas_only_on_request() {
    let mut model = Model::new(1, 4, 12, 1 << 30);
    model.converge();
    let drain = |model: &mut Model, is_evacuating| {
        let observed = model.observations.get_mut(&NodeId(2)).unwrap();
        let report = observed.report.as_mut().unwrap();
        (observed.fit_ms, report.is_draining, report.placement.is_evacuating) = (None, true, is_evacuating);
        model.converge().0
    };
    assert_eq!(drain(&mut model, false), 0);
    assert!(model.groups.values().all(|(leader, _)| *leader != NodeId(2)));
    drain(&mut model, true);
    assert_eq!(model.metadata.replicas_on(NodeId(2)), 0);
}

#[test]
fn a_partition_keeps_as_many_replicas_as_there_are_nodes_for() {
    for (nodes, factor) in [(5, 5), (6, 4)] {
        let mut model = Model::new(1, nodes, 6, 1 << 30);
        model.metadata.placement.spread = Some(factor);
        model.converge();
        model.metadata.nodes.get_mut(&NodeId(5)).unwrap().state = NodeState::Leaving;
        assert!(model.converge().0 == 0 || nodes > 5, "the remaining nodes already had the data");
        for (_, report) in model.groups.values() {
            assert_eq!((report.replicas.len(), model.healthy_voters(report)), (4, 3), "{report:?}");
        }
    }
}

#[test]
fn part_8_voters_spread_over_unequal_zones_and_return_after_an_outage() {
    let check = |model: &Model| {
        for (_, report) in model.groups.values() {
            let zones = BTreeSet::from_iter(report.replicas.iter().map(|it| &model.metadata.zones[&it.node]));
            assert_eq!(zones.len(), 3, "PART-8: {report:?}");
        }
        let largest_zone = || model.loads().into_values().take(4);
        assert!(largest_zone().max() <= largest_zone().min().map(|least| least * 3 / 2), "{:?}", model.loads());
    };
    for seed in 0..5 {
        let mut model = Model::new(seed, 7, 24, 1 << 30);
        model.metadata.zones = (1..).map(NodeId).zip("aaaabbc".chars().map(String::from)).collect();
        model.converge();
        check(&model);

        model.kill(7);
        model.converge();
        assert!(model.groups.values().all(|(_, report)| model.healthy_voters(report) == 3));
        model.observations.insert(NodeId(7), healthy_observation());
        model.converge();
        check(&model);
    }
}

#[test]
fn only_the_partitions_that_are_healed_lose_their_pins() {
    let mut model = Model::new(1, 5, 10, 1 << 30);
    model.converge();
    model.metadata.partitions.values_mut().for_each(|record| record.are_replicas_pinned = true);
    let are_unaffected = Vec::from_iter(model.metadata.partitions.values().map(|it| it.on(NodeId(5)).is_none()));
    model.kill(5);
    model.converge();
    assert_eq!(Vec::from_iter(model.metadata.partitions.values().map(|it| it.are_replicas_pinned)), are_unaffected);
}

#[test]
fn a_partition_is_copied_before_its_sweep_only_to_restore_redundancy() {
    let sweeping = |is_sweeping, model: &mut Model| {
        model.groups.values_mut().for_each(|(_, report)| report.is_sweeping = is_sweeping);
        model.converge().0
    };
    let request_moves = |model: &mut Model| {
        for (group, record) in model.metadata.partitions.iter_mut().take(COPIES_MAX) {
            record.set_role(*group, NodeId(4), Role::Voter, &mut model.metadata.cluster.next_replica);
            record.set_role(*group, NodeId(3), Role::Leaving, &mut model.metadata.cluster.next_replica);
        }
    };
    let crowd_a_zone =
        |model: &mut Model| model.metadata.zones = (1..).map(NodeId).zip("aabc".chars().map(String::from)).collect();
    let remove_a_node =
        |model: &mut Model| model.metadata.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Leaving;
    let causes: [fn(&mut Model); 3] = [request_moves, crowd_a_zone, remove_a_node];
    for cause in causes {
        let mut model = Model::new(1, 4, 6, 1 << 30);
        cause(&mut model);
        assert_eq!(sweeping(true, &mut model), 0);
        assert!(sweeping(false, &mut model) >= COPIES_MAX);
    }

    let mut model = Model::new(1, 4, 6, 1 << 30);
    model.kill(3);
    assert_eq!(sweeping(true, &mut model), 6);
}
