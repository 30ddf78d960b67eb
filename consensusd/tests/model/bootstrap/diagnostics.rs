//! Tests the status that a node reports while it waits for a cluster, and the reasons for rejecting a node.

use super::simulator::{Simulation, addr, full_mesh};
use super::*;
use bytes::Bytes;

#[test]
fn waiting_node_reports_missing_peers() {
    let mut sim = Simulation::new(1, &full_mesh(3), 3);
    sim.start(0);
    sim.start(1);
    for _ in 0..100 {
        sim.step();
    }
    let forming = sim.nodes[0].bootstrap.as_ref().unwrap().forming().unwrap();
    assert_eq!(forming.awaited, [addr(3)]);
    assert!(forming.message.contains(&addr(3)), "{}", forming.message);
    sim.start(2);
    assert!(sim.settle());
}

/// Applies `change` to three nodes, runs them briefly, and returns the waiting message of node1, which is configured
/// correctly.
fn waiting_message(change: impl FnOnce(&mut Simulation)) -> String {
    let mut sim = Simulation::new(1, &full_mesh(3), 3);
    change(&mut sim);
    (0..3).for_each(|at| sim.start(at));
    for _ in 0..100 {
        sim.step();
    }
    let forming = sim.nodes[0].bootstrap.as_ref().unwrap().forming();
    forming.expect("node1 should still be waiting").message
}

#[test]
fn waiting_message_names_the_cause_and_the_responsible_node() {
    let too_few = waiting_message(|sim| sim.nodes[2].config.cluster.replication_factor = 5);
    assert_eq!(too_few, "3 nodes are present, but cluster.replication_factor on node3 requires 5");
    let missing = waiting_message(|sim| sim.nodes[2].config.cluster.peers.push(addr(4)));
    assert_eq!(missing, "waiting for 10.0.0.4:7001 (in cluster.peers of node3)");
    let unlisted = waiting_message(|sim| sim.nodes[0].config.cluster.peers.clear());
    assert!(unlisted.ends_with("node2 (10.0.0.2:7001) does not count until it is in cluster.peers"), "{unlisted}");
    let unknown = waiting_message(|sim| sim.nodes[1].config.cluster.peers.clear());
    assert!(unknown.ends_with("to connect to node1 (10.0.0.1:7001), which is not in its cluster.peers"), "{unknown}");
    let wrong_addr = waiting_message(|sim| sim.nodes[2].addr = addr(9));
    assert!(
        wrong_addr.starts_with("node1 cannot reach node3 (10.0.0.9:7001) at its advertised address"),
        "{wrong_addr}"
    );
    let duplicate_addr = waiting_message(|sim| sim.nodes[2].addr = addr(2));
    assert!(duplicate_addr.starts_with("node2 and node3 both advertise 10.0.0.2:7001"), "{duplicate_addr}");
}

/// Members do not dial non-members, so a late node must detect by itself that the cluster has formed without it.
#[test]
fn late_node_reports_the_existing_cluster() {
    let mut peers = full_mesh(3);
    peers.push((1..=3).map(addr).collect());
    let mut sim = Simulation::new(1, &peers, 3);
    (0..3).for_each(|at| sim.start(at));
    while sim.formed.is_empty() {
        sim.step();
    }
    sim.start(3);
    for _ in 0..100 {
        sim.step();
    }
    let late = sim.nodes[3].bootstrap.as_ref().unwrap();
    let reason = late.rejection().expect("the late node should be rejected");
    assert_eq!(reason.code, "WAITING_FOR_ADD_NODE");
    assert_preserves_data(reason);
}

