//! Proposals and votes, and the certificates and evidence built from them.

use super::config::ClusterConfig;
use super::keys::{Keys, Purpose, Signature};
use mareedb_ipc::wire::NodeId;
use mareedb_planted::planted;
use mareedb_trust::hash::Hash;
use serde::{Deserialize, Serialize};

/// The three steps of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Step {
    /// The round's proposer proposes a block.
    Propose,
    /// A validator has validated the block and stored it durably.
    Prevote,
    /// A validator has seen a polka: a quorum of prevotes for the block.
    Precommit,
}

/// The height, round, step and validator of a vote. BFT-1: a validator signs at most one vote per slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Slot {
    /// The height being decided.
    pub height: u64,
    /// The round within the height, starting at 0.
    pub round: u32,
    /// The step within the round.
    pub step: Step,
    /// The validator that casts the vote.
    pub validator: NodeId,
}

/// A proposal, a prevote or a precommit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// The slot of the vote.
    pub slot: Slot,
    /// The block id, or `None` for a nil vote.
    pub block: Option<Hash>,
    /// For a proposal, the earlier round in which the block had a polka.
    pub valid_round: Option<u32>,
}

/// A vote with the signature of its validator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedVote {
    /// The signed content.
    pub vote: Vote,
    /// The signature.
    pub signature: Signature,
}

impl Vote {
    /// Signs the vote with this node's key.
    pub fn signed(self, keys: &Keys) -> SignedVote {
        SignedVote { vote: self, signature: keys.sign(Purpose::Vote, &self) }
    }
}

impl SignedVote {
    /// Returns the slot of the vote.
    pub fn slot(&self) -> Slot {
        self.vote.slot
    }

    /// Returns whether the vote has a valid signature from its validator.
    pub fn is_signed(&self, keys: &Keys) -> bool {
        keys.is_signed(self.slot().validator, Purpose::Vote, &self.vote, &self.signature)
    }
}

/// Signatures of distinct validators, ordered by id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signatures(pub Vec<(NodeId, Signature)>);

impl Signatures {
    /// Returns whether the signers form a quorum and every signature passes `is_valid`.
    pub fn are_quorum(&self, config: &ClusterConfig, mut is_valid: impl FnMut(NodeId, Signature) -> bool) -> bool {
        let mut all = self.0.iter();
        self.0.len() >= config.quorum()
            && self.0.is_sorted_by(|one, next| one.0 < next.0)
            && all.all(|(node, signature)| config.is_validator(*node) && is_valid(*node, *signature))
    }
}

/// A commit certificate: a quorum of precommits in one round, which proves that a block is decided.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The round of the precommits.
    pub round: u32,
    /// The signatures of the precommits.
    pub precommits: Signatures,
}

impl Certificate {
    /// BFT-7: returns whether the certificate proves that `block` was decided at `height`. `config` must be the
    /// configuration for that height, as derived from the preceding blocks.
    pub fn proves(
        &self,
        (height, block): (u64, Hash),
        config: &ClusterConfig,
        mut is_signed: impl FnMut(&SignedVote) -> bool,
    ) -> bool {
        let (round, step) = (self.round, Step::Precommit);
        let is_valid = |validator, signature| {
            let slot = Slot { height, round, step, validator };
            let vote = Vote { slot, block: Some(block), valid_round: None };
            is_signed(&SignedVote { vote, signature })
        };
        let is_certified = self.precommits.are_quorum(config, is_valid);
        planted!(CertificateBelieved => return true);
        is_certified
    }
}

/// Evidence of equivocation: two conflicting votes for one slot, which no honest validator signs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evidence(pub SignedVote, pub SignedVote);

impl Evidence {
    /// Returns the slot of both votes.
    pub fn slot(&self) -> Slot {
        self.0.slot()
    }

    /// Returns whether the votes conflict and both signatures are valid.
    pub fn is_valid(&self, keys: &Keys) -> bool {
        let Evidence(one, other) = self;
        one.slot() == other.slot() && one.vote != other.vote && one.is_signed(keys) && other.is_signed(keys)
    }
}

/// The kind of a [`Proof`]. Decisions use a [`Certificate`] instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProofKind {
    /// A quorum has prevoted for one block.
    Polka,
    /// A quorum has precommitted, so the next round may start.
    RoundOver,
    /// At least f + 1 validators have reached this round, so the receiver may skip to it.
    RoundReached,
}

/// A set of votes from one round, for a validator that may have missed them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proof {
    /// The fact that the votes prove.
    pub kind: ProofKind,
    /// The votes, at most one per validator.
    pub votes: Vec<SignedVote>,
}
