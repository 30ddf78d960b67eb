//! What the members tell each other in BFT mode, over authenticated links (docs/formats/bft.md). Variants are only added at the end.

use super::block::{Block, Bundle};
use super::config::{Change, ClusterConfig};
use super::keys::Signature;
use super::tip::Tip;
use super::vote::{Certificate, Proof, SignedVote};
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::lasting::bft::Abstention;
use mareedb_ipc::wire::lasting::tamperlock::Head;
use serde::{Deserialize, Serialize};

/// A message of one member to another one. Any of them may be a lie.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// A prevote or a precommit of the sender.
    Vote(SignedVote),
    /// A proposal with its whole block.
    Proposal(SignedVote, Box<Block>),
    /// Votes that the receiver may lack.
    Proof(Proof),
    /// Commands of the sender, for whoever proposes next.
    Bundle(Box<Bundle>),
    /// Sent four times a second.
    Status(Status),
    /// Votes that were not for the decided block. Who has got another vote for one of their slots holds evidence.
    Dissent(Vec<SignedVote>),
    /// Asks for a read, by a number that the answer repeats.
    AskHeight(u64),
    /// The answer: the highest height at which the sender has precommitted a block, or knows the decision.
    Height(u64, u64),
    /// Asks at a start, by a number that the answer repeats.
    AskLastVote(u64),
    /// The answer: the last vote that the sender has got of the receiver.
    LastVote(u64, Option<SignedVote>),
    /// Asks for the blocks that follow so many entries.
    Fetch(u64),
    /// The answer. `None`: the sender's log begins later.
    Blocks(u64, Option<Vec<(Block, Certificate)>>),
    /// Asks for a snapshot of the state after the block of this height. Repeated for as long as it is needed.
    WantSnapshot(u64),
    /// The answer.
    Snapshot(u64, Offered),
    /// Asks for a block with a seal.
    WantSeal,
    /// The sender agrees to a change of the present configuration. Repeated every second.
    Approval(Box<Change>, Signature),
    /// The receiver was removed.
    Removed,
    /// The latest monotonic time that the sender votes for. Sent twice a second, from level 4 on.
    Limit(LimitReport),
}

impl Message {
    /// The height of a message that helps to decide one.
    pub fn height(&self) -> Option<u64> {
        match self {
            Message::Vote(signed) | Message::Proposal(signed, _) => Some(signed.slot().height),
            Message::Proof(proof) => Some(proof.votes.first()?.slot().height),
            _ => None,
        }
    }
}

/// What a member says of itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The height of its last block.
    pub height: u64,
    /// The entries of its blocks: it needs the log from there on.
    pub entries: u64,
    /// Whether it waits for the next block.
    pub is_deciding: bool,
    /// Why it does not vote; `None`: it does.
    pub abstains: Option<Abstention>,
}

/// What has become of the wish for a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Offered {
    /// The sender has none of this height, and will have none.
    No,
    /// It has pinned its state, and computes the root.
    Hashing,
    /// It can be read by this handle.
    Ready(RandomId, Box<Offer>),
}

/// A snapshot. It is believed when more validators than can lie describe it alike.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The tip at which it ends.
    pub tip: Tip,
    /// The configuration there.
    pub config: ClusterConfig,
    /// The root of its pairs.
    pub seal: Head,
    /// Their bytes.
    pub bytes: u64,
}

/// A validator's limit, as it reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitReport {
    /// The height of the last block that has lowered it.
    pub height: u64,
    /// The limit.
    pub limit_ms: u64,
}
