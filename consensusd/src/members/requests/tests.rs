//! Tests how operators' requests change the metadata.

use super::*;
use crate::members::testing::{heard, rows_of, seen_of};

const CLUSTER: RandomId = RandomId(1);
const DATA: u64 = 10 << 30;

fn newcomer(name: &str) -> Newcomer {
    let mut hello = crate::testing::hello("10.0.0.9:7001", "0.2.0");
    hello.identity.name = name.into();
    hello.identity.incarnation = RandomId(99);
    Newcomer { hello, report: heard().report }
}

fn add(rows: &Rows, newcomer: &Newcomer, replaces: &str) -> Result<Option<Rows>, MembersError> {
    let add = Add { addr: "10.0.0.9:7001", replaces, reads_only: false };
    add.apply(rows, newcomer, CLUSTER, DATA)
}

fn voters(nodes: &[u64]) -> BTreeSet<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

#[test]
fn a_node_gets_the_next_id_once() {
    let rows = rows_of(3);
    let node = newcomer("node4");
    let next = add(&rows, &node, "").unwrap().expect("the node is new");
    assert_eq!(next.cluster.next_node, NodeId(5));
    assert_eq!(next.nodes[&NodeId(4)].state, NodeState::Joining);
    assert_eq!(add(&next, &node, ""), Ok(None), "the same addition is in progress");
    let mut emptied = newcomer("node4");
    emptied.hello.identity.incarnation = RandomId(98);
    let again = add(&next, &emptied, "").unwrap().expect("the data directory is new");
    assert_eq!(again.nodes[&NodeId(4)].state, NodeState::Leaving);
    assert_eq!(again.nodes[&NodeId(5)].state, NodeState::Joining);
    let invitation = next.invitation(CLUSTER, NodeId(4));
    let last = invitation.members.last().map(|member| member.id);
    assert_eq!((last, invitation.members.len()), (Some(NodeId(4)), 4));
}

#[test]
fn a_node_that_cannot_join_is_refused_with_a_way_out() {
    let rows = rows_of(3);
    let refusal = |rows: &Rows, newcomer: &Newcomer, replaces| {
        let error = add(rows, newcomer, replaces).unwrap_err();
        assert!(!error.remedy.is_empty());
        error.message
    };
    let taken = newcomer("node3");
    assert!(refusal(&rows, &taken, "").contains("named 'node3' already exists"));
    assert!(refusal(&rows, &taken, "node2").contains("named 'node3' already exists"));
    assert!(refusal(&rows, &taken, "node7").contains("no member is named 'node7'"));
    let next = add(&rows, &taken, "node3").unwrap().unwrap();
    assert_eq!(next.nodes[&NodeId(4)].replaces, Some(NodeId(3)));
    let mut foreign = newcomer("node4");
    foreign.hello.identity.cluster = Some(RandomId(7));
    assert!(refusal(&rows, &foreign, "").contains("belongs to cluster"));
    let mut old = newcomer("node4");
    old.report = None;
    assert!(refusal(&rows, &old, "").contains("older than"));
    let mut small = newcomer("node4");
    small.report.as_mut().unwrap().free_bytes = DATA;
    assert!(refusal(&rows, &small, "").contains("MiB free"));
    let mut member = newcomer("node2");
    member.hello.identity.incarnation = RandomId(2);
    assert!(refusal(&rows, &member, "").contains("already a member"));
    let mut upgraded = rows.clone();
    upgraded.cluster.level = 0;
    assert!(refusal(&upgraded, &newcomer("node4"), "").contains("upgrade"));
    // The lost node cannot confirm that it supports the format level, so it must be removed first.
    let error = add(&upgraded, &newcomer("node4"), "node3").unwrap_err();
    assert!(error.remedy.contains("remove-node node3 --force"));
}

#[test]
fn nodes_that_never_vote_do_not_take_every_voters_place() {
    let reader = |rows: &Rows, name: &str, replaces| {
        let mut node = newcomer(name);
        node.hello.identity.incarnation = RandomId(name.bytes().map(u128::from).sum());
        let add = Add { addr: "10.0.0.9:7001", replaces, reads_only: true };
        add.apply(rows, &node, CLUSTER, DATA)
    };
    let rows = reader(&rows_of(2), "node3", "node1").unwrap().unwrap();
    let last = reader(&rows, "node4", "node2").unwrap_err();
    assert!(last.message.contains("last member"), "{last:?}");
    let last = remove(&rows, &seen_of(&rows), &voters(&[1, 2]), "node2", false).unwrap_err();
    assert!(last.message.contains("last member"), "{last:?}");
}

