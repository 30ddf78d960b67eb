//! Tests the limits on the state that unknown nodes can make a node hold. `tests/model/bootstrap` forms whole clusters.

use super::*;
use crate::testing::formed;

/// Returns the first node of [`formed`], after its identity has become durable.
fn started(peers: &[String]) -> Bootstrap {
    let mut config = Config::default();
    config.cluster.enabled = true;
    config.cluster.peers = peers.to_vec();
    let random_id = Box::new(|| RandomId(1));
    let mut bootstrap = Bootstrap::new(&config, "node1", "10.0.0.1:7001", "rest", &[], random_id).unwrap();
    bootstrap.tick(0);
    bootstrap.saved(IDENTITY);
    bootstrap
}

/// Until a cluster is formed, any host can send hellos that list arbitrary addresses.
#[test]
fn unknown_nodes_are_bounded_and_do_not_displace_configured_ones() {
    let own = ["node2:7001".to_owned(), "node3:7001".to_owned(), "node4:7001".to_owned()];
    let mut bootstrap = started(&own);
    let hello = |addr: &str, incarnation: RandomId, peers: Vec<String>| Message::Hello {
        info: NodeInfo { name: addr.to_owned(), incarnation, addr: addr.to_owned(), rest_addr: String::new() },
        met: BTreeSet::new(),
        peers,
        cluster: None,
        min_members: 3,
    };
    let send_hello = |bootstrap: &mut Bootstrap, addr: &str, number: u128, peers: Vec<String>| {
        let incarnation = RandomId(number);
        bootstrap.connected(addr, incarnation, None);
        let response = bootstrap.message(addr, incarnation, hello(addr, incarnation, peers), 0);
        assert_eq!(response, []);
    };
    for number in 0..1_000 {
        let named = (0..3).map(|peer| format!("10.2.{number}.{peer}:7001"));
        let unknown_node = format!("10.1.{number}:7001");
        send_hello(&mut bootstrap, &unknown_node, 1_000 + number, named.collect());
    }
    let too_many_peers: Vec<String> = (0..=PEERS_MAX).map(|peer| format!("10.3.{peer}")).collect();
    send_hello(&mut bootstrap, &own[2], 4, too_many_peers);
    assert!(!bootstrap.is_met(&own[2]), "the hello lists too many peers");
    // Configured nodes are remembered even if their configured and advertised addresses differ.
    send_hello(&mut bootstrap, &own[0], 2, vec!["10.9.9.9:7001".into()]);
    bootstrap.connected(&own[1], RandomId(3), None);
    send_hello(&mut bootstrap, "10.0.0.3:7001", 3, Vec::new());
    assert!(bootstrap.is_met(&own[0]) && bootstrap.is_met(&own[1]));
    bootstrap.tick(100);
    let targets = bootstrap.targets();
    assert_eq!(targets.len(), PEERS_MAX);
    assert!(own.iter().all(|addr| targets.contains(addr)));
    assert!(targets.contains("10.9.9.9:7001"), "an address listed by a configured node must be dialled");
    assert_eq!(bootstrap.hellos.len(), PEERS_MAX);
    assert!(bootstrap.dialled.len() <= PEERS_MAX);
}

/// Any host that knows the cluster id can send an acceptance.
#[test]
fn only_members_acceptances_are_remembered() {
    let mut bootstrap = started(&["10.0.0.2:7001".to_owned(), "10.0.0.3:7001".to_owned()]);
    let InitialCluster { cluster, members } = formed();
    bootstrap.accept(formed(), None);
    bootstrap.saved(ACCEPTED);
    let member = &members[1].info;
    bootstrap.message(&member.addr, member.incarnation, Message::Accepted(cluster), 0);
    for number in 0..1_000 {
        let unknown_node = RandomId(u128::MAX - number);
        bootstrap.message("10.9.9.9:7001", unknown_node, Message::Accepted(cluster), 0);
    }
    assert!(bootstrap.acceptances.contains(&member.incarnation));
    assert!(bootstrap.acceptances.len() <= 3);
}

#[test]
fn emptying_the_data_directories_is_advised_only_if_a_member_is_silent() {
    let mut bootstrap = started(&["10.0.0.2:7001".to_owned(), "10.0.0.3:7001".to_owned()]);
    for Member { info, .. } in &formed().members[1..] {
        let hello = Message::Hello {
            info: info.clone(),
            met: BTreeSet::new(),
            peers: Vec::new(),
            cluster: None,
            min_members: 3,
        };
        bootstrap.connected(&info.addr, info.incarnation, None);
        bootstrap.message(&info.addr, info.incarnation, hello, 0);
    }
    let mut proposal = formed();
    proposal.members[0].info = bootstrap.info().clone();
    bootstrap.accept(proposal, None);
    for (now, is_advised) in [(100, false), (SILENCE_MS + 1, true)] {
        bootstrap.tick(now);
        let message = bootstrap.forming().unwrap().message;
        assert_eq!(message.contains("empty their data"), is_advised, "{message}");
    }
}
