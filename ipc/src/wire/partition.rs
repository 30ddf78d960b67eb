//! Partition status that the daemons of a node exchange.

use super::stable::log::KeyRange;
use super::stable::partition::SplitRejection;
use super::{GroupId, NodeId, Revision};
use serde::{Deserialize, Serialize};

/// The state of a partition in this node's state machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionState {
    /// The partition's group.
    pub group: GroupId,
    /// The group's format level.
    pub level: u32,
    /// The partition's key range.
    pub range: KeyRange,
    /// Total size of the keys and values, including those not yet swept.
    pub bytes: u64,
    /// The child of the most recently decided split, with the reason if the split was rejected.
    pub last_split: Option<(GroupId, Option<SplitRejection>)>,
    /// Whether writes are blocked until the child in `last_split` has a leader.
    pub is_splitting: bool,
    /// Whether the partition still holds keys outside its range.
    pub is_sweeping: bool,
    /// The children whose initial state this node can clone from this partition.
    pub cloneable_children: Vec<GroupId>,
    /// The partition's latest revision, if it takes its revisions from tickets (ADR 55).
    pub ticket_clock: Option<Revision>,
}

/// The cluster-wide partition settings. They change once the configuration files of all members agree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionSettings {
    /// The value of `cluster.replication_factor` with `placement = "spread"`, or `None` if every node holds every
    /// partition.
    pub spread: Option<u32>,
    /// The value of `cluster.split_bytes`. Zero disables size-based splits.
    pub split_bytes: u64,
}

/// A partition's desired placement from its metadata record, and the status that its leader reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionView {
    /// Total size of the keys and values, or `None` if no leader has reported it.
    pub bytes: Option<u64>,
    /// The node that should lead the partition.
    pub preferred_leader: Option<NodeId>,
    /// Nodes that are gaining a replica or becoming voters.
    pub arriving: Vec<NodeId>,
    /// Nodes that are losing their replica or vote.
    pub leaving: Vec<NodeId>,
    /// Whether an operator has pinned the replica placement.
    pub are_replicas_pinned: bool,
    /// Whether an operator has pinned the leader.
    pub is_leader_pinned: bool,
    /// Whether a split is in progress.
    pub is_splitting: bool,
    /// Whether the partition still holds keys that belong to another partition.
    pub is_sweeping: bool,
    /// Whether the partition is asleep after a period of inactivity.
    pub is_asleep: bool,
    /// Whether this node has a readable replica.
    pub is_local: bool,
    /// Whether this node's replica of the partition, or of the metadata that describes it, is in quarantine.
    pub is_quarantined: bool,
    /// The commit index that a leader last reported.
    pub committed: Option<u64>,
    /// The number of committed transactions that the partition has not reported as applied for a second or more.
    pub waiting_transactions: u64,
    /// The revisions of the first few of them.
    pub waiting_revisions: Vec<Revision>,
    /// The number of the partition's holds that online nodes have found while the meta group is unavailable.
    pub holds: usize,
}
