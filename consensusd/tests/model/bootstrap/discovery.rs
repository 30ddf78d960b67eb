//! Tests bootstrap by discovery, without `cluster.peers`, under late starts, crashes and network partitions.

use super::simulator::{STEP_MS, World};
use mareedb_consensusd::bootstrap::Bootstrap;
use std::collections::BTreeSet;

/// Enough time to form a cluster even if the announcement of a lost node must expire first.
const LONG_MS: u64 = 150_000;

impl World {
    fn run(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            self.step();
        }
    }

    fn bootstrap(&self, at: usize) -> &Bootstrap {
        self.nodes[at].bootstrap.as_ref().expect("the node should be running")
    }

    /// Returns the size of each cluster that has formed.
    fn sizes(&self) -> Vec<usize> {
        let formed = self.formed.values();
        formed.map(|formed| formed.members.len()).collect()
    }

    fn waits_for(&self, at: usize) -> String {
        let forming = self.bootstrap(at).forming();
        forming.map_or_else(String::new, |forming| forming.message)
    }
}

/// Starts three to five nodes at intervals of up to seven seconds, with occasional crashes.
#[test]
fn nodes_that_come_soon_after_each_other_form_one_cluster() {
    for seed in 1..=60 {
        let nodes = 3 + usize::try_from(seed % 3).unwrap();
        let mut world = World::discovering(seed, nodes);
        world.loss = world.random.below(40);
        for at in 0..nodes {
            world.start(at);
            let pause = world.random.below(7_000);
            world.run(pause);
            if world.random.below(4) == 0 {
                let which = usize::try_from(world.random.below(at as u64 + 1)).unwrap();
                world.crash(which);
                world.start(which);
            }
        }
        let is_settled = world.settle_within(LONG_MS);
        assert!(is_settled, "seed {seed}: {:#?}", world.states());
        assert_eq!(world.faults, Vec::<String>::new(), "seed {seed}");
        assert_eq!(world.sizes(), [nodes], "seed {seed}");
    }
}

/// Nodes that have discovered each other wait for each other during a network partition. A node that is briefly
/// isolated from the start is still discovered in time.
#[test]
fn a_network_that_is_cut_while_they_form_gives_one_cluster() {
    for seed in 1..=60 {
        let nodes = 3 + usize::try_from(seed % 4).unwrap();
        let mut world = World::discovering(seed, nodes);
        (0..nodes).for_each(|at| world.start(at));
        let before = [0, 2_000, 6_000][usize::try_from(seed / 4 % 3).unwrap()];
        world.run(before);
        for node in &mut world.nodes {
            node.part = usize::try_from(world.random.below(2)).unwrap();
        }
        let cut_ms = if before == 0 { 7_000 } else { 40_000 };
        let cut_ms = world.random.below(cut_ms);
        world.run(cut_ms);
        world.nodes.iter_mut().for_each(|node| node.part = 0);
        let is_settled = world.settle_within(LONG_MS);
        assert!(is_settled, "seed {seed}: {:#?}", world.states());
        assert_eq!(world.faults, Vec::<String>::new(), "seed {seed}");
        assert_eq!(world.sizes(), [nodes], "seed {seed}");
    }
}

/// Only an explicit peer list can prevent this outcome.
#[test]
fn a_network_that_is_cut_before_they_find_each_other_gives_two() {
    let mut world = World::discovering(1, 6);
    for at in 0..6 {
        world.nodes[at].part = at / 3;
        world.start(at);
    }
    world.run(30_000);
    world.nodes.iter_mut().for_each(|node| node.part = 0);
    world.run(30_000);
    assert_eq!(world.faults, Vec::<String>::new());
    assert_eq!(world.sizes(), [3, 3], "the two clusters should stay separate");
}

#[test]
fn a_node_that_comes_later_is_not_admitted_by_itself() {
    let mut world = World::discovering(1, 4);
    for at in 0..2 {
        world.start(at);
    }
    world.run(20_000);
    assert!(world.waits_for(0).contains("requires 3"));
    world.start(2);
    world.run(5_000);
    let waits_for = world.waits_for(0);
    assert!(waits_for.contains("node1, node2, node3 have discovered each other"));
    world.run(20_000);
    assert_eq!(world.sizes(), [3]);
    world.start(3);
    world.run(20_000);
    assert_eq!(world.sizes(), [3]);
    let refused = world.bootstrap(3).refused().expect("the late node should be rejected");
    assert_eq!(refused.code, "WAITING_FOR_ADD_NODE");
    // The members still know each other when discovery is disabled.
    for at in 0..3 {
        world.crash(at);
        world.nodes[at].config.cluster.auto_discover = false;
        world.start(at);
    }
    world.run(1_000);
    let others: BTreeSet<String> = (1..3).map(|at| world.nodes[at].addr.clone()).collect();
    assert_eq!(world.bootstrap(0).targets(), others);
}

