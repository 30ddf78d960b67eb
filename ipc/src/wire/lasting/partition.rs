//! Partitions: the command that splits one, and what operators ask of them. Since level 4.

use crate::wire::GroupId;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The most partitions of a cluster.
pub const PARTITIONS_MAX: usize = 1_024;
/// Bytes of the longest key at which a partition begins: every node keeps all of them.
pub const BORDER_BYTES_MAX: usize = 256;

/// Gives the keys from `at` on to a new group, the child.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Split {
    /// The child's first key.
    pub at: Bytes,
    /// The child. Each one is decided once, and later ones have larger ids.
    pub child: GroupId,
    /// The child's first membership: bytes that only consensusd understands. Empty after a recovery: the child exists, and the parent has missed the split.
    pub members: Bytes,
}

/// Why a group has refused a [`Split`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SplitRefusal {
    /// The key is not within its range.
    Outside,
    /// A restore is under way.
    Restoring,
    /// The end of a key on one side would write a key on the other.
    OnExpiry,
}

/// What an operator asks of the partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartitionAction {
    /// Makes a key the first one of a new partition.
    Split {
        /// The key.
        at: Bytes,
    },
    /// Moves a replica to another node, and keeps the planner from moving the partition for balance.
    Move {
        /// The partition.
        group: GroupId,
        /// Name of the node that has the replica.
        from: String,
        /// Name of the node that gets it.
        to: String,
    },
    /// Names the preferred leader.
    Lead {
        /// The partition.
        group: GroupId,
        /// Name of the node.
        node: String,
    },
    /// Leaves replicas and leader to the planner again.
    Unpin {
        /// The partition.
        group: GroupId,
    },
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
        }
    }
}
