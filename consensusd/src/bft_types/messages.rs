//! The messages that members exchange over authenticated links in BFT mode (docs/formats/bft.md). New variants must be
//! added at the end.

use super::block::{Block, Bundle};
use super::config::{Change, ClusterConfig};
use super::keys::Signature;
use super::tip::Tip;
use super::vote::{Certificate, Proof, SignedVote};
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::stable::bft::Abstention;
use mareedb_ipc::wire::stable::tamperlock::Head;
use serde::{Deserialize, Serialize};

/// A message between two members. The sender may be Byzantine, so the content is untrusted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// The sender's prevote or precommit.
    Vote(SignedVote),
    /// A proposal with its whole block.
    Proposal(SignedVote, Box<Block>),
    /// Votes that the receiver may have missed.
    Proof(Proof),
    /// The sender's commands, for the next proposer.
    Bundle(Box<Bundle>),
    /// The sender's status, sent four times a second.
    Status(Status),
    /// Votes that were not for the decided block. A receiver that holds a different vote for one of their slots has
    /// evidence of equivocation.
    Dissent(Vec<SignedVote>),
    /// Requests the receiver's height for a linearizable read. The response echoes the query number.
    HeightRequest(u64),
    /// The response to [`Message::HeightRequest`]: the highest height at which the sender has precommitted a block or
    /// knows the decision.
    Height(u64, u64),
    /// Requests the sender's own last vote at startup. The response echoes the query number.
    LastVoteRequest(u64),
    /// The response to [`Message::LastVoteRequest`]: the last vote that the sender has from the receiver.
    LastVote(u64, Option<SignedVote>),
    /// Requests the blocks starting at the given log index.
    Fetch(u64),
    /// The response to [`Message::Fetch`], with `None` if the sender's log starts after that index.
    Blocks(u64, Option<Vec<(Block, Certificate)>>),
    /// Requests a snapshot of the state after the block at the given height. It is resent for as long as the snapshot
    /// is needed.
    SnapshotRequest(u64),
    /// The response to [`Message::SnapshotRequest`].
    Snapshot(u64, OfferStatus),
    /// Requests a block with a seal.
    SealRequest,
    /// The sender's approval of a change to the current configuration. It is resent periodically.
    Approval(Box<Change>, Signature),
    /// Notifies the receiver that it was removed from the cluster.
    Removed,
    /// The latest monotonic time that the sender votes for. It is sent twice a second at format level 4 and above.
    Limit(LimitReport),
}

impl Message {
    /// Returns the height of a vote, proposal or proof, or `None` for other messages.
    pub fn height(&self) -> Option<u64> {
        match self {
            Message::Vote(signed) | Message::Proposal(signed, _) => Some(signed.slot().height),
            Message::Proof(proof) => Some(proof.votes.first()?.slot().height),
            _ => None,
        }
    }
}

/// A member's self-reported status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The height of the member's last block.
    pub height: u64,
    /// The number of entries in all of the member's blocks, which is the next log index that it needs.
    pub entries: u64,
    /// Whether the member has started the next height.
    pub is_deciding: bool,
    /// The reason why the member abstains, or `None` if it votes.
    pub abstains: Option<Abstention>,
}

/// The status of a snapshot request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OfferStatus {
    /// The sender has no snapshot at this height and will not create one.
    Unavailable,
    /// The sender has pinned its state and is computing the root.
    Hashing,
    /// The snapshot can be read through the given handle.
    Ready(RandomId, Box<Offer>),
}

/// The description of a snapshot. It is trusted once f + 1 validators have sent the same one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The tip at which the snapshot was taken.
    pub tip: Tip,
    /// The configuration at that tip.
    pub config: ClusterConfig,
    /// The root of the snapshot's key-value pairs.
    pub seal: Head,
    /// The total size of the key-value pairs.
    pub bytes: u64,
}

/// A validator's report of its monotonic time limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitReport {
    /// The height of the last block that the limit accounts for.
    pub height: u64,
    /// The latest monotonic time that the validator votes for.
    pub limit_ms: u64,
}
