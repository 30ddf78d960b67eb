//! What lies in a log and in snapshots, between nodes too.

use crate::wire::LogPosition;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// What an entry of a raft log carries. On disk and between nodes: variants are only added at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryBody {
    /// A new leader's blank entry.
    Blank,
    /// A stamped command (see [`super::command`]).
    Normal(#[serde(with = "crate::wire::large")] Bytes),
    /// A membership: bytes that only consensusd understands.
    Membership(Bytes),
    /// The end of a block in BFT mode, with its certificate: bytes that only consensusd understands, and that differ from node to node.
    /// Since level 2.
    Block(Bytes),
}

impl EntryBody {
    /// Bytes of what it carries.
    pub fn payload_bytes(&self) -> usize {
        match self {
            EntryBody::Blank => 0,
            EntryBody::Normal(bytes) | EntryBody::Membership(bytes) | EntryBody::Block(bytes) => bytes.len(),
        }
    }
}

/// One entry of a raft log. On disk and between nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// Its place.
    pub position: LogPosition,
    /// What it carries.
    pub body: EntryBody,
}

/// A part of the key space, `[start, end)`; an empty `end` is the end of the key space.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange {
    /// First key.
    pub start: Bytes,
    /// First key beyond; empty: no bound.
    pub end: Bytes,
    /// The id of the group that begins at `end`, which changes with each split; 1 for the last one.
    pub epoch: u64,
}

impl KeyRange {
    /// The whole key space in its first epoch.
    pub fn whole() -> Self {
        KeyRange { start: Bytes::new(), end: Bytes::new(), epoch: 1 }
    }
    /// Whether all of `[start, end)` lies in the range.
    pub fn covers(&self, start: &[u8], end: &[u8]) -> bool {
        start >= &self.start[..] && (self.end.is_empty() || (!end.is_empty() && end <= &self.end[..]))
    }

    /// Whether all keys with this prefix lie in the range.
    pub fn has_prefix(&self, prefix: &[u8]) -> bool {
        self.contains(prefix) && (self.end.is_empty() || !self.end.starts_with(prefix))
    }

    /// The part of `[start, end)` that lies in the range; `None`: no key does.
    pub fn clip(&self, start: &Bytes, end: &Bytes) -> Option<(Bytes, Bytes)> {
        let start = start.max(&self.start);
        let end = match (end.is_empty(), self.end.is_empty()) {
            (true, _) => &self.end,
            (_, true) => end,
            _ => end.min(&self.end),
        };
        (end.is_empty() || start < end).then(|| (start.clone(), end.clone()))
    }

    /// Whether `key` lies in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= &self.start[..] && (self.end.is_empty() || key < &self.end[..])
    }
}

/// A named record of the node, kept by storaged for consensusd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// Its name, for example `identity` or `formation`.
    pub name: String,
    /// Its bytes, which only consensusd understands.
    pub value: Bytes,
}

/// What a snapshot holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotMeta {
    /// Last applied entry; `None`: nothing was.
    pub last_applied: Option<LogPosition>,
    /// The membership in force: where its entry stands, and its bytes.
    pub membership: Option<(LogPosition, Bytes)>,
}

/// A run of a snapshot's raw tree entries, in key order. Between nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotChunk {
    /// Raw keys and values of the tree.
    pub entries: Vec<(Bytes, Bytes)>,
    /// Cursor of the next chunk; `None`: this was the last.
    pub next: Option<Bytes>,
}
