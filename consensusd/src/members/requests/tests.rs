//! Tests how operators' requests change the metadata.

use super::*;
use crate::members::testing::{all_healthy, healthy_node, metadata_of};

const CLUSTER: RandomId = RandomId(1);
const DATA: u64 = 10 << 30;

fn new_node(name: &str) -> NewNode {
    let mut hello = crate::testing::hello("10.0.0.9:7001", "0.2.0");
    hello.identity.name = name.into();
    hello.identity.incarnation = RandomId(99);
    NewNode { hello, report: healthy_node().report }
}

fn add(metadata: &Metadata, new_node: &NewNode, replaces: &str) -> Result<Option<Metadata>, MembersError> {
    let add = Add { addr: "10.0.0.9:7001", replaces, reads_only: false };
    add.apply(metadata, new_node, CLUSTER, DATA)
}

fn voters(nodes: &[u64]) -> BTreeSet<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

#[test]
fn a_node_gets_the_next_id_once() {
    let metadata = metadata_of(3);
    let node = new_node("node4");
    let next = add(&metadata, &node, "").unwrap().expect("the node is new");
    assert_eq!(next.cluster.next_node, NodeId(5));
    assert_eq!(next.nodes[&NodeId(4)].state, NodeState::Joining);
    assert_eq!(add(&next, &node, ""), Ok(None), "the same addition is in progress");
    let mut emptied = new_node("node4");
    emptied.hello.identity.incarnation = RandomId(98);
    let again = add(&next, &emptied, "").unwrap().expect("the data directory is new");
    assert_eq!(again.nodes[&NodeId(4)].state, NodeState::Leaving);
    assert_eq!(again.nodes[&NodeId(5)].state, NodeState::Joining);
    let invitation = next.invitation(CLUSTER, NodeId(4));
    let last = invitation.members.last().map(|member| member.id);
    assert_eq!((last, invitation.members.len()), (Some(NodeId(4)), 4));
}

#[test]
fn node_that_cannot_join_is_rejected_with_a_remedy() {
    let metadata = metadata_of(3);
    let rejection = |metadata: &Metadata, new_node: &NewNode, replaces| {
        let error = add(metadata, new_node, replaces).unwrap_err();
        assert!(!error.remedy.is_empty());
        error.message
    };
    let taken = new_node("node3");
    assert!(rejection(&metadata, &taken, "").contains("named 'node3' already exists"));
    assert!(rejection(&metadata, &taken, "node2").contains("named 'node3' already exists"));
    assert!(rejection(&metadata, &taken, "node7").contains("no member is called 'node7'"));
    let next = add(&metadata, &taken, "node3").unwrap().unwrap();
    assert_eq!(next.nodes[&NodeId(4)].replaces, Some(NodeId(3)));
    let mut foreign = new_node("node4");
    foreign.hello.identity.cluster = Some(RandomId(7));
    assert!(rejection(&metadata, &foreign, "").contains("belongs to cluster"));
    let mut old = new_node("node4");
    old.report = None;
    assert!(rejection(&metadata, &old, "").contains("older than"));
    let (mut finalizing, mut previous) = (metadata.clone(), new_node("node4"));
    finalizing.cluster.level = LEVEL - 1;
    previous.report.as_mut().unwrap().known_level = LEVEL - 1;
    assert!(rejection(&finalizing, &previous, "").contains("older than"));
    let mut small = new_node("node4");
    small.report.as_mut().unwrap().free_bytes = DATA;
    assert!(rejection(&metadata, &small, "").contains("MiB free"));
    let (mut split, mut small) = (metadata.clone(), new_node("node4"));
    for (group, start) in [(GroupId(1), ""), (GroupId(2), "m")] {
        split.partitions.insert(group, crate::members::PartitionRecord::new(group, start.into(), std::iter::empty()));
    }
    small.report.as_mut().unwrap().partitions_max = Some(1);
    assert!(rejection(&split, &small, "").contains("suffices for 1 partitions"), "RAM-3");
    let mut member = new_node("node2");
    member.hello.identity.incarnation = RandomId(2);
    assert!(rejection(&metadata, &member, "").contains("already a member"));
}

#[test]
fn read_only_nodes_cannot_replace_all_voters() {
    let reader = |metadata: &Metadata, name: &str, replaces| {
        let mut node = new_node(name);
        node.hello.identity.incarnation = RandomId(name.bytes().map(u128::from).sum());
        let add = Add { addr: "10.0.0.9:7001", replaces, reads_only: true };
        add.apply(metadata, &node, CLUSTER, DATA)
    };
    let metadata = reader(&metadata_of(2), "node3", "node1").unwrap().unwrap();
    let last = reader(&metadata, "node4", "node2").unwrap_err();
    assert!(last.message.contains("last member"), "{last:?}");
    let last = remove(&metadata, &all_healthy(&metadata), &voters(&[1, 2]), "node2", false).unwrap_err();
    assert!(last.message.contains("last member"), "{last:?}");
}

