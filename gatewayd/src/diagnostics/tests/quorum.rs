use super::*;
use mareedb_ipc::wire::view::GroupView;
use mareedb_ipc::wire::{GroupId, ReplicaId};

/// Returns five nodes with four partitions of three replicas each, after the nodes in `dead` have stopped.
fn spread(dead: &[usize]) -> Fixture {
    let mut fixture = Fixture::healthy();
    for id in [4, 5] {
        let mut member = fixture.view.members[2].clone();
        (member.id, member.name, member.addr) = (NodeId(id), format!("node{id}"), format!("127.0.0.{id}:1"));
        fixture.view.members.push(member);
    }
    let whole = fixture.view.groups.pop().unwrap();
    let layout = [("", "c", [1, 2, 3]), ("c", "m", [1, 3, 4]), ("m", "t", [3, 4, 5]), ("t", "", [1, 2, 5])];
    for (id, (start, end, nodes)) in (1..).zip(layout) {
        let mut group = GroupView { id: GroupId(id), partition: Some(Default::default()), ..whole.clone() };
        (group.range.start, group.range.end) = (start.into(), end.into());
        group.replicas = nodes.map(|node| (ReplicaId(node), NodeId(node), true)).into();
        let lost = dead.iter().filter(|node| nodes.contains(&(**node as u64))).count();
        group.leader = group.leader.filter(|_| lost < 2);
        fixture.view.groups.push(group);
    }
    if dead.len() > 2 {
        fixture.view.groups[0].leader = None;
    }
    dead.iter().fold(fixture, |fixture, node| fixture.without(*node, DownReason::Refused))
}

#[test]
fn the_advice_restores_every_partition() {
    assert_eq!(
        spread(&[3, 4, 5]).diagnose().1.text,
        "Reads and writes are blocked. Start node3 and node4 to restore all keys. A quorum alone may not restore the \
         keys of partition 2 and partition 3. No acknowledged writes are lost."
    );
}

#[test]
fn the_headline_names_the_unavailable_partitions() {
    let fixture = spread(&[2, 3]);
    let (_, headline) = fixture.diagnose();
    assert_eq!(headline.title, "Reads and writes are blocked for the keys of partition 1");
    assert!(headline.text.contains("Start node2 to restore all keys."), "{headline:?}");
}
