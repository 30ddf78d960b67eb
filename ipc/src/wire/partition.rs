//! What the daemons of one node tell each other of partitions.

use super::lasting::log::KeyRange;
use super::lasting::partition::SplitRefusal;
use super::{GroupId, NodeId};
use serde::{Deserialize, Serialize};

/// A partition as this node's state machine has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionState {
    /// Its group.
    pub group: GroupId,
    /// The group's level.
    pub level: u32,
    /// Its keys.
    pub range: KeyRange,
    /// Bytes of its keys and values, with those that are still to be swept.
    pub bytes: u64,
    /// The last child that it has decided on, and why it has refused that one, if it has.
    pub last_split: Option<(GroupId, Option<SplitRefusal>)>,
    /// Whether it takes no writes until that child has a leader.
    pub is_splitting: bool,
    /// Whether it still holds keys outside of its range.
    pub is_sweeping: bool,
    /// The children whose first state this node can cut from it.
    pub cuts: Vec<GroupId>,
}

/// What a cluster does with its partitions. It changes when the files of all members say the same.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionSettings {
    /// `cluster.replication_factor` with `placement = "spread"`; `None`: each node has each partition.
    pub spread: Option<u32>,
    /// `cluster.split_bytes`; 0: no partition is split for its size.
    pub split_bytes: u64,
}

/// What the row of a partition wants, and what its leader reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionView {
    /// Bytes of its keys and values; `None`: no leader has reported them.
    pub bytes: Option<u64>,
    /// The node that is to lead it.
    pub preferred_leader: Option<NodeId>,
    /// Nodes that get a replica, or a vote.
    pub arriving: Vec<NodeId>,
    /// Nodes that give theirs up.
    pub leaving: Vec<NodeId>,
    /// Whether an operator has chosen its replicas.
    pub are_replicas_pinned: bool,
    /// Whether an operator has chosen its leader.
    pub is_leader_pinned: bool,
    /// Whether it is being split.
    pub is_splitting: bool,
    /// Whether it still holds keys of another partition.
    pub is_sweeping: bool,
    /// Whether nothing has happened in it for a while.
    pub is_asleep: bool,
    /// Whether this node has a replica that can be read.
    pub is_here: bool,
}
