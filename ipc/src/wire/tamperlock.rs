//! TamperLock between the daemons of a node: gatewayd asks consensusd, which asks storaged and the other nodes.
//!
//! Since level 4 [`ChainCall`], [`ChainReply`], [`ChainError`] and [`ChainView`] also go between the nodes: they are [`lasting`](super::lasting).

use super::lasting::tamperlock::{Hash, Head, Order, QuarantineCause, SealMark, SignedHead, Standing};
pub use super::lasting::tamperlock::{Healing, Mismatch};
use super::{GroupId, NodeId, Revision};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// What a replica's chain is asked. storaged answers at once, from what is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChainQuery {
    /// [`ChainAnswer::Head`] of all leaves, once this log index is applied.
    Newest {
        /// An index in the group's log.
        min_index: u64,
    },
    /// [`ChainAnswer::Head`] of the first leaves.
    Head {
        /// How many.
        size: u64,
    },
    /// [`ChainAnswer::Found`]: the leaf of a write.
    Find {
        /// The write's revision.
        revision: Revision,
    },
    /// [`ChainAnswer::Inclusion`].
    Inclusion {
        /// The number of the leaf, from 0.
        leaf: u64,
        /// The size of the tree.
        size: u64,
    },
    /// [`ChainAnswer::Consistency`].
    Consistency {
        /// The size of the older tree.
        from: u64,
        /// The size of the newer one.
        to: u64,
    },
    /// [`ChainAnswer::Tile`]: the first hashes of a tile, as in C2SP's tlog-tiles.
    Hashes {
        /// 0: hashes of leaves.
        level: u32,
        /// The number of the tile in its level.
        tile: u64,
        /// How many, 1 to 256.
        width: u64,
    },
    /// [`ChainAnswer::Tile`]: the first leaves of a tile, of 50 bytes each.
    Leaves {
        /// The number of the tile.
        tile: u64,
        /// How many, 1 to 256.
        width: u64,
    },
}

/// The proof that a leaf is in a tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inclusion {
    /// The number of the leaf.
    pub leaf: u64,
    /// Its data.
    pub data: Bytes,
    /// The tree.
    pub head: Head,
    /// The hashes of RFC 6962, from the leaf upwards.
    pub path: Vec<Hash>,
}

/// The answer to a [`ChainQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChainAnswer {
    /// A root.
    Head(Head),
    /// The number of a leaf.
    Found(u64),
    /// A proof of inclusion.
    Inclusion(Inclusion),
    /// The proof that one tree begins with another one.
    Consistency {
        /// The older tree.
        from: Head,
        /// The newer one.
        to: Head,
        /// The hashes of RFC 6962.
        path: Vec<Hash>,
    },
    /// Hashes or leaves, one after the other.
    Tile(Bytes),
}

/// Why a chain gives no answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ChainError {
    /// The group's level is too low.
    #[error("the cluster keeps no chain yet")]
    Off,
    /// This node's replica is in quarantine.
    #[error("this node's copy is in quarantine: {0}")]
    Quarantined(String),
    /// More is asked for than is applied here.
    #[error("the chain has {size} leaves on this node, and more are asked for")]
    NotReached {
        /// Its size.
        size: u64,
    },
    /// Leaves that are needed are beyond `storage.proofs_bytes`.
    #[error("this node keeps no leaves before leaf {oldest}")]
    Pruned {
        /// The first leaf that is kept.
        oldest: u64,
    },
    /// The revision is older than the chain.
    #[error("the chain begins later, with revision {since}")]
    BeforeChain {
        /// The revision of the first leaf.
        since: Revision,
    },
    /// No write has this revision.
    #[error("no write has this revision")]
    NoSuchWrite,
    /// The question or order makes no sense, for this reason.
    #[error("{0}")]
    Invalid(String),
    /// No majority has signed; the text says who has not, and why.
    #[error("{0}")]
    NoQuorum(String),
    /// The replica does not run, storaged has failed, or a node is not reached. It may work in a moment.
    #[error("{0}")]
    NotReady(String),
    /// Too many calls are open.
    #[error("too many requests for proofs wait")]
    Overloaded,
}

