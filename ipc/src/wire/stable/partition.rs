//! The split command and the operator actions for partitions. Since level 4.

use crate::wire::GroupId;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Maximum number of partitions in a cluster.
pub const PARTITIONS_MAX: usize = 1_024;
/// Maximum size of a partition boundary key, in bytes. Every node stores all boundaries.
pub const BOUNDARY_BYTES_MAX: usize = 256;

/// Moves the keys at and above `at` to a new child group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Split {
    /// The child's first key.
    pub at: Bytes,
    /// The child group. Each child is accepted or rejected only once, and later children have larger ids.
    pub child: GroupId,
    /// The child's initial membership, which only consensusd decodes. It is empty after a recovery in which the child
    /// exists but the parent missed the split.
    pub members: Bytes,
}

/// The reason why a group rejected a [`Split`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SplitRejection {
    /// The split key is outside the group's range.
    Outside,
    /// A restore is in progress.
    Restoring,
    /// The expiry of a key on one side of the boundary would write a key on the other side.
    OnExpiry,
}

/// An operator's request to change the partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartitionAction {
    /// Splits a partition at a key.
    Split {
        /// The first key of the new partition.
        at: Bytes,
    },
    /// Moves a replica to another node and excludes the partition from automatic rebalancing.
    Move {
        /// The partition.
        group: GroupId,
        /// Name of the source node.
        from: String,
        /// Name of the destination node.
        to: String,
    },
    /// Sets the preferred leader.
    Lead {
        /// The partition.
        group: GroupId,
        /// Name of the node.
        node: String,
    },
    /// Returns control of replica and leader placement to the planner.
    Unpin {
        /// The partition.
        group: GroupId,
    },
    /// Continues a group that has lost its majority from its best surviving replica. Since level 5.
    Recover {
        /// The partition, or the meta group.
        group: GroupId,
        /// Names of the nodes that the operator declares permanently lost.
        lost: Vec<String>,
    },
    /// Moves all voters to the given nodes. Since level 5.
    Place {
        /// The partition.
        group: GroupId,
        /// Names of the nodes.
        nodes: Vec<String>,
        /// Whether the partition is then excluded from automatic rebalancing.
        pin: bool,
    },
    /// Creates the etcd group even if no member serves the etcd API. Since level 5.
    CreateEtcd,
}

impl fmt::Display for PartitionAction {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PartitionAction::Split { at } => write!(out, "split at '{}'", at.escape_ascii()),
            PartitionAction::Move { group, from, to } => {
                write!(out, "move partition {} from {from} to {to}", group.0)
            }
            PartitionAction::Lead { group, node } => {
                write!(out, "have {node} lead partition {}", group.0)
            }
            PartitionAction::Unpin { group } => write!(out, "unpin partition {}", group.0),
            PartitionAction::Recover { group, lost } => write!(out, "recover {group} without {}", lost.join(", ")),
            PartitionAction::Place { group, nodes, .. } => write!(out, "place {group} on {}", nodes.join(", ")),
            PartitionAction::CreateEtcd => write!(out, "create the etcd key space"),
        }
    }
}
