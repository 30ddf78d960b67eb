//! Computes the next version of the metadata from the observed state of the nodes.

use super::{MemberRecord, Metadata, NodeState, Observation, Observations, is_known_to_all};
use mareedb_config::is_loopback;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::stable::command::LEVEL;
use mareedb_ipc::wire::stable::hello::NodeIdentity;
use mareedb_planted::planted;

/// How long a joining node may be offline before its addition is abandoned.
const JOIN_MS: u64 = 600_000;

/// Updates a member record with the node's observed addresses and public key.
fn update(record: &mut MemberRecord, observed: &Observation) {
    let moved_to_loopback = |identity: &&NodeIdentity| {
        let is_local = |addr: &str| addr.rsplit_once(':').is_some_and(|(host, _)| is_loopback(host));
        // Every other node would reach itself at a loopback address.
        is_local(&identity.addr) && !is_local(&record.info.addr)
    };
    if let Some(identity) = observed.identity.as_ref().filter(|one| !moved_to_loopback(one)) {
        record.info.addr.clone_from(&identity.addr);
        record.info.rest_addr.clone_from(&identity.rest_addr);
    }
    // The first reported key is permanent. A different key would belong to another node.
    if let Some(report) = observed.report.as_ref().filter(|_| record.public_key.is_empty()) {
        record.public_key.clone_from(&report.public_key);
    }
}

/// Marks a node as permanently removed and frees its name for reuse.
pub fn remove(record: &mut MemberRecord) {
    record.state = NodeState::Removed;
    record.info.name.clear();
}

/// Returns the updated metadata, or `None` if no change is needed. `me` is the coordinator.
pub fn next(metadata: &Metadata, observed: &Observations, me: NodeId) -> Option<Metadata> {
    let mut next = metadata.clone();
    let mut replaced = Vec::new();
    for (id, record) in &mut next.nodes {
        let Some(observation) = observed.get(id).filter(|_| record.state != NodeState::Removed) else {
            continue;
        };
        update(record, observation);
        match record.state {
            NodeState::Joining if observation.could_vote() && is_known_to_all(*id, metadata, observed) => {
                record.state = NodeState::Member;
                replaced.extend(record.replaces);
            }
            NodeState::Joining if observation.offline_ms > JOIN_MS => record.state = NodeState::Leaving,
            NodeState::Leaving if !observation.has_replicas => remove(record),
            // A member that is in no group was lost with the majority, and the cluster was recovered without it.
            NodeState::Member if !observation.has_replicas => remove(record),
            _ => {}
        }
    }
    for id in replaced {
        if let Some(record) = next.nodes.get_mut(&id)
            && record.state != NodeState::Removed
        {
            record.state = NodeState::Leaving;
            // A replaced node that is online keeps voting until its replacement does.
            record.is_lost = !observed.get(&id).is_some_and(Observation::is_responsive);
        }
    }
    // The survivor of a recovery may be a read-only or leaving node. Make it a voter so that others can join.
    if !next.nodes.values().any(MemberRecord::may_vote)
        && let Some(record) = next.nodes.get_mut(&me)
        && record.state != NodeState::Removed
    {
        record.state = NodeState::Member;
        (record.reads_only, record.is_lost) = (false, false);
        // The survivor is no longer being replaced.
        for record in next.nodes.values_mut() {
            record.replaces = record.replaces.filter(|old| *old != me);
        }
    }
    let zone = |id: &NodeId| match observed.get(id).and_then(|observed| observed.report.as_ref()) {
        Some(report) => report.placement.zone.clone(),
        None => metadata.zones.get(id).cloned(),
    };
    next.zones = next.current_nodes().filter_map(|(id, _)| Some((*id, zone(id)?))).collect();
    next.settle_announcements(metadata);
    next.cluster.next_level = next_level(metadata, observed);
    if is_saved(metadata, observed) {
        next.cluster.level = metadata.cluster.next_level;
    }
    (next != *metadata).then_some(next)
}

/// MEM-6: whether all nodes have saved the next format level, after which none can start with a release that does not
/// support it.
fn is_saved(metadata: &Metadata, observed: &Observations) -> bool {
    planted!(LevelAssumed => return true);
    nodes_without_saved_level(metadata, observed).next().is_none()
}

