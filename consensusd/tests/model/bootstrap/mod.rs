//! Tests the bootstrap protocol with simulated nodes.

mod diagnostics;
mod discovery;
mod simulator;

use mareedb_config::Config;
use mareedb_consensusd::bootstrap::*;
use mareedb_consensusd::members::{InitialCluster, Member, NodeInfo};
use mareedb_ipc::wire::stable::command::LEVEL;
use mareedb_ipc::wire::stable::hello::Reason;
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::{NodeId, RandomId, decode};
use simulator::{STEP_MS, Simulation, addr, full_mesh};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

/// Returns a simulation in which nodes have started and crashed at random on a faulty network.
fn after_faults(seed: u64, peers: &[Vec<String>]) -> Simulation {
    let mut sim = Simulation::new(seed, peers, 3);
    sim.loss_percent = sim.random.below(60);
    sim.duplicate_percent = sim.random.below(60);
    let steps = 20 + sim.random.below(80);
    for _ in 0..steps {
        let at = usize::try_from(sim.random.below(peers.len() as u64)).unwrap();
        match sim.random.below(12) {
            0 => sim.crash(at),
            1 | 2 if sim.nodes[at].bootstrap.is_none() => sim.start(at),
            _ => {}
        }
        sim.step();
    }
    sim
}

#[test]
fn exactly_one_cluster_forms_despite_crashes() {
    for seed in 1..=600 {
        let mut sim = after_faults(seed, &full_mesh(3));
        assert!(sim.settle(), "seed {seed}: no cluster formed");
        assert_eq!(sim.violations, Vec::<String>::new(), "seed {seed}");
        let ids: Vec<_> = sim.nodes.iter().map(|node| node.bootstrap.as_ref().unwrap().my_id()).collect();
        assert_eq!(ids, [Some(NodeId(1)), Some(NodeId(2)), Some(NodeId(3))], "seed {seed}");
        let founders = sim.nodes.iter().filter(|node| node.bootstrap.as_ref().unwrap().is_founder()).count();
        assert_eq!(founders, 1);
    }
}

/// FORM-6: node1 has a copy of another node's file, and would be the founder.
#[test]
fn form_6_a_node_that_no_member_lists_does_not_become_one() {
    let peers = vec![Vec::from_iter((2..=4).map(addr)); 4];
    for seed in 1..=200 {
        let mut sim = after_faults(seed, &peers);
        assert!(sim.settle(), "seed {seed}: no cluster formed: {:#?}", sim.states());
        assert_eq!(sim.violations, Vec::<String>::new(), "seed {seed}");
        let sizes = Vec::from_iter(sim.formed.values().map(|formed| formed.members.len()));
        assert_eq!(sizes, [3], "FORM-6: seed {seed}");
    }
}

/// FORM-6: an earlier release proposes any node that it has met.
#[test]
fn form_6_a_proposal_with_an_unlisted_member_is_ignored() {
    let mut sim = Simulation::new(1, &vec![Vec::from_iter((2..=4).map(addr)); 4], 3);
    (0..3).for_each(|at| sim.start(at));
    (0..100).for_each(|_| sim.step());
    let all = sim.nodes[..3].iter().map(|node| node.bootstrap.as_ref().unwrap().info().clone());
    let members = Vec::from_iter(all.zip(1..).map(|(info, id)| Member { id: NodeId(id), info }));
    let (sender, proposal) = (members[0].info.clone(), InitialCluster { cluster: RandomId(1), members });
    let second = sim.nodes[1].bootstrap.as_mut().unwrap();
    assert_eq!(second.message(&sender.addr, sender.incarnation, Message::Propose(proposal), sim.now), [], "FORM-6");
}

/// FORM-7: the members are all listed, but the proposal comes from a host that claims the founder's address.
#[test]
fn form_7_a_proposal_of_a_node_that_was_not_dialled_is_ignored() {
    let mut sim = Simulation::new(1, &full_mesh(3), 3);
    (0..2).for_each(|at| sim.start(at));
    (0..100).for_each(|_| sim.step());
    let mut all = Vec::from_iter(sim.nodes[..2].iter().map(|node| node.bootstrap.as_ref().unwrap().info().clone()));
    all.push(NodeInfo { name: "node3".into(), incarnation: RandomId(7), addr: addr(3), ..all[0].clone() });
    let members = Vec::from_iter(all.iter().cloned().zip(1..).map(|(info, id)| Member { id: NodeId(id), info }));
    let proposal = Message::Propose(InitialCluster { cluster: RandomId(1), members });
    let second = sim.nodes[1].bootstrap.as_mut().unwrap();
    assert_eq!(second.message(&all[0].addr, all[2].incarnation, proposal, sim.now), [], "FORM-7");
}

