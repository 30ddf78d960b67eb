//! Log entries and snapshots, as stored on disk and sent between nodes.

use crate::wire::LogPosition;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The payload of a Raft log entry. It is stored on disk and sent between nodes, so variants may only be appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryBody {
    /// A new leader's blank entry.
    Blank,
    /// A stamped command (see [`super::command`]).
    Normal(#[serde(with = "crate::wire::large")] Bytes),
    /// A membership configuration, which only consensusd decodes.
    Membership(Bytes),
    /// The end of a block in BFT mode, with its certificate. Only consensusd decodes the bytes, which differ between
    /// nodes. Since level 2.
    Block(Bytes),
}

impl EntryBody {
    /// Returns the payload size in bytes.
    pub fn payload_bytes(&self) -> usize {
        match self {
            EntryBody::Blank => 0,
            EntryBody::Normal(bytes) | EntryBody::Membership(bytes) | EntryBody::Block(bytes) => bytes.len(),
        }
    }
}

/// A Raft log entry, as stored on disk and sent between nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// The entry's term and index.
    pub position: LogPosition,
    /// The entry's payload.
    pub body: EntryBody,
}

/// The key range `[start, end)`. An empty `end` means no upper bound.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange {
    /// The inclusive start of the range.
    pub start: Bytes,
    /// The exclusive end of the range, or empty for no upper bound.
    pub end: Bytes,
    /// The range epoch, which changes with each split. It is the id of the group that starts at `end`, or 1 for the
    /// last range.
    pub epoch: u64,
}

impl KeyRange {
    /// Returns the entire key space at its initial epoch.
    pub fn full() -> Self {
        KeyRange { start: Bytes::new(), end: Bytes::new(), epoch: 1 }
    }
    /// Returns whether this range contains all of `[start, end)`.
    pub fn covers(&self, start: &[u8], end: &[u8]) -> bool {
        start >= &self.start[..] && (self.end.is_empty() || (!end.is_empty() && end <= &self.end[..]))
    }

    /// Returns whether this range contains every key that starts with `prefix`.
    pub fn has_prefix(&self, prefix: &[u8]) -> bool {
        self.contains(prefix) && (self.end.is_empty() || !self.end.starts_with(prefix))
    }

    /// Returns the intersection with `[start, end)`, or `None` if it is empty.
    pub fn clip(&self, start: &Bytes, end: &Bytes) -> Option<(Bytes, Bytes)> {
        let start = start.max(&self.start);
        let end = match (end.is_empty(), self.end.is_empty()) {
            (true, _) => &self.end,
            (_, true) => end,
            _ => end.min(&self.end),
        };
        (end.is_empty() || start < end).then(|| (start.clone(), end.clone()))
    }

    /// Returns whether this range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= &self.start[..] && (self.end.is_empty() || key < &self.end[..])
    }
}

/// The name of the record that storaged reports once it has found the data directory to be a copy (MEM-13). Its value
/// is a `RandomId`, which differs for each copy.
pub const COPY_RECORD: &str = "copy";

/// A named, node-local record that storaged persists for consensusd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The record's name, such as `identity` or `formation`.
    pub name: String,
    /// The record's content, which only consensusd decodes.
    pub value: Bytes,
}

/// The metadata of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotMeta {
    /// The last applied entry, if any.
    pub last_applied: Option<LogPosition>,
    /// The log position and encoding of the effective membership.
    pub membership: Option<(LogPosition, Bytes)>,
}

/// Consecutive raw LSM tree entries of a snapshot, in key order. Chunks are sent between nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotChunk {
    /// Raw keys and values of the tree.
    pub entries: Vec<(Bytes, Bytes)>,
    /// The cursor for the next chunk, or `None` if this is the last chunk.
    pub next: Option<Bytes>,
}