/// Returns the names of the nodes that have not saved the next format level, or cannot confirm it now.
pub fn nodes_without_saved_level<'a>(
    metadata: &'a Metadata,
    observed: &'a Observations,
) -> impl Iterator<Item = &'a str> {
    let desired = metadata.cluster.next_level;
    let has_saved = move |id: &NodeId| {
        let report = observed.get(id).filter(|observed| observed.is_responsive());
        let report = report.and_then(|observed| observed.report.as_ref());
        report.is_some_and(|report| report.saved_level >= desired)
    };
    let others = metadata.current_nodes().filter(move |(id, _)| !has_saved(id));
    others.map(|(_, record)| record.info.name.as_str())
}

/// Returns the format level that the cluster adopts automatically: the highest one supported by all releases that
/// created its data directories. An upgraded cluster waits for an operator to finalize, and until then every node can
/// be rolled back.
pub fn next_level(metadata: &Metadata, observed: &Observations) -> u32 {
    let first_level = |(id, _): (&NodeId, &MemberRecord)| {
        let report = observed.get(id).and_then(|observed| observed.report.as_ref());
        report.map_or(0, |report| report.first_level)
    };
    let known = metadata.current_nodes().map(first_level).min().unwrap_or(0);
    metadata.cluster.next_level.max(known.min(LEVEL))
}