#[test]
fn replacement_can_be_retried_after_the_lost_node_is_removed() {
    for name in ["node3", "node4"] {
        let node = new_node(name);
        let mut metadata = add(&metadata_of(3), &node, "node3").unwrap().unwrap();
        super::super::plan::remove(metadata.nodes.get_mut(&NodeId(3)).unwrap());
        assert_eq!(add(&metadata, &node, "node3"), Ok(None), "the replacement is in progress");
        let other = add(&metadata, &node, "").unwrap_err();
        assert!(other.message.contains("other options"), "{other:?}");
    }
}

#[test]
fn a_member_without_a_vote_gets_one_when_it_is_added_again() {
    let node = new_node("node3");
    let mut metadata = metadata_of(3);
    let record = metadata.nodes.get_mut(&NodeId(3)).unwrap();
    (record.reads_only, record.info.incarnation) = (true, node.hello.identity.incarnation);
    let next = add(&metadata, &node, "").unwrap().unwrap();
    assert!(next.nodes[&NodeId(3)].may_vote());
    assert!(add(&next, &node, "").is_err(), "the node may already vote");
}

#[test]
fn joining_nodes_cannot_share_a_name() {
    let metadata = metadata_of(3);
    let first = new_node("node3");
    let metadata = add(&metadata, &first, "node3").unwrap().unwrap();
    // An operator adds another machine with the same name.
    let mut second = new_node("node3");
    second.hello.identity.incarnation = RandomId(98);
    second.hello.identity.addr = "10.0.0.8:7001".into();
    let error = add(&metadata, &second, "node3").unwrap_err();
    assert!(error.remedy.contains("--cancel node3"), "{error:?}");
    // The first node's directory is emptied, and the node is added again.
    second.hello.identity.addr.clone_from(&first.hello.identity.addr);
    let metadata = add(&metadata, &second, "node3").unwrap().unwrap();
    let states = [4, 5].map(|id| metadata.nodes[&NodeId(id)].state);
    assert_eq!(states, [NodeState::Leaving, NodeState::Joining]);
    // Repeat the request, first unchanged and then with different options.
    assert_eq!(add(&metadata, &second, "node3"), Ok(None));
    let error = add(&metadata, &second, "").unwrap_err();
    assert!(error.message.contains("other options"), "{error:?}");
}

#[test]
fn the_last_voter_is_not_replaced_by_a_node_that_never_votes() {
    let add = |nodes| {
        let add = Add { addr: "10.0.0.9:7001", replaces: "node1", reads_only: true };
        add.apply(&metadata_of(nodes), &new_node("node4"), CLUSTER, DATA)
    };
    assert!(add(1).unwrap_err().message.contains("last member"));
    assert!(add(2).is_ok());
}

#[test]
fn member_is_removed_only_if_a_quorum_remains() {
    let metadata = metadata_of(3);
    let all = voters(&[1, 2, 3]);
    let mut observed = all_healthy(&metadata);
    let find = |observed: &Observations, name: &str, force| remove(&metadata, observed, &all, name, force);
    assert_eq!(find(&observed, "node9", false).unwrap_err().kind, MembersErrorKind::NotFound);
    let next = find(&observed, "node3", false).unwrap().unwrap();
    assert_eq!(next.nodes[&NodeId(3)].state, NodeState::Leaving);
    assert_eq!(remove(&next, &observed, &all, "node3", false), Ok(None));
    // A node that is still catching up is not waited for, because its disk may be full.
    let mut joins = metadata_of(4);
    joins.nodes.get_mut(&NodeId(4)).unwrap().state = NodeState::Joining;
    let next = remove(&joins, &all_healthy(&joins), &all, "node4", false);
    assert!(next.unwrap().unwrap().nodes[&NodeId(4)].is_lost);
    observed.insert(NodeId(3), Observation::default());
    let error = find(&observed, "node3", false).unwrap_err();
    assert!(error.remedy.contains("--force"), "{error:?}");
    let next = find(&observed, "node3", true).unwrap().unwrap();
    assert!(next.nodes[&NodeId(3)].is_lost);
    observed.insert(NodeId(2), Observation::default());
    assert_eq!(find(&observed, "node3", true).unwrap_err().kind, MembersErrorKind::NoQuorum);
    let last = remove(&metadata_of(1), &observed, &voters(&[1]), "node1", false);
    assert!(last.unwrap_err().message.contains("last member"));
}

#[test]
fn the_last_node_that_may_vote_stays() {
    let mut metadata = metadata_of(3);
    for id in [2, 3] {
        metadata.nodes.get_mut(&NodeId(id)).unwrap().reads_only = true;
    }
    let observed = all_healthy(&metadata);
    let error = remove(&metadata, &observed, &voters(&[1]), "node1", false).unwrap_err();
    assert!(error.message.contains("may vote"), "{error:?}");
    let next = remove(&metadata, &observed, &voters(&[1]), "node3", false).unwrap();
    assert_eq!(next.unwrap().nodes[&NodeId(3)].state, NodeState::Leaving);
}

