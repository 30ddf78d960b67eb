//! Tests the bootstrap protocol with simulated nodes.

mod diagnostics;
mod discovery;
mod simulator;

use mareedb_config::Config;
use mareedb_consensusd::bootstrap::*;
use mareedb_consensusd::members::{Facts, InitialCluster, Member};
use mareedb_ipc::wire::lasting::command::LEVEL;
use mareedb_ipc::wire::lasting::hello::Reason;
use mareedb_ipc::wire::lasting::log::NodeRecord;
use mareedb_ipc::wire::{NodeId, RandomId, decode};
use simulator::{STEP_MS, World, addr, all_know_all};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

/// Returns a simulation in which nodes have started and crashed at random on a faulty network.
fn after_faults(seed: u64, peers: &[Vec<String>]) -> World {
    let mut world = World::new(seed, peers, 3);
    world.loss = world.random.below(60);
    world.repeats = world.random.below(60);
    let steps = 20 + world.random.below(80);
    for _ in 0..steps {
        let at = usize::try_from(world.random.below(peers.len() as u64)).unwrap();
        match world.random.below(12) {
            0 => world.crash(at),
            1 | 2 if world.nodes[at].bootstrap.is_none() => world.start(at),
            _ => {}
        }
        world.step();
    }
    world
}

#[test]
fn exactly_one_cluster_is_formed_whatever_crashes() {
    for seed in 1..=600 {
        let mut world = after_faults(seed, &all_know_all(3));
        assert!(world.settle(), "seed {seed}: no cluster formed");
        assert_eq!(world.faults, Vec::<String>::new(), "seed {seed}");
        let ids: Vec<_> = world.nodes.iter().map(|node| node.bootstrap.as_ref().unwrap().my_id()).collect();
        assert_eq!(ids, [Some(NodeId(1)), Some(NodeId(2)), Some(NodeId(3))], "seed {seed}");
        let founders = world.nodes.iter().filter(|node| node.bootstrap.as_ref().unwrap().is_founder()).count();
        assert_eq!(founders, 1);
    }
}

/// Returns `cluster.peers` for four nodes. node1 lists all four, but the others list only each other, so they may form
/// a cluster without node1.
fn three_of_four() -> Vec<Vec<String>> {
    let mut peers = vec![(1..=4).map(addr).collect()];
    peers.resize(4, (2..=4).map(addr).collect());
    peers
}

/// FORM-1: overlapping clusters are proposed while nodes crash and messages are lost, delayed or duplicated.
#[test]
fn one_of_several_proposed_clusters_is_formed() {
    let mut sizes = BTreeSet::new();
    let mut given_up = 0;
    for seed in 1..=400 {
        let mut world = after_faults(seed, &three_of_four());
        let formed = world.settle();
        assert_eq!(world.faults, Vec::<String>::new(), "seed {seed}");
        assert!(formed, "seed {seed}: no cluster formed: {:#?}", world.states());
        assert_eq!(world.formed.len(), 1, "seed {seed}");
        sizes.extend(world.formed.values().map(|formed| formed.members.len()));
        given_up += world.accepted.len() - 1;
    }
    assert_eq!(sizes, BTreeSet::from([3, 4]));
    assert!(given_up > 5, "only {given_up} proposals were abandoned");
}

/// Runs four nodes that occasionally propose clusters with random members. See [`Simulation`] for `early_responses`.
fn with_rival_proposals(seed: u64, early_answers: Option<&'static str>) -> World {
    let mut world = World::new(seed, &all_know_all(4), 4);
    world.early_answers = early_answers;
    world.loss = world.random.below(40);
    world.repeats = world.random.below(60);
    for _ in 0..150 {
        let at = usize::try_from(world.random.below(4)).unwrap();
        match world.random.below(8) {
            0 => world.crash(at),
            1 | 2 if world.nodes[at].bootstrap.is_none() => world.start(at),
            3..=5 => world.propose(at),
            _ => {}
        }
        world.step();
    }
    world.settle();
    world
}

/// A range of seeds that exposes each of the faults planted below.
const RIVAL_SEEDS: Range<u64> = 1_600..2_000;

/// FORM-1
#[test]
fn nobody_is_a_member_of_two_clusters() {
    let mut given_up = 0;
    for seed in RIVAL_SEEDS {
        let world = with_rival_proposals(seed, None);
        assert_eq!(world.faults, Vec::<String>::new(), "seed {seed}");
        let alive = world.accepted.len() - world.formed.len();
        assert!(world.is_settled(), "seed {seed}: bootstrap did not finish; {alive} proposals formed no cluster");
        given_up += alive;
    }
    assert!(given_up > 100, "only {given_up} proposals were abandoned");
}

