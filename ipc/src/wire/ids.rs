//! Identifiers and log positions.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Identifies a replication group. Group 0 is the meta group, and data groups start at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GroupId(pub u32);

/// The meta group, which stores members, ids, range descriptors and settings.
pub const META_GROUP: GroupId = GroupId(0);
/// The first data group, which holds the whole key space until it is split.
pub const FIRST_DATA_GROUP: GroupId = GroupId(1);

/// The group that holds the key space of the etcd API. It is never split, and native keys are never routed to it.
pub const ETCD_GROUP: GroupId = GroupId(1 << 30);

/// The bit that marks a group id as a journal.
const JOURNAL_BIT: u32 = 1 << 31;

impl GroupId {
    /// Returns the id of this group's BFT journal, a log without a state machine that records what this node has seen
    /// and signed.
    pub const fn journal(self) -> GroupId {
        GroupId(self.0 | JOURNAL_BIT)
    }

    /// Returns whether this id refers to a journal. See [`GroupId::journal`].
    pub fn is_journal(self) -> bool {
        self.0 & JOURNAL_BIT != 0
    }

    /// Returns whether this is the group of the etcd API.
    pub fn is_etcd(self) -> bool {
        self == ETCD_GROUP
    }

    /// Returns whether this is the meta group.
    pub fn is_meta(self) -> bool {
        self == META_GROUP
    }

    /// Returns the name by which operators refer to a partition: its number, or `etcd`.
    pub fn label(self) -> String {
        if self.is_etcd() { "etcd".into() } else { self.0.to_string() }
    }
}
impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            META_GROUP => f.write_str("the meta group"),
            ETCD_GROUP => f.write_str("the etcd group"),
            GroupId(id) if self.is_journal() => write!(f, "the journal of {}", GroupId(id & !JOURNAL_BIT)),
            GroupId(id) => write!(f, "partition {id}"),
        }
    }
}

/// Identifies a replica. Ids are allocated per placement and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicaId(pub u64);
impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}", self.0)
    }
}

/// A node's internal id; never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeId(pub u64);
impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0)
    }
}

/// A random 128-bit id that is never reused. It identifies clusters, incarnations, link generations and supervisor
/// runs.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RandomId(pub u128);
impl RandomId {
    /// Generates an id from the kernel's random source.
    ///
    /// # Panics
    /// Panics if the random source fails, which does not happen on Linux after boot.
    pub fn generate() -> Self {
        let mut bytes = [0u8; 16];
        crate::world::fill_random(&mut bytes);
        RandomId(u128::from_le_bytes(bytes))
    }
    /// Derives an id with `node` in its upper 32 bits. In BFT mode, a node may use only session ids that it owns in
    /// this way (BFT-10).
    #[must_use]
    pub fn owned_by(self, node: NodeId) -> Self {
        RandomId(u128::from(node.0) << 96 | self.0 >> 32)
    }

    /// Returns the node id embedded by [`RandomId::owned_by`].
    pub fn owner(self) -> NodeId {
        NodeId((self.0 >> 96) as u64)
    }

    /// Parses 32 hexadecimal digits, as printed by [`fmt::Display`].
    pub fn parse(text: &str) -> Option<Self> {
        if text.len() != 32 {
            return None;
        }
        u128::from_str_radix(text, 16).ok().map(RandomId)
    }
}
impl fmt::Display for RandomId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}
impl fmt::Debug for RandomId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The term and index of an entry in a group's log. Index 0 holds the initial membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LogPosition {
    /// Term of the leader that proposed the entry.
    pub term: u64,
    /// Index in the group's log.
    pub index: u64,
}
impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

/// Returns the era of a term. Each recovery of a group starts a new era, which elections alone never reach (REC-6).
pub fn era(term: u64) -> u64 {
    term >> u32::BITS
}

/// A group's durable vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// The latest term that the replica has seen.
    pub term: u64,
    /// The replica that received the vote, or `None` if no vote was cast in this term.
    pub voted_for: Option<ReplicaId>,
    /// Whether a quorum granted the vote, which makes `voted_for` the leader of the term.
    pub committed: bool,
}

/// Uniquely identifies an operation on a log ring by the ring's generation and the end position of its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct OperationId {
    /// Generation of the ring.
    pub generation: RandomId,
    /// Position just past the operation's record.
    pub position: u64,
}

/// A 64-bit hybrid logical timestamp, with Unix milliseconds in the upper 46 bits and a counter in the lower 18.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, Default)]
pub struct Revision(pub u64);
impl Revision {
    /// Width of the counter in bits.
    pub const COUNTER_BITS: u32 = 18;
    /// Returns the earliest revision within a millisecond.
    pub fn from_unix_ms(unix_ms: u64) -> Self {
        Revision(unix_ms << Self::COUNTER_BITS)
    }
    /// Returns the revision's time in Unix milliseconds.
    pub fn unix_ms(self) -> u64 {
        self.0 >> Self::COUNTER_BITS
    }
    /// Returns the next revision.
    pub fn next(self) -> Self {
        Revision(self.0 + 1)
    }
}
impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}
