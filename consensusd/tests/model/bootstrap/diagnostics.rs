//! Tests the status that a node reports while it waits for a cluster, and the reasons for rejecting a node.

use super::simulator::{World, addr, all_know_all};
use super::*;
use bytes::Bytes;

#[test]
fn too_few_nodes_show_whom_they_wait_for() {
    let mut world = World::new(1, &all_know_all(3), 3);
    world.start(0);
    world.start(1);
    for _ in 0..100 {
        world.step();
    }
    let forming = world.nodes[0].bootstrap.as_ref().unwrap().forming().unwrap();
    assert_eq!(forming.awaited, [addr(3)]);
    assert!(forming.message.contains(&addr(3)), "{}", forming.message);
    world.start(2);
    assert!(world.settle());
}

/// Applies `change` to three nodes, runs them briefly, and returns the waiting message of node1, which is configured
/// correctly.
fn awaited(change: impl FnOnce(&mut World)) -> String {
    let mut world = World::new(1, &all_know_all(3), 3);
    change(&mut world);
    (0..3).for_each(|at| world.start(at));
    for _ in 0..100 {
        world.step();
    }
    let forming = world.nodes[0].bootstrap.as_ref().unwrap().forming();
    forming.expect("node1 should still be waiting").message
}

#[test]
fn a_waiting_node_shows_for_what_and_whose_configuration_asks_for_it() {
    let many = awaited(|world| world.nodes[2].config.cluster.replication_factor = 5);
    assert_eq!(many, "3 nodes are present, but cluster.replication_factor on node3 requires 5");
    let nobody = awaited(|world| world.nodes[2].config.cluster.peers.push(addr(4)));
    assert_eq!(nobody, "waiting for 10.0.0.4:7001 (in cluster.peers of node3)");
    let lost = awaited(|world| world.nodes[2].addr = addr(9));
    assert!(lost.starts_with("node1 cannot reach node3 (10.0.0.9:7001) at its advertised address"), "{lost}");
    let twins = awaited(|world| world.nodes[2].addr = addr(2));
    assert!(twins.starts_with("node2 and node3 both advertise 10.0.0.2:7001"), "{twins}");
}

/// Members do not dial non-members, so a late node must detect by itself that the cluster has formed without it.
#[test]
fn a_late_node_shows_that_there_is_a_cluster_without_it() {
    let mut peers = all_know_all(3);
    peers.push((1..=3).map(addr).collect());
    let mut world = World::new(1, &peers, 3);
    (0..3).for_each(|at| world.start(at));
    while world.formed.is_empty() {
        world.step();
    }
    world.start(3);
    for _ in 0..100 {
        world.step();
    }
    let late = world.nodes[3].bootstrap.as_ref().unwrap();
    let reason = late.refused().expect("the late node should be rejected");
    assert_eq!(reason.code, "WAITING_FOR_ADD_NODE");
    keeps_the_data(reason);
}

#[test]
fn a_node_of_another_name_or_with_a_damaged_record_does_not_start() {
    let mut world = World::new(1, &all_know_all(1), 1);
    world.nodes[0].config.cluster.enabled = false;
    assert!(world.settle());
    let records: Vec<NodeRecord> = world.nodes[0].records.values().cloned().collect();
    let mut config = world.nodes[0].config.clone();
    let started = |config: &Config| Bootstrap::new(config, "other", "a", "r", &records, Box::new(|| RandomId(1)));
    // A recreated container has a different host name.
    let kept = started(&config).map(|bootstrap| bootstrap.name().to_owned());
    assert_eq!(kept.unwrap(), "node1");
    config.cluster.node_id = Some("other".to_owned());
    let config = &config;
    let renamed = started(config);
    let renamed = renamed.err().expect("another node's data directory should be rejected");
    assert_eq!(renamed.code, "NAME_CHANGED");
    keeps_the_data(&renamed);
    let damaged = vec![NodeRecord { name: IDENTITY.into(), value: Bytes::from_static(b"\xff\xff") }];
    let refused = Bootstrap::new(config, "node1", "a", "r", &damaged, Box::new(|| RandomId(1)));
    assert_eq!(refused.err().map(|reason| reason.code).as_deref(), Some("RECORD_DAMAGED"));
    // A cluster without members has no founder.
    let nobody = InitialCluster { cluster: RandomId(9), members: Vec::new() };
    let formed = Identity { incarnation: RandomId(1), name: "node1".into(), formed: Some(nobody.clone()) };
    for (name, value) in
        [(IDENTITY, mareedb_ipc::wire::encode(&formed)), (ACCEPTED, mareedb_ipc::wire::encode(&nobody))]
    {
        let record = NodeRecord { name: name.into(), value: value.into() };
        let refused = Bootstrap::new(config, "node1", "a", "r", &[record], Box::new(|| RandomId(1)));
        assert_eq!(refused.err().map(|reason| reason.code).as_deref(), Some("RECORD_DAMAGED"), "{name}");
    }
}

/// Asserts that `reason` does not suggest emptying a data directory. A node with an empty directory cannot resume as a
/// member.
fn keeps_the_data(reason: &Reason) {
    let Reason { code, message } = reason;
    assert!(!message.contains("empty"), "{code}: {message}");
}

#[test]
fn nodes_that_are_no_members_are_refused_with_a_reason() {
    let mut world = World::new(1, &all_know_all(3), 3);
    assert!(world.settle());
    let bootstrap = world.nodes[0].bootstrap.as_mut().unwrap();
    let cluster = bootstrap.formed().unwrap().cluster;
    let hello = |name: &str, incarnation: u128, cluster: Option<RandomId>| Message::Hello {
        facts: Facts {
            name: name.into(),
            incarnation: RandomId(incarnation),
            addr: "10.9.9.9:7001".into(),
            rest_addr: String::new(),
        },
        met: BTreeSet::new(),
        peers: Vec::new(),
        cluster,
        at_least: 3,
    };
    let mut refusal = |message: Message| {
        let actions = bootstrap.message("10.9.9.9:7001", RandomId(5), message, 0);
        let reason = actions.into_iter().find_map(|action| match action {
            Action::Send(_, Message::Refuse(reason)) => Some(reason),
            _ => None,
        });
        let reason = reason.expect("the hello should be rejected");
        keeps_the_data(&reason);
        reason.code
    };
    assert_eq!(refusal(hello("node2", 5, None)), "EMPTY_DIRECTORY");
    assert_eq!(refusal(hello("node9", 5, None)), "WAITING_FOR_ADD_NODE");
    assert_eq!(refusal(hello("node9", 5, Some(RandomId(1)))), "FOREIGN_CLUSTER");
    assert_eq!(refusal(hello("node9", 5, Some(cluster))), "WAITING_FOR_ADD_NODE");
    let copy = hello("node1", bootstrap.incarnation().0, Some(cluster));
    bootstrap.message("10.9.9.9:7001", RandomId(5), copy, 0);
    let reason = bootstrap.refused().expect("the copied data directory should be detected");
    assert_eq!(reason.code, "DUPLICATE_INCARNATION");
    keeps_the_data(reason);
}