/// A call of gatewayd. What is not applied on this node yet is awaited for half a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChainCall {
    /// [`ChainReply::Answer`], by this node alone.
    Query(ChainQuery),
    /// [`ChainReply::Checkpoint`] that covers a log index. Each voter that answers soon has signed it, and a majority at least.
    Checkpoint {
        /// A read index, for a checkpoint with all acknowledged writes.
        min_index: u64,
    },
    /// [`ChainReply::Receipt`] of a write.
    Receipt {
        /// The write's revision.
        revision: Revision,
    },
    /// [`ChainReply::Done`]: passes an order on to a node's replica.
    Order {
        /// This node or another one.
        node: NodeId,
        /// What it is to do.
        order: Order,
    },
}

/// A voter's part in a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signer {
    /// The voter.
    pub node: NodeId,
    /// Its Ed25519 key; empty: not known.
    pub public_key: Bytes,
    /// `None`: it has not signed.
    pub signature: Option<Bytes>,
}

/// A head that a majority of the voters has signed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cosigned {
    /// What is signed.
    pub head: Head,
    /// All voters.
    pub signers: Vec<Signer>,
}

/// The reply to a [`ChainCall`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChainReply {
    /// What storaged has answered.
    Answer(ChainAnswer),
    /// A checkpoint.
    Checkpoint(Cosigned),
    /// The leaf of a write in the tree of a checkpoint.
    Receipt(Inclusion, Cosigned),
    /// The order is taken.
    Done,
}

/// What a replica's state says of its chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainState {
    /// The log index of leaf 0.
    pub first_index: u64,
    /// The revision of leaf 0.
    pub since: Revision,
    /// The head of all that is applied.
    pub head: Head,
    /// The first leaf that is not pruned.
    pub oldest_leaf: u64,
    /// The last seal that was applied.
    pub seal: Option<SealMark>,
}

/// A replica, as storaged reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainStatus {
    /// The number of its tree, which changes with each snapshot that is installed.
    pub tree: u64,
    /// `None`: there is no chain yet, or the tree cannot be opened.
    pub chain: Option<ChainState>,
    /// Whether it computes a seal.
    pub is_sealing: bool,
    /// How far it is to be trusted.
    pub standing: Standing,
}

/// What consensusd changes of a replica's [`Standing`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StandingChange {
    /// It goes into quarantine, unless it is there.
    Quarantine(QuarantineCause),
    /// A seal has confirmed its state.
    Confirm,
    /// An operator says so.
    Order(Order),
}

/// How a replica's chain compares with the others, as this node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Agreement {
    /// Equal, as far as both have come.
    Equal,
    /// Equal, but it lacks entries that are some seconds old.
    Behind,
    /// It differs from the majority, or there is none.
    Differs,
    /// It is in quarantine.
    Quarantined,
    /// It has sent no head lately, or none that could be compared.
    Unknown,
}

/// A replica in a [`ChainView`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaChain {
    /// Its node.
    pub node: NodeId,
    /// Whether it votes in the group. Only voters count for a majority.
    pub is_voter: bool,
    /// The node's Ed25519 key; empty: not known.
    pub public_key: Bytes,
    /// How it compares.
    pub agreement: Agreement,
    /// Its last head.
    pub head: Option<SignedHead>,
    /// Its root of the last seal that it has computed.
    pub seal: Option<SignedHead>,
    /// Whether it computes a seal.
    pub is_sealing: bool,
    /// As it has last told; the default if it never has.
    pub standing: Standing,
    /// Set while it is in quarantine.
    pub healing: Option<Healing>,
}

impl ReplicaChain {
    /// One of which nothing is known.
    pub fn unheard(node: NodeId, is_voter: bool) -> ReplicaChain {
        ReplicaChain {
            node,
            is_voter,
            public_key: Bytes::new(),
            agreement: Agreement::Unknown,
            head: None,
            seal: None,
            is_sealing: false,
            standing: Standing::default(),
            healing: None,
        }
    }
}

/// A group's chain, as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainView {
    /// The group.
    pub group: GroupId,
    /// This node's chain; `None`: its tree cannot be opened.
    pub chain: Option<ChainState>,
    /// All replicas, this node's too, in the order of their nodes.
    pub replicas: Vec<ReplicaChain>,
    /// `None`: those that serve agree.
    pub mismatch: Option<Mismatch>,
}

impl ChainView {
    /// Whether nothing is known of any replica.
    pub fn is_unheard(&self) -> bool {
        let mut replicas = self.replicas.iter();
        self.chain.is_none() && replicas.all(|it| *it == ReplicaChain::unheard(it.node, it.is_voter))
    }
}
