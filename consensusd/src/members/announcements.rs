//! Membership changes in etcd's order, in which an operator announces a node or a new address before anything runs
//! there (ADR 72).
//!
//! An expected node has only an id and an address. It has no replicas and counts towards no quorum until it is added
//! like any other node.

use super::requests::{NewNode, precondition_failed, unknown_member};
use super::{Metadata, NodeState};
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::stable::members::{Announcement, Job, JobKind, MembersError};

/// Maximum number of nodes that are expected at a time. Every member dials them.
const UNSTARTED_MAX: usize = 16;

impl Metadata {
    /// Returns the announcements, except those about removed nodes.
    pub fn announcements(&self) -> Vec<(NodeId, Announcement)> {
        self.announced.iter().filter(|(id, _)| !self.is_removed(**id)).map(|(id, it)| (*id, it.clone())).collect()
    }

    /// Returns the nodes that have an id, but have not been started yet.
    pub fn unstarted(&self) -> impl Iterator<Item = (NodeId, &Announcement)> {
        self.announced.iter().filter(|(id, _)| !self.nodes.contains_key(id)).map(|(id, it)| (*id, it))
    }

    /// Returns the node that is expected at an address.
    pub fn unstarted_at(&self, addr: &str) -> Option<(NodeId, &Announcement)> {
        self.unstarted().find(|(_, it)| it.addr == addr)
    }

    /// Returns the addresses to which members will move.
    pub fn next_addrs(&self) -> impl Iterator<Item = &String> {
        let moving = self.announced.iter().filter(|(id, it)| self.nodes.contains_key(id) && !it.addr.is_empty());
        moving.map(|(_, it)| &it.addr)
    }

    /// Returns the id for a new node that is reached at one of `addrs`. It is the reserved one, if there is any.
    pub(super) fn take_node_id(&mut self, addrs: &[&str]) -> NodeId {
        let reserved = addrs.iter().find_map(|addr| self.unstarted_at(addr)).map(|(id, _)| id);
        if let Some(id) = reserved {
            self.announced.entry(id).or_default().addr.clear();
            return id;
        }
        let id = self.cluster.next_node;
        self.cluster.next_node = NodeId(id.0 + 1);
        id
    }

    /// Drops what has been announced and has come about. `before` is the metadata from which this was derived.
    pub(super) fn settle_announcements(&mut self, before: &Metadata) {
        self.announced.retain(|id, announced| {
            let Some(record) = self.nodes.get(id) else { return true };
            // The announced address may be a host name, which the node does not advertise.
            let has_moved = before.nodes.get(id).is_some_and(|old| old.info.addr != record.info.addr);
            if has_moved || announced.addr == record.info.addr {
                announced.addr.clear();
            }
            announced.is_learner &= record.reads_only;
            record.state != NodeState::Removed && *announced != Announcement::default()
        });
    }
}

/// Checks that no node other than `owner` has an address or is expected there.
fn check_free(metadata: &Metadata, addr: &str, owner: Option<NodeId>) -> Result<(), MembersError> {
    let current = metadata.current_nodes().map(|(id, record)| (*id, &record.info.addr));
    let mut all = current.chain(metadata.announced.iter().map(|(id, it)| (*id, &it.addr)));
    match all.find(|(id, used)| Some(*id) != owner && *used == addr) {
        Some((id, _)) => Err(precondition_failed(
            format!("{addr} is the address of member {}", id.0),
            "Remove that member first, or use another address.",
        )),
        None => Ok(()),
    }
}

/// Returns the metadata with an id for the node that will be started at `addr`, or `None` after a retry.
///
/// # Errors
/// Returns an error if the address is in use, or if too many nodes are expected.
pub fn expect(metadata: &Metadata, addr: &str, is_learner: bool) -> Result<Option<Metadata>, MembersError> {
    if metadata.unstarted_at(addr).is_some_and(|(_, it)| it.is_learner == is_learner) {
        return Ok(None);
    }
    check_free(metadata, addr, None)?;
    if metadata.unstarted().count() >= UNSTARTED_MAX {
        return Err(precondition_failed(
            format!("{UNSTARTED_MAX} members have been added but not started"),
            "Start or remove them first.",
        ));
    }
    let mut next = metadata.clone();
    let id = next.take_node_id(&[]);
    next.announced.insert(id, Announcement { addr: addr.into(), is_learner });
    Ok(Some(next))
}