#[test]
fn one_of_two_voters_cannot_be_forced_out() {
    let metadata = metadata_of(2);
    let mut observed = all_healthy(&metadata);
    observed.insert(NodeId(2), Observation::default());
    let error = remove(&metadata, &observed, &voters(&[1, 2]), "node2", true).unwrap_err();
    assert_eq!(error.kind, MembersErrorKind::NoQuorum);
    assert!(error.remedy.contains("recover"), "{error:?}");
}

#[test]
fn pending_change_can_be_cancelled() {
    let mut metadata = add(&metadata_of(3), &new_node("node4"), "").unwrap().unwrap();
    let all = voters(&[1, 2, 3]);
    assert!(cancel(&metadata, &all, "node2").is_err());
    let next = cancel(&metadata, &all, "node4").unwrap();
    assert_eq!(next.nodes[&NodeId(4)].state, NodeState::Leaving);
    metadata.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Leaving;
    let next = cancel(&metadata, &all, "node3").unwrap();
    assert_eq!(next.nodes[&NodeId(3)].state, NodeState::Member);
    assert!(cancel(&metadata, &voters(&[1, 2]), "node3").is_err());
    // node4 has replaced node3.
    let new = metadata.nodes.get_mut(&NodeId(4)).unwrap();
    (new.state, new.replaces) = (NodeState::Member, Some(NodeId(3)));
    let late = cancel(&metadata, &all, "node3").unwrap_err();
    assert!(late.message.contains("has already replaced"), "{late:?}");
}

#[test]
fn level_is_raised_when_all_nodes_support_it() {
    let mut metadata = metadata_of(3);
    assert_eq!(finalize(&metadata, &all_healthy(&metadata)), Ok(None));
    (metadata.cluster.level, metadata.cluster.next_level) = (0, 0);
    let mut observed = all_healthy(&metadata);
    let next = finalize(&metadata, &observed).unwrap().unwrap();
    assert_eq!((next.cluster.level, next.cluster.next_level), (0, LEVEL));
    observed.get_mut(&NodeId(2)).unwrap().report = None;
    let error = finalize(&metadata, &observed).unwrap_err();
    assert!(error.message.starts_with("node2 must be online"), "{error:?}");
}

#[test]
fn no_member_leaves_a_partition_without_a_leader() {
    use crate::members::{PartitionRecord, ReplicaAssignment, Role};
    let mut metadata = metadata_of(3);
    let replicas = vec![ReplicaAssignment { id: mareedb_ipc::wire::ReplicaId(7), node: NodeId(1), role: Role::Voter }];
    metadata.partitions.insert(
        GroupId(2),
        PartitionRecord {
            start: "m".into(),
            replicas,
            parent: None,
            is_pending: false,
            leader: None,
            is_leader_pinned: false,
            are_replicas_pinned: false,
        },
    );
    assert_eq!(check_partitions(&metadata, "node1", |_| false).unwrap_err().kind, MembersErrorKind::NoQuorum);
    assert_eq!(check_partitions(&metadata, "node1", |_| true), Ok(()));
    assert_eq!(check_partitions(&metadata, "node2", |_| false), Ok(()));
    let child = metadata.partitions.get_mut(&GroupId(2)).unwrap();
    (child.parent, child.is_pending) = (Some(GroupId(1)), true);
    let error = check_partitions(&metadata, "node1", |_| false).unwrap_err();
    assert!(error.message.starts_with("partition 1 is still being split"), "{error:?}");
}

#[test]
fn removal_is_rejected_if_the_quorum_would_need_a_drained_member() {
    for (nodes, name, is_rejected) in [(2, "node1", true), (3, "node1", true), (3, "node3", false), (4, "node1", false)]
    {
        let metadata = metadata_of(nodes);
        let mut observed = all_healthy(&metadata);
        observed.values_mut().next_back().unwrap().report.as_mut().unwrap().is_draining = true;
        let voters = metadata.nodes.keys().copied().take(3).collect();
        let rejection = remove(&metadata, &observed, &voters, name, false).err().map(|error| error.message);
        assert_eq!(
            rejection.as_ref().is_some_and(|reason| reason.ends_with("is drained")),
            is_rejected,
            "{nodes}: {rejection:?}"
        );
    }
}

#[test]
fn removal_is_rejected_if_the_quorum_would_need_a_quarantined_partition() {
    let metadata = metadata_of(3);
    let mut observed = all_healthy(&metadata);
    observed.get_mut(&NodeId(3)).unwrap().has_quarantine = true;
    let error = remove(&metadata, &observed, &voters(&[1, 2, 3]), "node1", false).unwrap_err();
    assert!(error.message.ends_with("node3 is in quarantine"), "{error:?}");
}
