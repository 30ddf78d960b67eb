//! TamperLock messages between the daemons of a node. gatewayd calls consensusd, which queries storaged and other
//! nodes.
//!
//! Since level 4, [`ChainCall`], [`ChainReply`], [`ChainError`] and [`ChainView`] are also sent between nodes, so they
//! follow the rules of [`stable`](super::stable).

use super::stable::tamperlock::{Hash, Head, IntegrityStatus, OperatorOrder, QuarantineCause, SealMark, SignedHead};
pub use super::stable::tamperlock::{Healing, Mismatch};
use super::{GroupId, NodeId, Revision};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A query on a replica's chain. storaged responds immediately from the applied state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChainQuery {
    /// Returns the [`ChainQueryResponse::Head`] of the entire chain, once `min_index` is applied.
    Newest {
        /// An index in the group's log.
        min_index: u64,
    },
    /// Returns the [`ChainQueryResponse::Head`] of a prefix of the chain.
    Head {
        /// Number of leaves in the prefix.
        size: u64,
    },
    /// Returns the leaf index of a write as [`ChainQueryResponse::Found`].
    Find {
        /// The write's revision.
        revision: Revision,
    },
    /// Returns a [`ChainQueryResponse::Inclusion`] proof.
    Inclusion {
        /// The zero-based leaf index.
        leaf: u64,
        /// The size of the tree.
        size: u64,
    },
    /// Returns a [`ChainQueryResponse::Consistency`] proof.
    Consistency {
        /// The size of the older tree.
        from: u64,
        /// The size of the newer tree.
        to: u64,
    },
    /// Returns the first hashes of a tile, as defined by C2SP tlog-tiles, in a [`ChainQueryResponse::Tile`].
    Hashes {
        /// The tile level. Level 0 holds the leaf hashes.
        level: u32,
        /// The tile index within its level.
        tile: u64,
        /// Number of hashes, from 1 to 256.
        width: u64,
    },
    /// Returns the first leaves of a tile, 50 bytes each, in a [`ChainQueryResponse::Tile`].
    Leaves {
        /// The tile index.
        tile: u64,
        /// Number of leaves, from 1 to 256.
        width: u64,
    },
}

/// A proof that a leaf is included in a Merkle tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inclusion {
    /// The zero-based leaf index.
    pub leaf: u64,
    /// The leaf's data.
    pub data: Bytes,
    /// The head of the tree.
    pub head: Head,
    /// The RFC 6962 audit path, from the leaf upwards.
    pub path: Vec<Hash>,
}

/// The response to a [`ChainQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChainQueryResponse {
    /// A tree head.
    Head(Head),
    /// A leaf index.
    Found(u64),
    /// An inclusion proof.
    Inclusion(Inclusion),
    /// A proof that one tree is a prefix of another.
    Consistency {
        /// The older tree.
        from: Head,
        /// The newer tree.
        to: Head,
        /// The RFC 6962 consistency proof.
        path: Vec<Hash>,
    },
    /// Concatenated hashes or leaves.
    Tile(Bytes),
}

/// An error from a chain query or call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ChainError {
    /// The group's format level is too low for a chain.
    #[error("the cluster has no chain yet")]
    Off,
    /// This node's replica is in quarantine.
    #[error("this node's replica is in quarantine: {0}")]
    Quarantined(String),
    /// The request refers to entries that this node has not applied yet.
    #[error("the request is beyond the end of the chain, which has {size} leaves on this node")]
    NotReached {
        /// The size of the chain on this node.
        size: u64,
    },
    /// The required leaves were pruned to stay within `storage.proofs_bytes`.
    #[error("this node has pruned all leaves before leaf {oldest}")]
    Pruned {
        /// The oldest retained leaf.
        oldest: u64,
    },
    /// The revision is older than the chain.
    #[error("the revision predates the chain, which starts at revision {since}")]
    BeforeChain {
        /// The revision of the first leaf.
        since: Revision,
    },
    /// No write has this revision.
    #[error("no write has this revision")]
    NoSuchWrite,
    /// The query or order is invalid for the given reason.
    #[error("{0}")]
    Invalid(String),
    /// No majority has signed. The message lists the nodes that did not sign, with the reasons.
    #[error("{0}")]
    NoQuorum(String),
    /// The replica is not running, storaged has failed, or a node is unreachable. A retry may succeed.
    #[error("{0}")]
    NotReady(String),
    /// Too many calls are pending.
    #[error("too many proof requests are pending")]
    Overloaded,
}

/// A TamperLock request from gatewayd. It waits up to half a second for entries that this node has not applied yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChainCall {
    /// Runs a query on this node only. The response is [`ChainReply::Query`].
    Query(ChainQuery),
    /// Requests a [`ChainReply::Checkpoint`] that covers a log index. It is signed by every voter that responds
    /// promptly, and by at least a majority.
    Checkpoint {
        /// The index to cover. Pass a read index to include all acknowledged writes.
        min_index: u64,
    },
    /// Requests the [`ChainReply::Receipt`] for a write.
    Receipt {
        /// The write's revision.
        revision: Revision,
    },
    /// Forwards an operator's order to a replica. The response is [`ChainReply::Done`].
    Order {
        /// The replica's node, which may be this node.
        node: NodeId,
        /// The order to execute.
        order: OperatorOrder,
    },
}