/// Checks that the node at an expected address is new. Adding a member again could promote it.
///
/// # Errors
/// Returns an error if the node is or was a member.
pub fn check_new(metadata: &Metadata, addr: &str, node: &NewNode) -> Result<(), MembersError> {
    match metadata.by_incarnation(node.hello.identity.incarnation) {
        Some((id, _)) => Err(precondition_failed(
            format!("the node at {addr} has the data directory of member {}", id.0),
            "Start the new member with an empty data directory.",
        )),
        None => Ok(()),
    }
}

/// Returns the metadata with the next address of a node, or `None` if that is known already.
///
/// # Errors
/// Returns an error if the node is unknown, or if the address is in use.
pub fn relocate(metadata: &Metadata, node: NodeId, addr: &str) -> Result<Option<Metadata>, MembersError> {
    let is_known = metadata.nodes.contains_key(&node) || metadata.announced.contains_key(&node);
    if !is_known || metadata.is_removed(node) {
        return Err(unknown_member(&node.0.to_string()));
    }
    check_free(metadata, addr, Some(node))?;
    let mut next = metadata.clone();
    addr.clone_into(&mut next.announced.entry(node).or_default().addr);
    next.settle_announcements(metadata);
    Ok((next != *metadata).then_some(next))
}

/// Returns a job for each node that has not been started. Its address stands in for its name.
pub fn jobs(metadata: &Metadata) -> impl Iterator<Item = Job> {
    metadata.unstarted().map(|(id, announced)| Job {
        kind: JobKind::Add,
        node: id.0,
        name: announced.addr.clone(),
        addr: announced.addr.clone(),
        waits_for: "the node to be started".into(),
        done_bytes: 0,
        total_bytes: 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::requests::{Add, cancel};
    use crate::members::testing::{healthy_node, metadata_of};
    use mareedb_ipc::testing::hex;
    use mareedb_ipc::wire::RandomId;
    use mareedb_ipc::wire::stable::command::Op;
    use std::collections::BTreeSet;

    const ADDR: &str = "10.0.0.9:7001";

    #[test]
    fn an_expected_node_gets_its_reserved_id_and_is_a_learner_until_it_is_promoted() {
        let expecting = expect(&metadata_of(3), ADDR, true).unwrap().unwrap();
        assert_eq!(expect(&expecting, ADDR, true), Ok(None));
        assert!(expect(&expecting, ADDR, false).is_err());
        let expecting = expect(&expecting, "10.0.0.10:7001", false).unwrap().unwrap();
        assert_eq!(expecting.members().len(), 3);

        let mut node = NewNode { hello: crate::testing::hello(ADDR, "0.4.0"), report: healthy_node().report };
        (node.hello.identity.name, node.hello.identity.incarnation) = ("node4".into(), RandomId(99));
        let add = Add { addr: ADDR, replaces: "", reads_only: true };
        let mut added = add.apply(&expecting, &node, RandomId(1), 0).unwrap().unwrap();
        assert_eq!((added.nodes[&NodeId(4)].state, added.cluster.next_node), (NodeState::Joining, NodeId(6)));
        assert!(check_new(&expecting, ADDR, &node).is_ok() && check_new(&added, ADDR, &node).is_err());
        added.settle_announcements(&expecting);
        assert_eq!(added.announced[&NodeId(4)], Announcement { addr: String::new(), is_learner: true });

        let mut promoted = cancel(&added, &BTreeSet::new(), "10.0.0.10:7001").unwrap();
        promoted.nodes.get_mut(&NodeId(4)).unwrap().reads_only = false;
        promoted.settle_announcements(&added);
        assert!(promoted.announced.is_empty());
    }

    #[test]
    fn a_next_address_is_kept_until_the_member_has_moved() {
        let before = metadata_of(3);
        assert_eq!(relocate(&before, NodeId(2), &before.nodes[&NodeId(2)].info.addr), Ok(None));
        assert!(relocate(&before, NodeId(2), &before.nodes[&NodeId(3)].info.addr).is_err());
        assert!(relocate(&before, NodeId(4), ADDR).is_err());
        let moving = relocate(&before, NodeId(2), "h:1").unwrap().unwrap();
        assert!(moving.next_addrs().eq(["h:1"]));
        let record = Op::Put { key: "expected".into(), value: hex("01 01 02 03683a31 00").into() };
        assert!(moving.clone().change(&before).success.contains(&record));
        let mut moved = moving.clone();
        moved.nodes.get_mut(&NodeId(2)).unwrap().info.addr = ADDR.into();
        moved.settle_announcements(&moving);
        assert!(moved.announced.is_empty());
    }
}
