//! The reads and proposals that a gateway forwards to another node, and their responses.

use super::command::{Election, Item, Order};
use crate::wire::{GroupId, NodeId, Revision};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A read request for one group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadRequest {
    /// The group.
    pub group: GroupId,
    /// The range epoch used for routing, or 0 to accept any epoch.
    pub epoch: u64,
    /// The index that must be applied before the read runs, or 0 to read immediately.
    pub min_index: u64,
    /// The data to read.
    pub query: Query,
}

/// Selects the data that a read returns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// One key.
    Get {
        /// The key.
        key: Bytes,
        /// The revision to read at, or `None` for the latest.
        revision: Option<Revision>,
    },
    /// A range in key order.
    Range {
        /// The inclusive start of the range.
        start: Bytes,
        /// The exclusive end of the range, or empty for no upper bound.
        end: Bytes,
        /// Maximum number of items to return.
        limit: u32,
        /// Maximum total size of the returned keys and values. The first item is returned even if it exceeds this.
        max_bytes: u32,
        /// The revision to read at, or `None` for the latest.
        revision: Option<Revision>,
        /// Whether to omit the values.
        keys_only: bool,
    },
    /// The group's election history.
    Elections,
    /// A range in an order other than ascending key order. Since level 3.
    Sorted(Box<Sorted>),
}

/// The parameters of [`Query::Sorted`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sorted {
    /// The inclusive start of the range.
    pub start: Bytes,
    /// The exclusive end of the range, or empty for no upper bound.
    pub end: Bytes,
    /// Maximum number of items to return.
    pub limit: u32,
    /// Maximum total size of the returned keys and values. The first item is returned even if it exceeds this.
    pub max_bytes: u32,
    /// The revision to read at, or `None` for the latest.
    pub revision: Option<Revision>,
    /// Whether to omit the values.
    pub keys_only: bool,
    /// The sort order.
    pub order: Order,
    /// The sort revision and key of the last item on the previous page.
    pub after: Option<(Revision, Bytes)>,
}

impl Query {
    /// Returns the requested revision, or `None` for the latest.
    pub fn revision(&self) -> Option<Revision> {
        match self {
            Query::Get { revision, .. } | Query::Range { revision, .. } => *revision,
            Query::Sorted(sorted) => sorted.revision,
            Query::Elections => None,
        }
    }

    /// Makes the query read at a revision.
    pub fn set_revision(&mut self, at: Revision) {
        match self {
            Query::Get { revision, .. } | Query::Range { revision, .. } => *revision = Some(at),
            Query::Sorted(sorted) => sorted.revision = Some(at),
            Query::Elections => {}
        }
    }
}

/// The result of a successful read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadResponse {
    /// The items, in key order; at most one for `Get`.
    pub items: Vec<Item>,
    /// For `Elections`, each election with its revision, newest first.
    pub elections: Vec<(Revision, Election)>,
    /// Whether a limit truncated the result.
    pub more: bool,
    /// The requested revision, or else the group's latest revision at the time of the read.
    pub revision: Revision,
    /// The applied index at the time of the read.
    pub applied_index: u64,
}

/// An error from a read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ReadError {
    /// The group has no replica on this node.
    #[error("{0} has no replica on this node")]
    NoReplica(GroupId),
    /// The range epoch is stale, or the key is outside the group's range.
    #[error("the partition's range has changed; the current epoch is {epoch}")]
    WrongEpoch {
        /// The current epoch.
        epoch: u64,
    },
    /// The requested revision is older than the retained history.
    #[error("the revision has been compacted; the oldest available revision is {oldest}")]
    Compacted {
        /// The oldest revision that can be read.
        oldest: Revision,
    },
    /// The requested revision is in the future.
    #[error("the revision is in the future; the latest revision is {newest}")]
    FutureRevision {
        /// The newest revision.
        newest: Revision,
    },
    /// `wait_ms` elapsed before `min_index` was applied or before the reader processed the call.
    #[error("timed out waiting for the read index to be applied")]
    NotApplied,
    /// The disk or the LSM tree failed.
    #[error("storage: {0}")]
    Storage(String),
    /// A key or range bound exceeds the maximum key size.
    #[error("a key of {bytes} bytes exceeds the limit of {max} bytes")]
    KeyTooLarge {
        /// The key size in bytes.
        bytes: u64,
        /// The maximum key size in bytes.
        max: u64,
    },
    /// A restore is in progress. Since level 3.
    #[error("a restore is in progress")]
    Restoring,
    /// The range is too large to sort by revision. Since level 3.
    #[error("the range is too large to sort by revision: it has more than {keys} keys or {bytes} bytes")]
    TooLargeToSort {
        /// Maximum number of keys that can be sorted.
        keys: u64,
        /// Maximum number of bytes that can be sorted.
        bytes: u64,
    },
    /// A transaction across partitions may have written one of the keys, so the read needs a closed revision. Only a
    /// read of the latest revision with a `min_index` gets this error. Since level 5.
    #[error("a transaction across partitions holds the key")]
    Held,
}

/// An error from a proposal or a read index request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ConsensusError {
    /// This node does not lead the group. Nothing was proposed, so the call can be retried on the leader.
    #[error("not the leader of the group")]
    NotLeader {
        /// The leader, when known.
        leader: Option<NodeId>,
    },
    /// The outcome is unknown: the entry may or may not be in the log. Retrying with the same session reference is
    /// safe.
    #[error("leadership was lost before the entry was committed")]
    Uncertain,
    /// No quorum responded.
    #[error("no quorum responded")]
    NoQuorum,
    /// The group has no replica on this node, or the replica is not ready yet.
    #[error("the group is not ready on this node")]
    NotReady,
    /// The log cannot accept more proposals at the moment. Retry later.
    #[error("the log is full")]
    Overloaded,
    /// The request was rejected for the given reason.
    #[error("{0}")]
    Rejected(String),
    /// The command is too large for a ring on the path to a quorum. The message names the ring and the setting to
    /// increase.
    #[error("{0}")]
    TooLarge(String),
    /// The write failed a guard or signature check. This occurs only in BFT mode, where requests are never forwarded.
    #[error("{0}")]
    Forbidden(String),
}
