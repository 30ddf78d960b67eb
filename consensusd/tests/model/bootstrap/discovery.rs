//! Tests bootstrap by discovery, without `cluster.peers`, under late starts, crashes and network partitions.

use super::simulator::{STEP_MS, Simulation};
use mareedb_consensusd::bootstrap::Bootstrap;
use std::collections::BTreeSet;

/// Enough time to form a cluster even if the announcement of a lost node must expire first.
const LONG_MS: u64 = 150_000;

impl Simulation {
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

    fn waiting_message(&self, at: usize) -> String {
        let forming = self.bootstrap(at).forming();
        forming.map_or_else(String::new, |forming| forming.message)
    }
}

/// Starts three to five nodes at intervals of up to seven seconds, with occasional crashes.
#[test]
fn nodes_started_in_quick_succession_form_one_cluster() {
    for seed in 1..=60 {
        let nodes = 3 + usize::try_from(seed % 3).unwrap();
        let mut sim = Simulation::discovering(seed, nodes);
        sim.loss_percent = sim.random.below(40);
        for at in 0..nodes {
            sim.start(at);
            let pause = sim.random.below(7_000);
            sim.run(pause);
            if sim.random.below(4) == 0 {
                let victim = usize::try_from(sim.random.below(at as u64 + 1)).unwrap();
                sim.crash(victim);
                sim.start(victim);
            }
        }
        let is_settled = sim.settle_within(LONG_MS);
        assert!(is_settled, "seed {seed}: {:#?}", sim.states());
        assert_eq!(sim.violations, Vec::<String>::new(), "seed {seed}");
        assert_eq!(sim.sizes(), [nodes], "seed {seed}");
    }
}

/// Nodes that have discovered each other wait for each other during a network partition. A node that is briefly
/// isolated from the start is still discovered in time.
#[test]
fn network_partition_during_bootstrap_yields_one_cluster() {
    for seed in 1..=60 {
        let nodes = 3 + usize::try_from(seed % 4).unwrap();
        let mut sim = Simulation::discovering(seed, nodes);
        (0..nodes).for_each(|at| sim.start(at));
        let before = [0, 2_000, 6_000][usize::try_from(seed / 4 % 3).unwrap()];
        sim.run(before);
        for node in &mut sim.nodes {
            node.segment = usize::try_from(sim.random.below(2)).unwrap();
        }
        let cut_ms = if before == 0 { 7_000 } else { 40_000 };
        let cut_ms = sim.random.below(cut_ms);
        sim.run(cut_ms);
        sim.nodes.iter_mut().for_each(|node| node.segment = 0);
        let is_settled = sim.settle_within(LONG_MS);
        assert!(is_settled, "seed {seed}: {:#?}", sim.states());
        assert_eq!(sim.violations, Vec::<String>::new(), "seed {seed}");
        assert_eq!(sim.sizes(), [nodes], "seed {seed}");
    }
}

/// Only an explicit peer list can prevent this outcome.
#[test]
fn network_partition_before_discovery_yields_two_clusters() {
    let mut sim = Simulation::discovering(1, 6);
    for at in 0..6 {
        sim.nodes[at].segment = at / 3;
        sim.start(at);
    }
    sim.run(30_000);
    sim.nodes.iter_mut().for_each(|node| node.segment = 0);
    sim.run(30_000);
    assert_eq!(sim.violations, Vec::<String>::new());
    assert_eq!(sim.sizes(), [3, 3], "the two clusters should stay separate");
}

#[test]
fn late_node_is_not_admitted_automatically() {
    let mut sim = Simulation::discovering(1, 4);
    for at in 0..2 {
        sim.start(at);
    }
    sim.run(20_000);
    assert!(sim.waiting_message(0).contains("requires 3"));
    sim.start(2);
    sim.run(5_000);
    let message = sim.waiting_message(0);
    assert!(message.contains("node1, node2, node3 have discovered each other"));
    sim.run(20_000);
    assert_eq!(sim.sizes(), [3]);
    sim.start(3);
    sim.run(20_000);
    assert_eq!(sim.sizes(), [3]);
    let rejected = sim.bootstrap(3).rejection().expect("the late node should be rejected");
    assert_eq!(rejected.code, "WAITING_FOR_ADD_NODE");
    // The members still know each other when discovery is disabled.
    for at in 0..3 {
        sim.crash(at);
        sim.nodes[at].config.cluster.auto_discover = false;
        sim.start(at);
    }
    sim.run(1_000);
    let others: BTreeSet<String> = (1..3).map(|at| sim.nodes[at].addr.clone()).collect();
    assert_eq!(sim.bootstrap(0).targets(), others);
}