/// Runs four nodes that occasionally propose clusters with random members. See [`Simulation`] for `early_responses`.
fn with_rival_proposals(seed: u64, early_responses: Option<&'static str>) -> Simulation {
    let mut sim = Simulation::new(seed, &full_mesh(4), 4);
    sim.early_responses = early_responses;
    sim.loss_percent = sim.random.below(40);
    sim.duplicate_percent = sim.random.below(60);
    for _ in 0..150 {
        let at = usize::try_from(sim.random.below(4)).unwrap();
        match sim.random.below(8) {
            0 => sim.crash(at),
            1 | 2 if sim.nodes[at].bootstrap.is_none() => sim.start(at),
            3..=5 => sim.propose(at),
            _ => {}
        }
        sim.step();
    }
    sim.settle();
    sim
}

/// A range of seeds that exposes each of the faults planted below.
const RIVAL_SEEDS: Range<u64> = 500..900;

/// FORM-1
#[test]
fn no_node_is_a_member_of_two_clusters() {
    let mut abandoned = 0;
    for seed in RIVAL_SEEDS {
        let sim = with_rival_proposals(seed, None);
        assert_eq!(sim.violations, Vec::<String>::new(), "seed {seed}");
        let unformed = sim.accepted.len() - sim.formed.len();
        assert!(sim.is_settled(), "seed {seed}: bootstrap did not finish; {unformed} proposals formed no cluster");
        abandoned += unformed;
    }
    assert!(abandoned > 100, "only {abandoned} proposals were abandoned");
}

/// Shows that the tests above detect a response that is sent before its record is durable.
#[test]
fn response_before_its_record_is_durable_is_detected() {
    for record in [ACCEPTED, REJECTED] {
        let has_violation = |seed: &u64| {
            let sim = with_rival_proposals(*seed, Some(record));
            !sim.violations.is_empty()
        };
        let found = RIVAL_SEEDS.rev().find(has_violation);
        assert!(found.is_some(), "no seed detects an early response for the record {record}: choose other seeds");
    }
}

/// FORM-1: a cluster survives the loss of its proposer once another member has accepted it.
#[test]
fn cluster_forms_without_its_proposer() {
    for seed in 1..=200 {
        let mut sim = Simulation::new(seed, &full_mesh(3), 3);
        (0..3).for_each(|at| sim.start(at));
        while !sim.nodes[1].records.contains_key(ACCEPTED) {
            sim.step();
        }
        sim.crash(0);
        for _ in 0..200 {
            sim.step();
        }
        for node in &sim.nodes[1..] {
            let bootstrap = node.bootstrap.as_ref().unwrap();
            let forming = bootstrap.forming();
            assert!(bootstrap.formed().is_some(), "seed {seed}: {forming:?}");
        }
        assert!(sim.settle(), "seed {seed}: the proposer did not rejoin");
        assert_eq!(sim.violations, Vec::<String>::new(), "seed {seed}");
    }
}

#[test]
fn incomplete_lists_of_peers_are_completed_by_hellos() {
    // node1 and node3 know only node2; node2 knows node1, itself and node3.
    let peers = vec![vec![addr(2)], vec![addr(1), addr(2), addr(3)], vec![addr(2)]];
    for seed in 1..=50 {
        let mut sim = after_faults(seed, &peers);
        assert!(sim.settle(), "seed {seed}: no cluster formed");
        assert_eq!(sim.violations, Vec::<String>::new(), "seed {seed}");
        assert_eq!(sim.nodes[0].bootstrap.as_ref().unwrap().formed().unwrap().members.len(), 3);
    }
}

/// No cluster is accepted while a member advertises a wrong address, because the others could never reach that member.
#[test]
fn a_wrong_address_is_corrected_before_a_cluster_forms() {
    for wrong in 0..3 {
        let mut sim = Simulation::new(1, &full_mesh(3), 3);
        sim.nodes[wrong].addr = addr(9);
        (0..3).for_each(|at| sim.start(at));
        for _ in 0..100 {
            sim.step();
        }
        assert!(sim.formed.is_empty());
        sim.crash(wrong);
        sim.nodes[wrong].addr = addr(wrong + 1);
        assert!(sim.settle(), "no cluster formed after correcting node{}", wrong + 1);
        let formed = sim.formed.values().next().unwrap();
        assert_eq!(formed.members.len(), 3);
        assert!(formed.members.iter().all(|member| member.info.addr != addr(9)));
    }
}

