//! What replicas store and tell each other of their chains (docs/formats/tamperlock.md). Since level 2.

use crate::wire::{NodeId, Revision};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The level from which on a group has a chain. The entry that raises it is the first leaf.
pub const CHAIN_LEVEL: u32 = 2;

/// A SHA-256 hash.
pub type Hash = [u8; 32];

/// The root of a chain at some size. Of a seal: the root of the state when the chain had that size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Head {
    /// The number of leaves.
    pub size: u64,
    /// The root.
    pub root: Hash,
}

/// A head with a node's signature of its checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedHead {
    /// What is signed.
    pub head: Head,
    /// Ed25519.
    pub signature: Bytes,
}

/// Where a seal stands in its chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealMark {
    /// The size of the chain with the seal's leaf.
    pub size: u64,
    /// The seal's revision, which tells its time.
    pub revision: Revision,
    /// `size` of the seal before it; 0: there is none.
    pub previous: u64,
}

/// Where replicas differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Difference {
    /// In what an entry did.
    Chain {
        /// The first leaf that differs.
        leaf: u64,
        /// The index of its entry in the log.
        index: u64,
        /// Its revision. `None`: it is this leaf or a later one, since leaves are pruned or the replica does not answer.
        revision: Option<Revision>,
    },
    /// In their states at a seal.
    Seal(SealMark),
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Difference::Chain { leaf, index, revision: Some(revision) } => {
                write!(f, "from the write of revision {revision} on (leaf {leaf}, log entry {index})")
            }
            Difference::Chain { leaf, index, .. } => {
                write!(f, "from leaf {leaf} (log entry {index}) or a later one on")
            }
            Difference::Seal(seal) => {
                write!(f, "in the data at the seal of revision {}", seal.revision)
            }
        }
    }
}

/// Why a replica is in quarantine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QuarantineCause {
    /// Its files are not what it wrote. The text names the file.
    Damaged(String),
    /// A majority agrees on something else.
    Outvoted(Difference),
    /// An operator has asked for a rebuild.
    Ordered,
}

impl QuarantineCause {
    /// Where the replica differs from the majority, if that is the cause.
    pub fn difference(&self) -> Option<Difference> {
        match self {
            QuarantineCause::Outvoted(difference) => Some(*difference),
            QuarantineCause::Damaged(_) | QuarantineCause::Ordered => None,
        }
    }
}

impl fmt::Display for QuarantineCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            QuarantineCause::Damaged(what) => write!(f, "its files are damaged: {what}"),
            QuarantineCause::Outvoted(at) => write!(f, "it differs from the majority {at}"),
            QuarantineCause::Ordered => write!(f, "an operator has asked for a rebuild"),
        }
    }
}

/// An operator's order to rebuild a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebuildOrder {
    /// The node whose copy the operator trusts. `None`: one of a majority that agrees.
    pub from: Option<NodeId>,
}

/// A replica in quarantine applies nothing, serves no read and sends no snapshot. It still votes, and stores the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quarantine {
    /// Why.
    pub cause: QuarantineCause,
    /// Since when, by its own wall clock.
    pub since_unix_ms: u64,
    /// Set once an operator has asked for a rebuild.
    pub order: Option<RebuildOrder>,
}

/// The last rebuild of a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebuilt {
    /// The quarantine that it ended.
    pub quarantine: Quarantine,
    /// When, by the node's own wall clock.
    pub unix_ms: u64,
    /// Whose copy it got. `None`: the leader's, as a snapshot.
    pub from: Option<NodeId>,
    /// The old files are kept in the data directory's `state/suspect-N`, with this number.
    pub suspect: u64,
}

/// How far a replica's state is to be trusted. It is the replica's own, and kept in the manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// Whether the group has other replicas to rebuild this one from. Without them damage ends the node.
    pub has_peers: bool,
    /// Whether the state came from another node, and no seal has confirmed it since: then it outvotes nobody (TL-3).
    pub is_unconfirmed: bool,
    /// The version of the executable that applies entries.
    pub version: String,
    /// The size of the chain when that version began to.
    pub version_since: u64,
    /// The last seal that it has computed.
    pub seal: Option<Head>,
    /// `None`: it serves.
    pub quarantine: Option<Quarantine>,
    /// `None`: it was never rebuilt.
    pub rebuilt: Option<Rebuilt>,
}

/// What an operator asks of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// Go into quarantine, and get a new copy.
    Rebuild(RebuildOrder),
    /// Leave the quarantine with the state as it is.
    Release,
}

/// What a replica in quarantine does about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Healing {
    /// It gets a copy.
    Copying {
        /// From whom.
        from: NodeId,
        /// Received so far.
        bytes: u64,
    },
    /// It goes on by itself when this has passed: a text without a full stop.
    Waiting(String),
    /// It waits for an operator, for this reason: a text without a full stop.
    NeedsOperator(String),
}

/// Replicas that serve, and differ.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mismatch {
    /// Where.
    pub difference: Difference,
    /// Those that differ from the majority, and go into quarantine within seconds. Without a majority: all that were compared.
    pub nodes: Vec<NodeId>,
    /// `false`: nobody is touched, and an operator has to decide.
    pub has_majority: bool,
}