/// The cluster may be down for longer than its announcements last, for example after a power failure.
#[test]
fn nodes_that_wait_to_be_added_form_no_cluster_of_their_own() {
    let mut world = World::discovering(1, 7);
    (0..3).for_each(|at| world.start(at));
    world.run(20_000);
    (3..6).for_each(|at| world.start(at));
    world.run(65_000);
    (0..3).for_each(|at| world.crash(at));
    world.run(LONG_MS);
    // The waiting nodes also form no cluster after a restart, or with a node that never saw the existing cluster.
    world.start(6);
    for at in 3..6 {
        world.crash(at);
        world.start(at);
    }
    world.run(LONG_MS);
    assert_eq!(world.sizes(), [3]);
    let refused = world.bootstrap(6).refused().expect("the new node should be rejected");
    assert_eq!(refused.code, "WAITING_FOR_ADD_NODE");
    // With a different cluster name, the nodes can form their own cluster.
    for at in 3..7 {
        world.crash(at);
        world.nodes[at].config.cluster.name = "other".into();
        world.start(at);
    }
    world.run(20_000);
    assert_eq!(world.sizes(), [3, 4]);
    assert_eq!(world.faults, Vec::<String>::new());
}

/// Other waiting nodes also tell a late node about the cluster. The remedy must still be `cluster add-node`.
#[test]
fn a_node_is_not_told_to_start_a_cluster_that_is_there() {
    let mut world = World::discovering(1, 5);
    (0..3).for_each(|at| world.start(at));
    world.run(20_000);
    world.start(3);
    world.run(65_000);
    world.start(4);
    let mut told = 0;
    for _ in 0..20_000 / STEP_MS {
        world.step();
        if let Some(refused) = world.bootstrap(4).refused() {
            told += 1;
            let message = &refused.message;
            assert!(message.contains("cluster add-node"), "{message}");
        }
    }
    assert!(told > 0);
}

/// This happens when the members' data directories are emptied one after another.
#[test]
fn a_cluster_that_is_gone_soon_is_not_waited_for() {
    let mut world = World::discovering(1, 3);
    (0..3).for_each(|at| world.start(at));
    world.run(20_000);
    for at in 0..3 {
        world.crash(at);
        world.nodes[at].records.clear();
        world.start(at);
        world.run(5_000);
    }
    world.run(20_000);
    assert_eq!(world.sizes(), [3, 3], "expected the old cluster and a new one");
}

/// The third node first announces the same cluster name as the others, and then a different one.
#[test]
fn a_node_that_has_got_another_name_is_left_alone() {
    let mut world = World::discovering(1, 3);
    (0..3).for_each(|at| world.start(at));
    world.run(2_000);
    let elsewhere = [world.nodes[2].addr.clone()];
    for _ in 0..30_000 / STEP_MS {
        for at in 0..2 {
            let others = [world.nodes[1 - at].addr.clone()];
            let bootstrap = world.nodes[at].bootstrap.as_mut().expect("the node should be running");
            bootstrap.set_found(&others, &elsewhere);
        }
        world.step();
    }
    assert!(world.formed.is_empty());
    assert!(world.waits_for(0).starts_with("2 nodes are present"));
}

/// The announcement of the lost node expires after two minutes.
#[test]
fn a_node_that_vanishes_for_good_is_waited_for_and_then_left_out() {
    let mut world = World::discovering(1, 4);
    (0..4).for_each(|at| world.start(at));
    world.run(5_000);
    world.crash(3);
    world.run(20_000);
    assert!(world.formed.is_empty());
    let waits_for = world.waits_for(0);
    let expected = format!("waiting for {} (discovered by ", world.nodes[3].addr);
    assert!(waits_for.starts_with(&expected), "{waits_for}");
    world.run(LONG_MS);
    assert_eq!(world.sizes(), [3]);
}