#[test]
fn changed_member_triggers_a_new_proposal() {
    let changes: [&dyn Fn(&mut Simulation); 3] = [
        &|sim| {
            sim.crash(2);
            sim.nodes[2].name = "node9".into();
        },
        &|sim| sim.change_addr(2, addr(9)),
        // These two nodes have already accepted the proposal.
        &|sim| (0..2).for_each(|at| sim.change_addr(at, addr(at + 8))),
    ];
    let mut tried = [0; 3];
    for seed in 1..=300 {
        let mut sim = Simulation::new(seed, &full_mesh(3), 3);
        (0..3).for_each(|at| sim.start(at));
        while !sim.nodes[1].records.contains_key(ACCEPTED) {
            sim.step();
        }
        if sim.nodes[2].records.contains_key(ACCEPTED) {
            continue;
        }
        let case = usize::try_from(seed % 3).unwrap();
        tried[case] += 1;
        changes[case](&mut sim);
        assert!(sim.settle(), "seed {seed}: {:#?}", sim.states());
        assert_eq!(sim.violations, Vec::<String>::new(), "seed {seed}");
        for node in &sim.nodes {
            let bootstrap = node.bootstrap.as_ref().unwrap();
            let formed = bootstrap.formed().expect("the node should be a member");
            let member = formed.member(bootstrap.incarnation()).unwrap();
            assert_eq!(&member.info, bootstrap.info(), "seed {seed}");
        }
    }
    assert!(tried.iter().all(|tried| *tried > 5), "{tried:?}");
}

/// Simulates a machine that was cloned and renamed. Two nodes with the same incarnation must not count as two members.
#[test]
fn nodes_with_copies_of_one_directory_form_no_cluster() {
    let mut sim = Simulation::new(1, &full_mesh(3), 3);
    (0..2).for_each(|at| sim.start(at));
    for _ in 0..20 {
        sim.step();
    }
    let copy = sim.nodes[1].records.clone();
    sim.nodes[2].records = copy;
    sim.start(2);
    for _ in 0..100 {
        sim.step();
    }
    assert!(sim.formed.is_empty());
    let forming = sim.nodes[0].bootstrap.as_ref().unwrap().forming();
    let message = forming.expect("node1 should still be waiting").message;
    assert!(message.contains("are running on copies of the same data directory"), "{message}");
    sim.crash(2);
    sim.nodes[2].records.clear();
    assert!(sim.settle());
}

#[test]
fn a_name_may_be_corrected_until_a_cluster_is_accepted() {
    let mut sim = Simulation::new(1, &full_mesh(3), 3);
    sim.nodes[2].name = "node2".into();
    (0..3).for_each(|at| sim.start(at));
    for _ in 0..100 {
        sim.step();
    }
    let rejected = sim.nodes[2].bootstrap.as_ref().unwrap().rejection();
    assert_eq!(rejected.expect("the duplicate name should be rejected").code, "NAME_TAKEN");
    let before = sim.incarnation(2);
    sim.crash(2);
    sim.nodes[2].name = "node3".into();
    assert!(sim.settle());
    assert_eq!(sim.incarnation(2), before);
    let formed = sim.formed.values().next().unwrap();
    let names: Vec<&str> = formed.members.iter().map(|member| member.info.name.as_str()).collect();
    assert_eq!(names, ["node1", "node2", "node3"]);
}

#[test]
#[should_panic(expected = "FORM-1")]
fn accepting_a_second_cluster_panics() {
    let mut sim = Simulation::new(1, &full_mesh(3), 3);
    assert!(sim.settle());
    let bootstrap = sim.nodes[0].bootstrap.as_mut().unwrap();
    let other = InitialCluster { cluster: RandomId(9), members: Vec::new() };
    bootstrap.accept(other, None);
}

#[test]
fn a_node_without_cluster_mode_ignores_others_until_it_has_formed() {
    let mut generated = 0;
    let mut alone = Bootstrap::new(
        &Config::default(),
        "alone",
        &addr(1),
        "10.0.0.1:8080",
        &[],
        Box::new(move || {
            generated += 1;
            RandomId(generated)
        }),
    )
    .unwrap();
    // While the node writes its first record, another node that lists it as a peer keeps sending hellos.
    let other = RandomId(99);
    let hello = |met: BTreeSet<RandomId>| Message::Hello {
        info: NodeInfo { name: "other".into(), incarnation: other, addr: addr(2), rest_addr: "10.0.0.2:8080".into() },
        met,
        peers: vec![addr(1)],
        cluster: None,
        min_members: 3,
    };
    let mut now = 0;
    let mut writing = VecDeque::new();
    while alone.formed().is_none() {
        now += STEP_MS;
        assert!(now < 10_000, "{:?}", alone.forming());
        let both = BTreeSet::from([other, alone.incarnation()]);
        assert_eq!(alone.message(&addr(2), other, hello(both), now), []);
        if let Some(name) = writing.pop_front() {
            let name: String = name;
            alone.saved(&name);
        }
        for action in alone.tick(now) {
            if let Action::Save(record) = action {
                writing.push_back(record.name);
            }
        }
    }
    assert_eq!(alone.formed().unwrap().members.len(), 1);
    // Once its cluster has formed, the node responds with a rejection.
    let actions = alone.message(&addr(2), other, hello(BTreeSet::from([other])), now);
    assert!(matches!(&actions[..], [Action::Send(_, Message::Refuse(_))]));
}