/// The cluster may be down for longer than its announcements last, for example after a power failure.
#[test]
fn nodes_that_wait_to_be_added_form_no_cluster_of_their_own() {
    let mut sim = Simulation::discovering(1, 7);
    (0..3).for_each(|at| sim.start(at));
    sim.run(20_000);
    (3..6).for_each(|at| sim.start(at));
    sim.run(65_000);
    (0..3).for_each(|at| sim.crash(at));
    sim.run(LONG_MS);
    // The waiting nodes also form no cluster after a restart, or with a node that never saw the existing cluster.
    sim.start(6);
    for at in 3..6 {
        sim.crash(at);
        sim.start(at);
    }
    sim.run(LONG_MS);
    assert_eq!(sim.sizes(), [3]);
    let rejected = sim.bootstrap(6).rejection().expect("the new node should be rejected");
    assert_eq!(rejected.code, "WAITING_FOR_ADD_NODE");
    // With a different cluster name, the nodes can form their own cluster.
    for at in 3..7 {
        sim.crash(at);
        sim.nodes[at].config.cluster.name = "other".into();
        sim.start(at);
    }
    sim.run(20_000);
    assert_eq!(sim.sizes(), [3, 4]);
    assert_eq!(sim.violations, Vec::<String>::new());
}

/// Other waiting nodes also tell a late node about the cluster. The remedy must still be `cluster add-node`.
#[test]
fn rejection_suggests_add_node_while_the_cluster_is_running() {
    let mut sim = Simulation::discovering(1, 5);
    (0..3).for_each(|at| sim.start(at));
    sim.run(20_000);
    sim.start(3);
    sim.run(65_000);
    sim.start(4);
    let mut rejections = 0;
    for _ in 0..20_000 / STEP_MS {
        sim.step();
        if let Some(rejected) = sim.bootstrap(4).rejection() {
            rejections += 1;
            let message = &rejected.message;
            assert!(message.contains("cluster add-node"), "{message}");
        }
    }
    assert!(rejections > 0);
}

/// This happens when the members' data directories are emptied one after another.
#[test]
fn nodes_do_not_wait_for_a_briefly_seen_cluster() {
    let mut sim = Simulation::discovering(1, 3);
    (0..3).for_each(|at| sim.start(at));
    sim.run(20_000);
    for at in 0..3 {
        sim.crash(at);
        sim.nodes[at].records.clear();
        sim.start(at);
        sim.run(5_000);
    }
    sim.run(20_000);
    assert_eq!(sim.sizes(), [3, 3], "expected the old cluster and a new one");
}

/// The third node first announces the same cluster name as the others, and then a different one.
#[test]
fn node_with_a_changed_cluster_name_is_ignored() {
    let mut sim = Simulation::discovering(1, 3);
    (0..3).for_each(|at| sim.start(at));
    sim.run(2_000);
    let other_cluster = [sim.nodes[2].addr.clone()];
    for _ in 0..30_000 / STEP_MS {
        for at in 0..2 {
            let others = [sim.nodes[1 - at].addr.clone()];
            let bootstrap = sim.nodes[at].bootstrap.as_mut().expect("the node should be running");
            bootstrap.set_discovered(&others, &other_cluster);
        }
        sim.step();
    }
    assert!(sim.formed.is_empty());
    assert!(sim.waiting_message(0).starts_with("2 nodes are present"));
}

/// The announcement of the lost node expires after two minutes.
#[test]
fn lost_node_is_excluded_after_its_announcement_expires() {
    let mut sim = Simulation::discovering(1, 4);
    (0..4).for_each(|at| sim.start(at));
    sim.run(5_000);
    sim.crash(3);
    sim.run(20_000);
    assert!(sim.formed.is_empty());
    let message = sim.waiting_message(0);
    let expected = format!("waiting for {} (discovered by ", sim.nodes[3].addr);
    assert!(message.starts_with(&expected), "{message}");
    sim.run(LONG_MS);
    assert_eq!(sim.sizes(), [3]);
}
