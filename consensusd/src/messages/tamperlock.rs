//! Reports and requests that replicas exchange about their chains. They are sent only in groups that have a chain,
//! which implies that all nodes support format level 2.

use bytes::Bytes;
use mareedb_ipc::wire::stable::log::{SnapshotChunk, SnapshotMeta};
use mareedb_ipc::wire::stable::tamperlock::{Difference, IntegrityStatus, OperatorOrder, SignedHead};
use mareedb_ipc::wire::tamperlock::{Cosigned, Healing, Mismatch};
use mareedb_ipc::wire::{GroupId, NodeId, RandomId, WireError, decode_first, encode};
use serde::{Deserialize, Serialize};

/// A replica's chain report, sent to all other replicas once per second. Newer versions may append fields, which older
/// versions ignore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainReport {
    /// The replica's group.
    pub group: GroupId,
    /// The group's voters. A receiver that cannot open its tree has no other way to learn them.
    pub voters: Vec<NodeId>,
    /// The head of the replica's chain, or `None` if its tree cannot be opened.
    pub head: Option<SignedHead>,
    /// The last seal that the replica computed.
    pub seal: Option<SignedHead>,
    /// Whether the replica is currently computing a seal.
    pub is_sealing: bool,
    /// The replica's integrity status.
    pub integrity: IntegrityStatus,
    /// The state of the repair. Set while the replica is quarantined.
    pub healing: Option<Healing>,
    /// A mismatch that the sender has detected among the serving replicas.
    pub mismatch: Option<Mismatch>,
}

impl ChainReport {
    /// Encodes the report for a frame.
    pub fn encode(&self) -> Bytes {
        encode(self).into()
    }

    /// Decodes a report, ignoring fields added by newer versions.
    ///
    /// # Errors
    /// Returns an error if the bytes are not a valid report.
    pub fn decode(bytes: &[u8]) -> Result<ChainReport, WireError> {
        decode_first(bytes).map(|(report, _)| report)
    }

    /// Returns whether the replica is serving, that is, not quarantined.
    pub fn is_serving(&self) -> bool {
        self.integrity.quarantine.is_none()
    }

    /// Returns whether the replica is serving and confirmed, computes no seal, and knows of no mismatch.
    pub fn is_settled(&self) -> bool {
        self.is_serving() && !self.is_sealing && !self.integrity.is_unconfirmed && self.mismatch.is_none()
    }

    /// Returns where the replica diverges from the majority, if it was quarantined for being outvoted.
    pub fn outvoted_at(&self) -> Option<Difference> {
        self.integrity.quarantine.as_ref()?.cause.difference()
    }
}

/// A request to another node about a group's chain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChainRequest {
    /// Requests the signed root of the first `size` leaves. The receiver waits briefly for leaves that it has not
    /// applied yet.
    Root {
        /// The number of leaves.
        size: u64,
    },
    /// Opens a snapshot of the receiver's state for a rebuild.
    OpenSnapshot,
    /// Reads the next chunk of a snapshot. Safe to retry.
    ReadSnapshot {
        /// Handle from `Opened`.
        snapshot: RandomId,
        /// The `next` cursor of the previous chunk, or empty for the first chunk.
        cursor: Bytes,
    },
    /// Closes a snapshot.
    CloseSnapshot {
        /// Handle from `Opened`.
        snapshot: RandomId,
    },
    /// Forwards an operator's order.
    Order(OperatorOrder),
    /// Requests that a meta group replica countersign a partition's head. Added in format level 4.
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
    /// The response to `Root`.
    Root {
        /// The root.
        signed: SignedHead,
        /// [`IntegrityStatus::is_unconfirmed`].
        is_unconfirmed: bool,
    },
    /// The response to `Root` if the required leaves have been pruned.
    Pruned,
    /// The response to `OpenSnapshot`.
    Opened {
        /// Handle for `ReadSnapshot`.
        snapshot: RandomId,
        /// The snapshot's metadata.
        meta: SnapshotMeta,
        /// The size of the snapshot's chain.
        size: u64,
    },
    /// The response to `ReadSnapshot`.
    Chunk(SnapshotChunk),
    /// The response to `CloseSnapshot` and `OperatorOrder`.
    Done,
    /// The response to `Countersign`, containing the signature.
    Countersigned(Bytes),
}
