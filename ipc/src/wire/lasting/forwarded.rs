//! What a gateway forwards to another node: reads and proposals, with their answers.

use super::command::{Election, Item, Order};
use crate::wire::{GroupId, NodeId, Revision};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A read of one group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadRequest {
    /// The group.
    pub group: GroupId,
    /// The range epoch that the reader routed by; 0: any.
    pub epoch: u64,
    /// The read waits until this index is applied; 0: whatever is there.
    pub min_index: u64,
    /// What is read.
    pub query: Query,
}

/// What is read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// One key.
    Get {
        /// The key.
        key: Bytes,
        /// As of this revision; `None`: the newest.
        revision: Option<Revision>,
    },
    /// A range in key order.
    Range {
        /// First key.
        start: Bytes,
        /// First key beyond; empty: to the end of the key space.
        end: Bytes,
        /// At most so many items.
        limit: u32,
        /// At most so many bytes of keys and values, but at least one item.
        max_bytes: u32,
        /// As of this revision; `None`: the newest.
        revision: Option<Revision>,
        /// Leave the values out.
        keys_only: bool,
    },
    /// The elections that the group remembers.
    Elections,
    /// A range in another order than that of its keys. Since level 3.
    Sorted(Box<Sorted>),
}

/// See [`Query::Sorted`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sorted {
    /// First key.
    pub start: Bytes,
    /// First key beyond; empty: to the end of the key space.
    pub end: Bytes,
    /// At most so many items.
    pub limit: u32,
    /// At most so many bytes of keys and values, but at least one item.
    pub max_bytes: u32,
    /// As of this revision; `None`: the newest.
    pub revision: Option<Revision>,
    /// Leave the values out.
    pub keys_only: bool,
    /// Which come first.
    pub order: Order,
    /// The last item of the page before: the revision that it is sorted by, and its key.
    pub after: Option<(Revision, Bytes)>,
}

impl Query {
    /// The revision that is asked for, if it is not the newest.
    pub fn revision(&self) -> Option<Revision> {
        match self {
            Query::Get { revision, .. } | Query::Range { revision, .. } => *revision,
            Query::Sorted(sorted) => sorted.revision,
            Query::Elections => None,
        }
    }
}

/// What a read gives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadResponse {
    /// The items, in key order; at most one for `Get`.
    pub items: Vec<Item>,
    /// Of `Elections`: newest first, and when each was.
    pub elections: Vec<(Revision, Election)>,
    /// Whether a limit cut the answer.
    pub more: bool,
    /// The revision that was read: the asked one, else the group's last at the time.
    pub revision: Revision,
    /// The applied index that was read at.
    pub applied_index: u64,
}

/// Why a read gave nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ReadError {
    /// The group has no replica here.
    #[error("group {0} has no replica on this node")]
    NoReplica(GroupId),
    /// The range epoch has passed, or the key lies outside the range.
    #[error("range epoch {epoch} is in force")]
    WrongEpoch {
        /// The epoch in force.
        epoch: u64,
    },
    /// The asked revision is older than the history kept.
    #[error("revision is compacted; the oldest kept is {oldest}")]
    Compacted {
        /// The oldest revision that can be read.
        oldest: Revision,
    },
    /// The asked revision lies in the future.
    #[error("revision is not reached yet; the newest is {newest}")]
    FutureRevision {
        /// The newest revision.
        newest: Revision,
    },
    /// `min_index` was not applied, or the call not come to, within `wait_ms`.
    #[error("index not applied in time")]
    NotApplied,
    /// The disk or the tree failed.
    #[error("storage: {0}")]
    Storage(String),
    /// A key, or a bound of a range, is longer than any that can be there.
    #[error("a key of {bytes} bytes, at most {max}")]
    KeyTooLarge {
        /// Its bytes.
        bytes: u64,
        /// Most bytes.
        max: u64,
    },
    /// A restore is under way. Since level 3, like the next one.
    #[error("a restore is under way")]
    Restoring,
    /// The range is too large to be sorted by revisions.
    #[error("the range has more than {keys} keys or {bytes} bytes, which is too much to be sorted by revisions")]
    TooLargeToSort {
        /// Most keys.
        keys: u64,
        /// Most bytes.
        bytes: u64,
    },
}

/// Why a proposal or a read index was not given.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ConsensusError {
    /// This node does not lead the group. Nothing was proposed: the call may be sent to the leader.
    #[error("not the leader of the group")]
    NotLeader {
        /// The leader, when known.
        leader: Option<NodeId>,
    },
    /// The outcome is not known: the entry may or may not be in the log. Sending the same session reference again is safe.
    #[error("leadership was lost before the entry was committed")]
    Uncertain,
    /// No quorum answered.
    #[error("no quorum answered")]
    NoQuorum,
    /// The group has no replica here, or it is not ready yet.
    #[error("the group is not ready on this node")]
    NotReady,
    /// More is asked than the log can take: try later.
    #[error("the log is full")]
    Overloaded,
    /// Cannot be done, with the reason.
    #[error("{0}")]
    Refused(String),
    /// Some ring on the way to a quorum cannot carry it, with which and what to raise.
    #[error("{0}")]
    TooLarge(String),
    /// A guard or the write's own signature forbids it. Only in BFT mode, where nothing is forwarded.
    #[error("{0}")]
    Forbidden(String),
}