/// Returns the names of the nodes that do not support `level`, or cannot confirm it now.
pub fn nodes_without_level_support(metadata: &Metadata, observed: &Observations, level: u32) -> Vec<String> {
    let is_unsupported = |(id, _): &(&NodeId, &MemberRecord)| {
        let observed = observed.get(id).filter(|observed| observed.is_responsive());
        let report = observed.and_then(|observed| observed.report.as_ref());
        report.is_none_or(|report| report.known_level < level)
    };
    let names = metadata.current_nodes().filter(is_unsupported);
    names.map(|(_, record)| record.info.name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::testing::{all_healthy, healthy_node, metadata_of};
    use crate::messages::node_report::NodeReport;

    fn next(metadata: &Metadata, observed: &Observations) -> Option<Metadata> {
        super::next(metadata, observed, NodeId(1))
    }

    #[test]
    fn sole_survivor_of_a_recovery_becomes_a_voter() {
        for (state, reads_only) in [(NodeState::Member, true), (NodeState::Leaving, false)] {
            let mut metadata = metadata_of(2);
            let record = metadata.nodes.get_mut(&NodeId(1)).unwrap();
            (record.state, record.reads_only) = (state, reads_only);
            let mut observed = all_healthy(&metadata);
            assert_eq!(next(&metadata, &observed), None, "node 2 votes");
            // Node 2 is no longer in any group.
            observed.insert(NodeId(2), Observation::default());
            let actual = next(&metadata, &observed).expect("node 1 is alone");
            assert_eq!(actual.nodes[&NodeId(2)].state, NodeState::Removed);
            assert!(actual.nodes[&NodeId(1)].may_vote());
        }
        let mut metadata = metadata_of(2);
        metadata.nodes.get_mut(&NodeId(1)).unwrap().state = NodeState::Leaving;
        let reader = metadata.nodes.get_mut(&NodeId(2)).unwrap();
        (reader.reads_only, reader.replaces) = (true, Some(NodeId(1)));
        let actual = next(&metadata, &all_healthy(&metadata)).expect("there is no other voter");
        assert_eq!(actual.nodes[&NodeId(2)].replaces, None, "the replacement job would never finish");
    }

    fn joining(metadata: &mut Metadata, id: u64) -> &mut MemberRecord {
        let record = metadata.nodes.get_mut(&NodeId(id)).unwrap();
        record.state = NodeState::Joining;
        record
    }

    #[test]
    fn a_node_is_a_member_once_it_has_the_data_and_all_know_it() {
        let mut metadata = metadata_of(4);
        joining(&mut metadata, 4);
        let mut observed = all_healthy(&metadata);
        observed.get_mut(&NodeId(4)).unwrap().is_caught_up = false;
        assert_eq!(next(&metadata, &observed), None);
        observed.insert(NodeId(4), healthy_node());
        let late = NodeReport { newest_node: Some(NodeId(3)), ..healthy_node().report.unwrap() };
        observed.get_mut(&NodeId(2)).unwrap().report = Some(late);
        assert_eq!(next(&metadata, &observed), None, "node 2 would not accept frames from node 4");
        // An offline node is not waited for. It learns of the new node from that node's frames.
        observed.insert(NodeId(2), Observation::default());
        let actual = next(&metadata, &observed).expect("node 4 becomes a member");
        assert_eq!(actual.nodes[&NodeId(4)].state, NodeState::Member);
    }

    #[test]
    fn the_node_that_is_replaced_leaves_when_the_new_one_has_joined() {
        let mut metadata = metadata_of(4);
        joining(&mut metadata, 4).replaces = Some(NodeId(3));
        let mut observed = all_healthy(&metadata);
        observed.insert(NodeId(3), Observation { has_replicas: true, ..Observation::default() });
        let actual = next(&metadata, &observed).unwrap();
        let old = &actual.nodes[&NodeId(3)];
        assert!(old.state == NodeState::Leaving && old.is_lost);
        assert_eq!(next(&actual, &observed), None, "node 3 still has replicas");
        let actual = next(&metadata, &all_healthy(&metadata)).unwrap();
        assert!(!actual.nodes[&NodeId(3)].is_lost, "node 3 is online");
        observed.insert(NodeId(3), Observation::default());
        let actual = next(&actual, &observed).unwrap();
        let old = &actual.nodes[&NodeId(3)];
        assert!(old.state == NodeState::Removed && old.info.name.is_empty());
        assert_eq!(next(&actual, &observed), None, "removal is permanent");
    }

    /// MEM-6
    #[test]
    fn a_level_is_reached_when_every_node_has_saved_it() {
        let mut metadata = metadata_of(3);
        (metadata.cluster.level, metadata.cluster.next_level) = (0, 0);
        let mut observed = all_healthy(&metadata);
        let report =
            |saved_level, first_level| NodeReport { saved_level, first_level, ..healthy_node().report.unwrap() };
        let mut set = |id, saved_level, first_level| {
            let report = Some(report(saved_level, first_level));
            observed.insert(NodeId(id), Observation { report, ..healthy_node() });
            next(&metadata, &observed)
        };
        for id in 1..=3 {
            assert_eq!(set(id, 0, 0), None, "the upgrade has not been finalized");
        }
        for id in 1..=2 {
            assert_eq!(set(id, 0, 1), None, "node 3 was created by an earlier release");
        }
        let actual = set(3, 0, 1).expect("a new cluster raises its level automatically");
        assert_eq!((actual.cluster.level, actual.cluster.next_level), (0, 1));
        metadata = actual;
        for (id, expected) in [(1, 0), (2, 0), (3, 1)] {
            let report = Some(report(1, 1));
            observed.insert(NodeId(id), Observation { report, ..healthy_node() });
            let level = next(&metadata, &observed).map_or(0, |metadata| metadata.cluster.level);
            assert_eq!(level, expected, "MEM-6: {id} nodes have saved it");
        }
    }

    #[test]
    fn addresses_and_keys_follow_node_reports() {
        let metadata = metadata_of(2);
        let mut observed = all_healthy(&metadata);
        let mut identity = crate::testing::hello("10.0.1.2:7001", "0.2.0").identity;
        identity.rest_addr = "10.0.1.2:8080".into();
        let mut node = Observation { identity: Some(identity), ..healthy_node() };
        node.report.as_mut().unwrap().public_key = bytes::Bytes::from_static(b"key");
        observed.insert(NodeId(2), node.clone());
        let actual = next(&metadata, &observed).unwrap();
        let mut lost = node.clone();
        lost.identity.as_mut().unwrap().addr = "127.0.0.1:7001".into();
        let there = Observations::from([(NodeId(2), lost)]);
        let same = next(&actual, &there).unwrap_or(actual.clone());
        assert_eq!(same.nodes[&NodeId(2)].info.addr, "10.0.1.2:7001");
        let record = &actual.nodes[&NodeId(2)];
        assert_eq!(record.info.addr, "10.0.1.2:7001");
        assert_eq!(record.info.rest_addr, "10.0.1.2:8080");
        assert_eq!(&record.public_key[..], b"key");
        node.report.as_mut().unwrap().public_key = bytes::Bytes::from_static(b"other");
        observed.insert(NodeId(2), node);
        assert_eq!(next(&actual, &observed), None);
    }
}