/// FORM-1: a node considers its cluster formed only when the cluster's record is durable, regardless of which writes
/// complete earlier.
#[test]
fn cluster_forms_only_when_its_record_is_durable() {
    let mut config = Config::default();
    config.cluster.enabled = false;
    let generate_id = Box::new(|| RandomId(1));
    let mut bootstrap = Bootstrap::new(&config, "node1", "a", "rest", &[], generate_id).unwrap();
    let saves = |actions: Vec<Action>| {
        let save = |action: &Action| matches!(action, Action::Save(record) if record.name != KEY);
        actions.iter().filter(|action| save(action)).count()
    };
    // The first write is issued only once, however long it takes.
    let writes: usize = (0..5).map(|turn| saves(bootstrap.tick(turn * 100))).sum();
    assert_eq!(writes, 1, "the completion of a duplicate write would be mistaken for that of a later write");
    bootstrap.saved(IDENTITY);
    assert_eq!(saves(bootstrap.tick(500)), 1, "the node should accept its own proposal");
    bootstrap.saved(ACCEPTED);
    assert_eq!(saves(bootstrap.tick(600)), 1, "the cluster should be saved once all members have accepted it");
    assert!(bootstrap.formed().is_none(), "the cluster is not durable yet");
    // A rejection arrives from a member that does not know yet that this node was added.
    let reason = Reason { code: "WAITING_FOR_ADD_NODE".into(), message: String::new() };
    bootstrap.message("b", RandomId(2), Message::Refuse(reason), 650);
    bootstrap.saved(IDENTITY);
    assert!(bootstrap.formed().is_some());
    assert_eq!(bootstrap.rejection(), None);
}

/// MEM-6: a restarted node may see outdated metadata first.
#[test]
fn saved_format_level_never_decreases() {
    let mut config = Config::default();
    config.cluster.enabled = false;
    let generate_id = Box::new(|| RandomId(1));
    let mut bootstrap = Bootstrap::new(&config, "node1", "a", "rest", &[], generate_id).unwrap();
    bootstrap.tick(0);
    bootstrap.saved(IDENTITY);
    assert_eq!(bootstrap.saved_level(), 0);
    assert!(matches!(bootstrap.save_level(LEVEL), Some(Action::Save(_))));
    assert_eq!(bootstrap.saved_level(), 0, "the new level is not durable yet");
    bootstrap.saved(IDENTITY);
    assert_eq!(bootstrap.saved_level(), LEVEL);
    assert_eq!(bootstrap.save_level(0), None);
    assert_eq!(bootstrap.saved_level(), LEVEL);
}

/// FORM-5
#[test]
fn bft_mode_admits_one_unlisted_node_but_not_two() {
    let six: Vec<String> = (1..=6).map(addr).collect();
    let sim = |nodes| {
        let mut sim = Simulation::new(1, &vec![six.clone(); nodes], 3);
        for node in &mut sim.nodes {
            node.config.cluster.bft_mode = true;
        }
        sim
    };
    assert!(sim(7).settle());
    let mut listed = sim(8);
    for node in &mut listed.nodes {
        node.config.cluster.peers.push(addr(7));
    }
    assert!(!listed.settle() && listed.accepted.is_empty());
    let mut crowded = sim(8);
    assert!(!crowded.settle() && crowded.accepted.is_empty());

    // A node also ignores a proposal with unlisted members, and a single node's claim that it was added.
    let all: Vec<NodeInfo> = crowded.nodes.iter().map(|node| node.bootstrap.as_ref().unwrap().info().clone()).collect();
    let first = crowded.nodes[0].bootstrap.as_mut().unwrap();
    let reason = first.forming().unwrap().message;
    assert!(reason.contains("does not list 10.0.0.7:7001, 10.0.0.8:7001"), "{reason}");
    let members: Vec<Member> = all.into_iter().zip(1..).map(|(info, id)| Member { id: NodeId(id), info }).collect();
    let (sender, cluster) = (members[1].info.clone(), InitialCluster { cluster: RandomId(1), members });
    for message in [Message::Propose(cluster.clone()), Message::Join { cluster, level: LEVEL }] {
        assert_eq!(first.message(&sender.addr, sender.incarnation, message, 0), []);
    }
}