#[test]
fn changed_name_or_damaged_record_prevents_startup() {
    let mut sim = Simulation::new(1, &full_mesh(1), 1);
    sim.nodes[0].config.cluster.enabled = false;
    assert!(sim.settle());
    let records: Vec<NodeRecord> = sim.nodes[0].records.values().cloned().collect();
    let mut config = sim.nodes[0].config.clone();
    let started = |config: &Config| Bootstrap::new(config, "other", "a", "r", &records, Box::new(|| RandomId(1)));
    // A recreated container has a different host name.
    let stored_name = started(&config).map(|bootstrap| bootstrap.name().to_owned());
    assert_eq!(stored_name.unwrap(), "node1");
    config.cluster.node_id = Some("other".to_owned());
    let config = &config;
    let renamed = started(config);
    let renamed = renamed.err().expect("another node's data directory should be rejected");
    assert_eq!(renamed.code, "NAME_CHANGED");
    assert_preserves_data(&renamed);
    let damaged = vec![NodeRecord { name: IDENTITY.into(), value: Bytes::from_static(b"\xff\xff") }];
    let rejected = Bootstrap::new(config, "node1", "a", "r", &damaged, Box::new(|| RandomId(1)));
    assert_eq!(rejected.err().map(|reason| reason.code).as_deref(), Some("RECORD_DAMAGED"));
    // A cluster without members has no founder.
    let empty = InitialCluster { cluster: RandomId(9), members: Vec::new() };
    let formed = Identity { incarnation: RandomId(1), name: "node1".into(), formed: Some(empty.clone()) };
    for (name, value) in [(IDENTITY, mareedb_ipc::wire::encode(&formed)), (ACCEPTED, mareedb_ipc::wire::encode(&empty))]
    {
        let record = NodeRecord { name: name.into(), value: value.into() };
        let rejected = Bootstrap::new(config, "node1", "a", "r", &[record], Box::new(|| RandomId(1)));
        assert_eq!(rejected.err().map(|reason| reason.code).as_deref(), Some("RECORD_DAMAGED"), "{name}");
    }
}

/// Asserts that `reason` does not suggest emptying a data directory. A node with an empty directory cannot resume as a
/// member.
fn assert_preserves_data(reason: &Reason) {
    let Reason { code, message } = reason;
    assert!(!message.contains("empty"), "{code}: {message}");
}

#[test]
fn non_members_are_rejected_with_a_reason() {
    let mut sim = Simulation::new(1, &full_mesh(3), 3);
    assert!(sim.settle());
    let bootstrap = sim.nodes[0].bootstrap.as_mut().unwrap();
    let cluster = bootstrap.formed().unwrap().cluster;
    let hello = |name: &str, incarnation: u128, cluster: Option<RandomId>| Message::Hello {
        info: NodeInfo {
            name: name.into(),
            incarnation: RandomId(incarnation),
            addr: "10.9.9.9:7001".into(),
            rest_addr: String::new(),
        },
        met: BTreeSet::new(),
        peers: Vec::new(),
        cluster,
        min_members: 3,
    };
    let mut rejection_code = |message: Message| {
        let actions = bootstrap.message("10.9.9.9:7001", RandomId(5), message, 0);
        let reason = actions.into_iter().find_map(|action| match action {
            Action::Send(_, Message::Refuse(reason)) => Some(reason),
            _ => None,
        });
        let reason = reason.expect("the hello should be rejected");
        assert_preserves_data(&reason);
        reason.code
    };
    assert_eq!(rejection_code(hello("node2", 5, None)), "EMPTY_DIRECTORY");
    assert_eq!(rejection_code(hello("node9", 5, None)), "WAITING_FOR_ADD_NODE");
    assert_eq!(rejection_code(hello("node9", 5, Some(RandomId(1)))), "FOREIGN_CLUSTER");
    assert_eq!(rejection_code(hello("node9", 5, Some(cluster))), "WAITING_FOR_ADD_NODE");
    let copy = hello("node1", bootstrap.incarnation().0, Some(cluster));
    bootstrap.message("10.9.9.9:7001", bootstrap.incarnation(), copy, 0);
    let reason = bootstrap.rejection().expect("the copied data directory should be detected");
    assert_eq!(reason.code, "DUPLICATE_INCARNATION");
    assert_preserves_data(reason);
}