/// Shows that the tests above detect a response that is sent before its record is durable.
#[test]
fn an_answer_before_its_record_is_durable_would_be_found() {
    for record in [ACCEPTED, REJECTED] {
        let breaks = |seed: &u64| {
            let world = with_rival_proposals(*seed, Some(record));
            !world.faults.is_empty()
        };
        let found = RIVAL_SEEDS.rev().find(breaks);
        assert!(found.is_some(), "no seed detects an early response for the record {record}: choose other seeds");
    }
}

/// FORM-1: a cluster survives the loss of its proposer once another member has accepted it.
#[test]
fn a_cluster_is_formed_without_the_one_that_proposed_it() {
    for seed in 1..=200 {
        let mut world = World::new(seed, &all_know_all(3), 3);
        (0..3).for_each(|at| world.start(at));
        while !world.nodes[1].records.contains_key(ACCEPTED) {
            world.step();
        }
        world.crash(0);
        for _ in 0..200 {
            world.step();
        }
        for node in &world.nodes[1..] {
            let bootstrap = node.bootstrap.as_ref().unwrap();
            let forming = bootstrap.forming();
            assert!(bootstrap.formed().is_some(), "seed {seed}: {forming:?}");
        }
        assert!(world.settle(), "seed {seed}: the proposer did not rejoin");
        assert_eq!(world.faults, Vec::<String>::new(), "seed {seed}");
    }
}

#[test]
fn incomplete_lists_of_peers_are_completed_by_hellos() {
    // node1 and node3 know only node2; node2 knows node1, itself and node3.
    let peers = vec![vec![addr(2)], vec![addr(1), addr(2), addr(3)], vec![addr(2)]];
    for seed in 1..=50 {
        let mut world = after_faults(seed, &peers);
        assert!(world.settle(), "seed {seed}: no cluster formed");
        assert_eq!(world.faults, Vec::<String>::new(), "seed {seed}");
        assert_eq!(world.nodes[0].bootstrap.as_ref().unwrap().formed().unwrap().members.len(), 3);
    }
}

/// No cluster is accepted while a member advertises a wrong address, because the others could never reach that member.
#[test]
fn a_wrong_address_is_corrected_before_a_cluster_forms() {
    for wrong in 0..3 {
        let mut world = World::new(1, &all_know_all(3), 3);
        world.nodes[wrong].addr = addr(9);
        (0..3).for_each(|at| world.start(at));
        for _ in 0..100 {
            world.step();
        }
        assert!(world.formed.is_empty());
        world.crash(wrong);
        world.nodes[wrong].addr = addr(wrong + 1);
        assert!(world.settle(), "no cluster formed after correcting node{}", wrong + 1);
        let formed = world.formed.values().next().unwrap();
        assert_eq!(formed.members.len(), 3);
        assert!(formed.members.iter().all(|member| member.facts.addr != addr(9)));
    }
}

#[test]
fn a_member_that_has_changed_is_in_a_new_proposal() {
    let changes: [&dyn Fn(&mut World); 3] = [
        &|world| {
            world.crash(2);
            world.nodes[2].name = "node9".into();
        },
        &|world| world.change_addr(2, addr(9)),
        // These two nodes have already accepted the proposal.
        &|world| (0..2).for_each(|at| world.change_addr(at, addr(at + 8))),
    ];
    let mut tried = [0; 3];
    for seed in 1..=300 {
        let mut world = World::new(seed, &all_know_all(3), 3);
        (0..3).for_each(|at| world.start(at));
        while !world.nodes[1].records.contains_key(ACCEPTED) {
            world.step();
        }
        if world.nodes[2].records.contains_key(ACCEPTED) {
            continue;
        }
        let which = usize::try_from(seed % 3).unwrap();
        tried[which] += 1;
        changes[which](&mut world);
        assert!(world.settle(), "seed {seed}: {:#?}", world.states());
        assert_eq!(world.faults, Vec::<String>::new(), "seed {seed}");
        for node in &world.nodes {
            let bootstrap = node.bootstrap.as_ref().unwrap();
            let formed = bootstrap.formed().expect("the node should be a member");
            let myself = formed.member(bootstrap.incarnation()).unwrap();
            assert_eq!(&myself.facts, bootstrap.facts(), "seed {seed}");
        }
    }
    assert!(tried.iter().all(|tried| *tried > 5), "{tried:?}");
}

/// Simulates a machine that was cloned and renamed. Two nodes with the same incarnation must not count as two members.
#[test]
fn nodes_with_copies_of_one_directory_form_no_cluster() {
    let mut world = World::new(1, &all_know_all(3), 3);
    (0..2).for_each(|at| world.start(at));
    for _ in 0..20 {
        world.step();
    }
    let copy = world.nodes[1].records.clone();
    world.nodes[2].records = copy;
    world.start(2);
    for _ in 0..100 {
        world.step();
    }
    assert!(world.formed.is_empty());
    let forming = world.nodes[0].bootstrap.as_ref().unwrap().forming();
    let message = forming.expect("node1 should still be waiting").message;
    assert!(message.contains("are running on copies of the same data directory"), "{message}");
    world.crash(2);
    world.nodes[2].records.clear();
    assert!(world.settle());
}

