//! The chain data that replicas store and exchange (docs/formats/tamperlock.md). Since level 2.

use crate::wire::{NodeId, Revision};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The format level from which a group has a chain. The entry that raises the group to this level is the first leaf.
pub const CHAIN_LEVEL: u32 = 2;

/// A SHA-256 hash.
pub type Hash = [u8; 32];

/// The root of a chain at a given size. For a seal, it is the root of the state when the chain had that size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Head {
    /// The number of leaves.
    pub size: u64,
    /// The root hash.
    pub root: Hash,
}

/// A head with one node's signature over its checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedHead {
    /// The signed head.
    pub head: Head,
    /// The Ed25519 signature.
    pub signature: Bytes,
}

/// The position of a seal in its chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealMark {
    /// The size of the chain, including the seal's leaf.
    pub size: u64,
    /// The seal's revision, which encodes its time.
    pub revision: Revision,
    /// The `size` of the previous seal, or 0 if there is none.
    pub previous: u64,
}

/// The point at which replicas diverge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Difference {
    /// The replicas disagree on the effect of a log entry.
    Chain {
        /// The first leaf that differs.
        leaf: u64,
        /// The log index of the leaf's entry.
        index: u64,
        /// The leaf's revision. This is `None` if leaves were pruned or the replica did not respond, in which case the
        /// divergence may also be at a later leaf.
        revision: Option<Revision>,
    },
    /// The replicas' states differ at a seal.
    Seal(SealMark),
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Difference::Chain { leaf, index, revision: Some(revision) } => {
                write!(f, "starting at revision {revision} (leaf {leaf}, log entry {index})")
            }
            Difference::Chain { leaf, index, .. } => {
                write!(f, "starting at or after leaf {leaf} (log entry {index})")
            }
            Difference::Seal(seal) => {
                write!(f, "in the data at the seal of revision {}", seal.revision)
            }
        }
    }
}

/// The reason why a replica is in quarantine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "EncodedCause", into = "EncodedCause")]
pub enum QuarantineCause {
    /// The replica's files are corrupt. The message names the file.
    Damaged(String),
    /// The replica diverges from the majority.
    Outvoted(Difference),
    /// An operator requested a rebuild.
    Ordered,
    /// The replica's outdated state was deleted, because a snapshot did not fit beside it (TL-10).
    Discarded,
    /// The replica has committed entries that the others lack, because they were rolled back (TL-9).
    Forked,
}

/// The causes that release 0.4 can decode. A later cause is encoded as damage with one of the fixed messages below.
#[derive(Serialize, Deserialize)]
enum EncodedCause {
    Damaged(String),
    Outvoted(Difference),
    Ordered,
}

const DISCARDED: &str = "its outdated data was discarded to make room for a snapshot";
const FORKED: &str = "it has committed entries that the other replicas lack";

impl From<QuarantineCause> for EncodedCause {
    fn from(cause: QuarantineCause) -> EncodedCause {
        match cause {
            QuarantineCause::Damaged(message) => EncodedCause::Damaged(message),
            QuarantineCause::Outvoted(difference) => EncodedCause::Outvoted(difference),
            QuarantineCause::Ordered => EncodedCause::Ordered,
            QuarantineCause::Discarded => EncodedCause::Damaged(DISCARDED.into()),
            QuarantineCause::Forked => EncodedCause::Damaged(FORKED.into()),
        }
    }
}

impl From<EncodedCause> for QuarantineCause {
    fn from(cause: EncodedCause) -> QuarantineCause {
        match cause {
            EncodedCause::Damaged(message) if message == DISCARDED => QuarantineCause::Discarded,
            EncodedCause::Damaged(message) if message == FORKED => QuarantineCause::Forked,
            EncodedCause::Damaged(message) => QuarantineCause::Damaged(message),
            EncodedCause::Outvoted(difference) => QuarantineCause::Outvoted(difference),
            EncodedCause::Ordered => QuarantineCause::Ordered,
        }
    }
}