/// A voter's key and signature in a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signer {
    /// The voter.
    pub node: NodeId,
    /// The node's Ed25519 public key, or empty if unknown.
    pub public_key: Bytes,
    /// The signature, or `None` if the voter has not signed.
    pub signature: Option<Bytes>,
}

/// A head that a majority of the voters has signed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cosigned {
    /// The signed head.
    pub head: Head,
    /// All voters.
    pub signers: Vec<Signer>,
}

/// The reply to a [`ChainCall`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChainReply {
    /// storaged's response to a query.
    Query(ChainQueryResponse),
    /// A checkpoint.
    Checkpoint(Cosigned),
    /// A write's inclusion proof and the checkpoint that it refers to.
    Receipt(Inclusion, Cosigned),
    /// The order was accepted.
    Done,
}

/// The chain metadata in a replica's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainState {
    /// The log index of leaf 0.
    pub first_index: u64,
    /// The revision of leaf 0.
    pub since: Revision,
    /// The head that covers all applied entries.
    pub head: Head,
    /// The first leaf that is not pruned.
    pub oldest_leaf: u64,
    /// The last seal that was applied.
    pub seal: Option<SealMark>,
}

/// A replica's chain state and integrity status, as reported by storaged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainStatus {
    /// The id of the replica's LSM tree, which changes whenever a snapshot is installed.
    pub tree: u64,
    /// The chain state, or `None` if there is no chain yet or the tree cannot be opened.
    pub chain: Option<ChainState>,
    /// Whether the replica is computing a seal.
    pub is_sealing: bool,
    /// Whether the disk was too full for a snapshot that the replica still needs.
    pub lacks_space: bool,
    /// The replica's integrity status.
    pub integrity: IntegrityStatus,
}

/// An update that consensusd makes to a replica's [`IntegrityStatus`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IntegrityChange {
    /// Quarantines the replica, unless it is already in quarantine.
    Quarantine(QuarantineCause),
    /// Records that a seal has confirmed the replica's state.
    Confirm,
    /// Executes an operator's order.
    Order(OperatorOrder),
    /// Deletes the replica's state and quarantines it, so that a snapshot fits on the disk (TL-10).
    Discard {
        /// The size of the chain that a majority has exceeded. The change is rejected if the replica has another.
        size: u64,
    },
}

/// The result of this node's comparison of a replica's chain with the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Agreement {
    /// The chains match up to the length of the shorter one.
    Equal,
    /// The chains match, but the replica is missing entries that are several seconds old.
    Behind,
    /// The replica differs from the majority, or there is no majority.
    Differs,
    /// The replica is in quarantine.
    Quarantined,
    /// The replica has not recently sent a head that could be compared.
    Unknown,
}

/// A replica in a [`ChainView`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaChain {
    /// The replica's node.
    pub node: NodeId,
    /// Whether the replica is a voter. Only voters count towards a majority.
    pub is_voter: bool,
    /// The node's Ed25519 public key, or empty if unknown.
    pub public_key: Bytes,
    /// The result of the comparison with the other replicas.
    pub agreement: Agreement,
    /// The replica's latest head.
    pub head: Option<SignedHead>,
    /// The root of the last seal that the replica computed.
    pub seal: Option<SignedHead>,
    /// Whether the replica is computing a seal.
    pub is_sealing: bool,
    /// The last reported integrity status, or the default if none was reported.
    pub integrity: IntegrityStatus,
    /// The repair progress, while the replica is in quarantine.
    pub healing: Option<Healing>,
}

impl ReplicaChain {
    /// Creates the entry for a replica that has not reported anything.
    pub fn unknown(node: NodeId, is_voter: bool) -> ReplicaChain {
        ReplicaChain {
            node,
            is_voter,
            public_key: Bytes::new(),
            agreement: Agreement::Unknown,
            head: None,
            seal: None,
            is_sealing: false,
            integrity: IntegrityStatus::default(),
            healing: None,
        }
    }
}

/// A group's chain, as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainView {
    /// The group.
    pub group: GroupId,
    /// This node's chain state, or `None` if its tree cannot be opened.
    pub chain: Option<ChainState>,
    /// All replicas, including the local one, ordered by node.
    pub replicas: Vec<ReplicaChain>,
    /// The divergence between serving replicas, or `None` if they agree.
    pub mismatch: Option<Mismatch>,
}

impl ChainView {
    /// Returns whether nothing is known about any replica.
    pub fn is_unknown(&self) -> bool {
        let mut replicas = self.replicas.iter();
        self.chain.is_none() && replicas.all(|it| *it == ReplicaChain::unknown(it.node, it.is_voter))
    }
}