#[test]
fn a_replacement_can_be_asked_for_again_when_the_lost_node_is_removed() {
    for name in ["node3", "node4"] {
        let node = newcomer(name);
        let mut rows = add(&rows_of(3), &node, "node3").unwrap().unwrap();
        super::super::plan::remove(rows.nodes.get_mut(&NodeId(3)).unwrap());
        assert_eq!(add(&rows, &node, "node3"), Ok(None), "the replacement is in progress");
        let other = add(&rows, &node, "").unwrap_err();
        assert!(other.message.contains("other options"), "{other:?}");
    }
}

#[test]
fn a_member_without_a_vote_gets_one_when_it_is_added_again() {
    let node = newcomer("node3");
    let mut rows = rows_of(3);
    let row = rows.nodes.get_mut(&NodeId(3)).unwrap();
    (row.reads_only, row.facts.incarnation) = (true, node.hello.identity.incarnation);
    let next = add(&rows, &node, "").unwrap().unwrap();
    assert!(next.nodes[&NodeId(3)].may_vote());
    assert!(add(&next, &node, "").is_err(), "the node may already vote");
}

#[test]
fn one_name_belongs_to_one_node_that_is_being_added() {
    let rows = rows_of(3);
    let first = newcomer("node3");
    let rows = add(&rows, &first, "node3").unwrap().unwrap();
    // An operator adds another machine with the same name.
    let mut second = newcomer("node3");
    second.hello.identity.incarnation = RandomId(98);
    second.hello.identity.addr = "10.0.0.8:7001".into();
    let error = add(&rows, &second, "node3").unwrap_err();
    assert!(error.remedy.contains("--cancel node3"), "{error:?}");
    // The first node's directory is emptied, and the node is added again.
    second.hello.identity.addr.clone_from(&first.hello.identity.addr);
    let rows = add(&rows, &second, "node3").unwrap().unwrap();
    let states = [4, 5].map(|id| rows.nodes[&NodeId(id)].state);
    assert_eq!(states, [NodeState::Leaving, NodeState::Joining]);
    // Repeat the request, first unchanged and then with different options.
    assert_eq!(add(&rows, &second, "node3"), Ok(None));
    let error = add(&rows, &second, "").unwrap_err();
    assert!(error.message.contains("other options"), "{error:?}");
}

#[test]
fn the_last_voter_is_not_replaced_by_a_node_that_never_votes() {
    let add = |nodes| {
        let add = Add { addr: "10.0.0.9:7001", replaces: "node1", reads_only: true };
        add.apply(&rows_of(nodes), &newcomer("node4"), CLUSTER, DATA)
    };
    assert!(add(1).unwrap_err().message.contains("last member"));
    assert!(add(2).is_ok());
}

#[test]
fn a_member_is_removed_only_if_the_others_can_go_on() {
    let rows = rows_of(3);
    let all = voters(&[1, 2, 3]);
    let mut seen = seen_of(&rows);
    let find = |seen: &AllSeen, name: &str, force| remove(&rows, seen, &all, name, force);
    assert_eq!(find(&seen, "node9", false).unwrap_err().kind, RefusalKind::NotFound);
    let next = find(&seen, "node3", false).unwrap().unwrap();
    assert_eq!(next.nodes[&NodeId(3)].state, NodeState::Leaving);
    assert_eq!(remove(&next, &seen, &all, "node3", false), Ok(None));
    // A node that is still catching up is not waited for, because its disk may be full.
    let mut joins = rows_of(4);
    joins.nodes.get_mut(&NodeId(4)).unwrap().state = NodeState::Joining;
    let next = remove(&joins, &seen_of(&joins), &all, "node4", false);
    assert!(next.unwrap().unwrap().nodes[&NodeId(4)].is_lost);
    seen.insert(NodeId(3), Seen::default());
    let error = find(&seen, "node3", false).unwrap_err();
    assert!(error.remedy.contains("--force"), "{error:?}");
    let next = find(&seen, "node3", true).unwrap().unwrap();
    assert!(next.nodes[&NodeId(3)].is_lost);
    seen.insert(NodeId(2), Seen::default());
    assert_eq!(find(&seen, "node3", true).unwrap_err().kind, RefusalKind::NoQuorum);
    let last = remove(&rows_of(1), &seen, &voters(&[1]), "node1", false);
    assert!(last.unwrap_err().message.contains("last member"));
}

