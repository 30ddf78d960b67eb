//! Chooses the nodes to which a partition's leader transfers leadership.

use crate::members::{PartitionRecord, Role};
use mareedb_ipc::wire::{NodeId, ReplicaId};

/// Returns the node to which leadership should move now. LIVE-15: a new leader would start a snapshot transfer again,
/// so only an operator's choice interrupts one.
pub fn preferred(record: &PartitionRecord, has_advanced_transfer: bool) -> Option<NodeId> {
    record.leader.filter(|_| record.is_leader_pinned || !has_advanced_transfer)
}

/// Returns the nodes that should take over from `leader`, best first. The result is empty if it should keep leading.
///
/// During a joint change, `voters` are the new voters. Only they can complete the change (MEM-4), whatever the record
/// now specifies.
pub fn targets(
    record: &PartitionRecord,
    voters: &[ReplicaId],
    leader: ReplicaId,
    preferred: Option<NodeId>,
) -> Vec<NodeId> {
    let is_being_removed = !voters.contains(&leader);
    let loses_vote = !record.with_role(Role::Voter).any(|it| it.id == leader);
    let others = record.replicas.iter().filter(|it| it.id != leader && voters.contains(&it.id));
    let mut targets: Vec<_> = others
        .filter(|it| is_being_removed || (it.role == Role::Voter && (loses_vote || Some(it.node) == preferred)))
        .collect();
    targets.sort_by_key(|it| (Some(it.node) != preferred, it.role != Role::Voter));
    targets.into_iter().map(|it| it.node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::InitialCluster;
    use bytes::Bytes;
    use mareedb_ipc::wire::FIRST_DATA_GROUP;

    /// Returns the targets of node 1, if the record keeps the `desired` ones of six nodes.
    fn targets_of_node_1(desired: [u64; 3], voters: [u64; 3], preferred: u64) -> Vec<u64> {
        let id = |node| InitialCluster::replica(FIRST_DATA_GROUP, NodeId(node));
        let role = |node| (NodeId(node), if desired.contains(&node) { Role::Voter } else { Role::Leaving });
        let record = PartitionRecord::new(FIRST_DATA_GROUP, Bytes::new(), (1..=6).map(role));
        targets(&record, &voters.map(id), id(1), Some(NodeId(preferred))).into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn live_15_balancing_waits_for_a_snapshot_transfer_but_an_operator_does_not() {
        let mut record = PartitionRecord::new(FIRST_DATA_GROUP, Bytes::new(), [(NodeId(2), Role::Voter)].into_iter());
        record.leader = Some(NodeId(2));
        assert_eq!((preferred(&record, false), preferred(&record, true)), (record.leader, None));
        record.is_leader_pinned = true;
        assert_eq!(preferred(&record, true), record.leader);
    }

    #[test]
    fn a_leader_that_stays_yields_only_to_the_preferred_node() {
        assert!(targets_of_node_1([1, 2, 3], [1, 2, 3], 1).is_empty());
        assert_eq!(targets_of_node_1([1, 2, 3], [1, 2, 3], 3), [3]);
        assert!(targets_of_node_1([1, 2, 4], [1, 2, 3], 3).is_empty(), "the preferred node is leaving");
    }

    #[test]
    fn a_leader_that_leaves_yields_to_any_voter_that_stays() {
        assert_eq!(targets_of_node_1([2, 3, 4], [1, 2, 3], 3), [3, 2]);
        assert_eq!(targets_of_node_1([3, 4, 5], [1, 2, 3], 4), [3]);
    }

    #[test]
    fn only_new_voters_take_over_if_a_move_is_reverted_during_its_joint_change() {
        assert!(targets_of_node_1([1, 2, 3], [1, 2, 4], 3).is_empty());
        assert_eq!(targets_of_node_1([1, 2, 6], [4, 5, 6], 2), [6, 4, 5]);
        assert_eq!(targets_of_node_1([1, 2, 3], [4, 5, 6], 1), [4, 5, 6]);
    }
}