#[test]
fn a_name_may_be_corrected_until_a_cluster_is_accepted() {
    let mut world = World::new(1, &all_know_all(3), 3);
    world.nodes[2].name = "node2".into();
    (0..3).for_each(|at| world.start(at));
    for _ in 0..100 {
        world.step();
    }
    let refused = world.nodes[2].bootstrap.as_ref().unwrap().refused();
    assert_eq!(refused.expect("the duplicate name should be rejected").code, "NAME_TAKEN");
    let before = world.incarnation(2);
    world.crash(2);
    world.nodes[2].name = "node3".into();
    assert!(world.settle());
    assert_eq!(world.incarnation(2), before);
    let formed = world.formed.values().next().unwrap();
    let names: Vec<&str> = formed.members.iter().map(|member| member.facts.name.as_str()).collect();
    assert_eq!(names, ["node1", "node2", "node3"]);
}

#[test]
#[should_panic(expected = "FORM-1")]
fn nobody_accepts_twice() {
    let mut world = World::new(1, &all_know_all(3), 3);
    assert!(world.settle());
    let bootstrap = world.nodes[0].bootstrap.as_mut().unwrap();
    let other = InitialCluster { cluster: RandomId(9), members: Vec::new() };
    bootstrap.accept(other, None);
}

#[test]
fn a_node_without_cluster_mode_ignores_others_until_it_has_formed() {
    let mut draws = 0;
    let mut alone = Bootstrap::new(
        &Config::default(),
        "alone",
        &addr(1),
        "10.0.0.1:8080",
        &[],
        Box::new(move || {
            draws += 1;
            RandomId(draws)
        }),
    )
    .unwrap();
    // While the node writes its first record, another node that lists it as a peer keeps sending hellos.
    let other = RandomId(99);
    let hello = |met: BTreeSet<RandomId>| Message::Hello {
        facts: Facts { name: "other".into(), incarnation: other, addr: addr(2), rest_addr: "10.0.0.2:8080".into() },
        met,
        peers: vec![addr(1)],
        cluster: None,
        at_least: 3,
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
    let answers = alone.message(&addr(2), other, hello(BTreeSet::from([other])), now);
    assert!(matches!(&answers[..], [Action::Send(_, Message::Refuse(_))]));
}

/// FORM-1: a node considers its cluster formed only when the cluster's record is durable, regardless of which writes
/// complete earlier.
#[test]
fn only_the_record_of_the_cluster_completes_it() {
    let mut config = Config::default();
    config.cluster.enabled = false;
    let draw = Box::new(|| RandomId(1));
    let mut bootstrap = Bootstrap::new(&config, "node1", "a", "rest", &[], draw).unwrap();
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
    assert_eq!(bootstrap.refused(), None);
}

/// MEM-6: a restarted node may see outdated metadata first.
#[test]
fn the_level_of_a_data_directory_never_goes_down() {
    let mut config = Config::default();
    config.cluster.enabled = false;
    let draw = Box::new(|| RandomId(1));
    let mut bootstrap = Bootstrap::new(&config, "node1", "a", "rest", &[], draw).unwrap();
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
fn in_bft_mode_one_node_that_no_file_lists_takes_part_and_two_do_not() {
    let six: Vec<String> = (1..=6).map(addr).collect();
    let world = |nodes| {
        let mut world = World::new(1, &vec![six.clone(); nodes], 3);
        for node in &mut world.nodes {
            node.config.cluster.bft_mode = true;
        }
        world
    };
    assert!(world(7).settle());
    let mut listed = world(8);
    for node in &mut listed.nodes {
        node.config.cluster.peers.push(addr(7));
    }
    assert!(!listed.settle() && listed.accepted.is_empty());
    let mut crowded = world(8);
    assert!(!crowded.settle() && crowded.accepted.is_empty());

    // A node also ignores a proposal with unlisted members, and a single node's claim that it was added.
    let all: Vec<Facts> = crowded.nodes.iter().map(|node| node.bootstrap.as_ref().unwrap().facts().clone()).collect();
    let first = crowded.nodes[0].bootstrap.as_mut().unwrap();
    let why = first.forming().unwrap().message;
    assert!(why.contains("does not list 10.0.0.7:7001, 10.0.0.8:7001"), "{why}");
    let members: Vec<Member> = all.into_iter().zip(1..).map(|(facts, id)| Member { id: NodeId(id), facts }).collect();
    let (sender, cluster) = (members[1].facts.clone(), InitialCluster { cluster: RandomId(1), members });
    for message in [Message::Propose(cluster.clone()), Message::Join { cluster, level: LEVEL }] {
        assert_eq!(first.message(&sender.addr, sender.incarnation, message, 0), []);
    }
}