#[test]
fn the_last_node_that_may_vote_stays() {
    let mut rows = rows_of(3);
    for id in [2, 3] {
        rows.nodes.get_mut(&NodeId(id)).unwrap().reads_only = true;
    }
    let seen = seen_of(&rows);
    let refused = remove(&rows, &seen, &voters(&[1]), "node1", false).unwrap_err();
    assert!(refused.message.contains("may vote"), "{refused:?}");
    let next = remove(&rows, &seen, &voters(&[1]), "node3", false).unwrap();
    assert_eq!(next.unwrap().nodes[&NodeId(3)].state, NodeState::Leaving);
}

#[test]
fn one_of_two_voters_cannot_be_forced_out() {
    let rows = rows_of(2);
    let mut seen = seen_of(&rows);
    seen.insert(NodeId(2), Seen::default());
    let refused = remove(&rows, &seen, &voters(&[1, 2]), "node2", true).unwrap_err();
    assert_eq!(refused.kind, RefusalKind::NoQuorum);
    assert!(refused.remedy.contains("recover"), "{refused:?}");
}

#[test]
fn what_is_under_way_is_taken_back() {
    let mut rows = add(&rows_of(3), &newcomer("node4"), "").unwrap().unwrap();
    let all = voters(&[1, 2, 3]);
    assert!(cancel(&rows, &all, "node2").is_err());
    let next = cancel(&rows, &all, "node4").unwrap();
    assert_eq!(next.nodes[&NodeId(4)].state, NodeState::Leaving);
    rows.nodes.get_mut(&NodeId(3)).unwrap().state = NodeState::Leaving;
    let next = cancel(&rows, &all, "node3").unwrap();
    assert_eq!(next.nodes[&NodeId(3)].state, NodeState::Member);
    assert!(cancel(&rows, &voters(&[1, 2]), "node3").is_err());
    // node4 has replaced node3.
    let new = rows.nodes.get_mut(&NodeId(4)).unwrap();
    (new.state, new.replaces) = (NodeState::Member, Some(NodeId(3)));
    let late = cancel(&rows, &all, "node3").unwrap_err();
    assert!(late.message.contains("has already replaced"), "{late:?}");
}

#[test]
fn a_level_is_raised_when_all_nodes_know_it() {
    let mut rows = rows_of(3);
    assert_eq!(finalize(&rows, &seen_of(&rows)), Ok(None));
    (rows.cluster.level, rows.cluster.next_level) = (0, 0);
    let mut seen = seen_of(&rows);
    let next = finalize(&rows, &seen).unwrap().unwrap();
    assert_eq!((next.cluster.level, next.cluster.next_level), (0, LEVEL));
    seen.get_mut(&NodeId(2)).unwrap().report = None;
    let error = finalize(&rows, &seen).unwrap_err();
    assert!(error.message.starts_with("node2 must be online"), "{error:?}");
}

#[test]
fn no_member_leaves_a_partition_without_a_leader() {
    use crate::members::{PartitionRow, Role, RowReplica};
    let mut rows = rows_of(3);
    let replicas = vec![RowReplica { id: mareedb_ipc::wire::ReplicaId(7), node: NodeId(1), role: Role::Voter }];
    rows.partitions.insert(
        GroupId(2),
        PartitionRow {
            start: "m".into(),
            replicas,
            parent: None,
            is_pending: false,
            leader: None,
            is_leader_pinned: false,
            are_replicas_pinned: false,
        },
    );
    assert_eq!(check_partitions(&rows, "node1", |_| false).unwrap_err().kind, RefusalKind::NoQuorum);
    assert_eq!(check_partitions(&rows, "node1", |_| true), Ok(()));
    assert_eq!(check_partitions(&rows, "node2", |_| false), Ok(()));
}

#[test]
fn no_member_is_removed_if_a_drained_one_would_be_needed_then() {
    for (nodes, name, is_rejected) in [(2, "node1", true), (3, "node1", true), (3, "node3", false), (4, "node1", false)]
    {
        let rows = rows_of(nodes);
        let mut seen = seen_of(&rows);
        seen.values_mut().next_back().unwrap().report.as_mut().unwrap().is_draining = true;
        let voters = rows.nodes.keys().copied().take(3).collect();
        let rejection = remove(&rows, &seen, &voters, name, false).err().map(|error| error.message);
        assert_eq!(
            rejection.as_ref().is_some_and(|why| why.ends_with("is drained")),
            is_rejected,
            "{nodes}: {rejection:?}"
        );
    }
}