impl QuarantineCause {
    /// Returns the point at which the replica diverges from the majority, if that is the cause.
    pub fn difference(&self) -> Option<Difference> {
        match self {
            QuarantineCause::Outvoted(difference) => Some(*difference),
            _ => None,
        }
    }
}

impl fmt::Display for QuarantineCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            QuarantineCause::Damaged(message) => write!(f, "its files are damaged: {message}"),
            QuarantineCause::Outvoted(at) => write!(f, "it differs from the majority {at}"),
            QuarantineCause::Ordered => write!(f, "an operator requested a rebuild"),
            QuarantineCause::Discarded => f.write_str(DISCARDED),
            QuarantineCause::Forked => f.write_str(FORKED),
        }
    }
}

/// An operator's order to rebuild a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebuildOrder {
    /// The node whose replica the operator trusts, or `None` to use a node from an agreeing majority.
    pub from: Option<NodeId>,
}

/// The quarantine of a replica. A quarantined replica does not apply entries, serve reads or send snapshots. It still
/// votes and stores the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quarantine {
    /// The reason for the quarantine.
    pub cause: QuarantineCause,
    /// The start of the quarantine, by the node's wall clock.
    pub since_unix_ms: u64,
    /// The operator's rebuild order, if one was given.
    pub order: Option<RebuildOrder>,
}

/// A record of a replica's most recent rebuild.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebuilt {
    /// The quarantine that the rebuild resolved.
    pub quarantine: Quarantine,
    /// The time of the rebuild, by the node's wall clock.
    pub unix_ms: u64,
    /// The source node, or `None` if the state came from a snapshot sent by the leader.
    pub from: Option<NodeId>,
    /// The `N` in `state/suspect-N`, the folder in the data directory that holds the old files.
    pub suspect: u64,
}

/// Describes how far a replica's state can be trusted. It is local to the replica and stored in the manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IntegrityStatus {
    /// Whether the group has other replicas to rebuild from. If it has none, corruption makes the node exit.
    pub has_peers: bool,
    /// Whether the state came from another node and no seal has confirmed it yet. Such a replica does not count towards
    /// outvoting another (TL-3).
    pub is_unconfirmed: bool,
    /// The version of the executable that applies entries.
    pub version: String,
    /// The size of the chain when `version` started applying entries.
    pub version_since: u64,
    /// The last seal that the replica computed.
    pub seal: Option<Head>,
    /// The current quarantine, or `None` if the replica is serving.
    pub quarantine: Option<Quarantine>,
    /// The most recent rebuild, if any.
    pub rebuilt: Option<Rebuilt>,
}

impl IntegrityStatus {
    /// Whether the replica is in quarantine for `cause`.
    pub fn is_quarantined_as(&self, cause: &QuarantineCause) -> bool {
        self.quarantine.as_ref().is_some_and(|quarantine| quarantine.cause == *cause)
    }
}

/// An operator's instruction to a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperatorOrder {
    /// Quarantines the replica and rebuilds it from another one.
    Rebuild(RebuildOrder),
    /// Releases the replica from quarantine with its state unchanged.
    Release,
}

/// The repair progress of a quarantined replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Healing {
    /// The replica is receiving a snapshot.
    Copying {
        /// The source node.
        from: NodeId,
        /// Number of bytes received so far.
        bytes: u64,
    },
    /// The repair resumes automatically once the given condition clears. The text has no final full stop.
    Waiting(String),
    /// The repair needs an operator for the given reason. The text has no final full stop.
    NeedsOperator(String),
}

/// A divergence between replicas that are still serving.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mismatch {
    /// The point at which replicas diverge.
    pub difference: Difference,
    /// The nodes that differ from the majority, which enter quarantine within seconds. Without a majority, this lists
    /// all compared nodes.
    pub nodes: Vec<NodeId>,
    /// Whether a majority agrees. If not, no replica is quarantined and an operator must decide.
    pub has_majority: bool,
}
