//! What replicas tell and ask each other of their chains. Sent only in a group that has one, where all nodes know level 2.

use bytes::Bytes;
use mareedb_ipc::wire::lasting::log::{SnapshotChunk, SnapshotMeta};
use mareedb_ipc::wire::lasting::tamperlock::{Difference, Order, SignedHead, Standing};
use mareedb_ipc::wire::tamperlock::{Cosigned, Healing, Mismatch};
use mareedb_ipc::wire::{GroupId, NodeId, RandomId, WireError, decode_first, encode};
use serde::{Deserialize, Serialize};

/// A replica's report, sent to all others once a second. Later versions add fields at the end, which earlier ones ignore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainReport {
    /// The replica's group.
    pub group: GroupId,
    /// The group's voters, for a replica whose tree cannot be opened, and so does not know them.
    pub voters: Vec<NodeId>,
    /// The head of its chain; `None`: its tree cannot be opened.
    pub head: Option<SignedHead>,
    /// The last seal that it has computed.
    pub seal: Option<SignedHead>,
    /// Whether it computes a seal.
    pub is_sealing: bool,
    /// How far it is to be trusted.
    pub standing: Standing,
    /// Set while it is in quarantine.
    pub healing: Option<Healing>,
    /// What it has found among the replicas that serve.
    pub mismatch: Option<Mismatch>,
}

impl ChainReport {
    /// The report as a frame has it.
    pub fn encode(&self) -> Bytes {
        encode(self).into()
    }

    /// Decodes a report, and ignores what a later version adds.
    ///
    /// # Errors
    /// The bytes are none.
    pub fn decode(bytes: &[u8]) -> Result<ChainReport, WireError> {
        decode_first(bytes).map(|(report, _)| report)
    }

    /// Whether the replica serves.
    pub fn is_sound(&self) -> bool {
        self.standing.quarantine.is_none()
    }

    /// Where a majority has outvoted the replica, if that is why it is in quarantine.
    pub fn outvoted_at(&self) -> Option<Difference> {
        self.standing.quarantine.as_ref()?.cause.difference()
    }
}

/// A request to another node about a group's chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChainRequest {
    /// Asks for its signed root of the first leaves. It waits a moment for leaves that it has not applied yet.
    Root {
        /// How many.
        size: u64,
    },
    /// Opens a copy of its state, for a rebuild.
    OpenCopy,
    /// Reads the next part of a copy. May be repeated.
    ReadCopy {
        /// Handle from `Opened`.
        copy: RandomId,
        /// `next` of the part before; empty at first.
        cursor: Bytes,
    },
    /// Closes a copy.
    CloseCopy {
        /// Handle from `Opened`.
        copy: RandomId,
    },
    /// Passes an operator's order on.
    Order(Order),
    /// To the meta group's replica: asks to countersign a partition's head. Since level 4.
    Countersign {
        /// The partition.
        group: GroupId,
        /// The head, with the signatures of its replicas.
        signed: Cosigned,
    },
}

/// The response to a [`ChainRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChainResponse {
    /// To `Root`.
    Root {
        /// The root.
        signed: SignedHead,
        /// [`Standing::is_unconfirmed`].
        is_unconfirmed: bool,
    },
    /// To `Root`: the leaves that it needs are pruned.
    Pruned,
    /// To `OpenCopy`.
    Opened {
        /// Handle for `ReadCopy`.
        copy: RandomId,
        /// What the copy holds.
        meta: SnapshotMeta,
        /// The size of its chain.
        size: u64,
    },
    /// To `ReadCopy`.
    Part(SnapshotChunk),
    /// To `CloseCopy` and `Order`.
    Done,
    /// To `Countersign`: its signature.
    Countersigned(Bytes),
}
