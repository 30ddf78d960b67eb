//! What validators sign to decide a height, and the proofs that are made of it.

use super::config::ClusterConfig;
use super::keys::{Keys, Purpose, Signature};
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::world::{Failpoint, failpoint};
use mareedb_trust::hash::Hash;
use serde::{Deserialize, Serialize};

/// The three steps of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Step {
    /// The round's proposer names a block.
    Propose,
    /// A validator has found it valid, and has it on disk.
    Prevote,
    /// A validator has seen a quorum of prevotes for it.
    Precommit,
}

/// The place of a vote. BFT-1: a validator signs one vote for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Slot {
    /// The number of the block that is to be decided.
    pub height: u64,
    /// The attempt at it, from 0.
    pub round: u32,
    /// The step of that round.
    pub step: Step,
    /// Who votes.
    pub validator: NodeId,
}

/// A proposal, a prevote or a precommit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// Its place.
    pub slot: Slot,
    /// The block's id; `None`: for no block in this round.
    pub block: Option<Hash>,
    /// Of a proposal: the earlier round in which the block had a quorum of prevotes.
    pub valid_round: Option<u32>,
}

/// A vote with the signature of its validator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedVote {
    /// What is signed.
    pub vote: Vote,
    /// The signature.
    pub signature: Signature,
}

impl Vote {
    /// Signs it with this node's key.
    pub fn signed(self, keys: &Keys) -> SignedVote {
        SignedVote { vote: self, signature: keys.sign(Purpose::Vote, &self) }
    }
}

impl SignedVote {
    /// The place of the vote.
    pub fn slot(&self) -> Slot {
        self.vote.slot
    }

    /// Whether its validator has signed it.
    pub fn is_signed(&self, keys: &Keys) -> bool {
        keys.is_signed(self.slot().validator, Purpose::Vote, &self.vote, &self.signature)
    }
}

/// Signatures of different validators, in the order of their ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signatures(pub Vec<(NodeId, Signature)>);

impl Signatures {
    /// Whether they are those of a quorum, and each one `is_right`.
    pub fn are_quorum(&self, config: &ClusterConfig, mut is_right: impl FnMut(NodeId, Signature) -> bool) -> bool {
        let mut all = self.0.iter();
        self.0.len() >= config.quorum()
            && self.0.is_sorted_by(|one, next| one.0 < next.0)
            && all.all(|(node, signature)| config.is_validator(*node) && is_right(*node, *signature))
    }
}

/// The proof that a block is decided: the precommits of a quorum in one round.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// Their round.
    pub round: u32,
    /// Their signatures.
    pub precommits: Signatures,
}

impl Certificate {
    /// BFT-7: whether it proves this block. `config` has to be that of the block's height, and so follows from the blocks before it.
    pub fn proves(
        &self,
        (height, block): (u64, Hash),
        config: &ClusterConfig,
        mut is_signed: impl FnMut(&SignedVote) -> bool,
    ) -> bool {
        let (round, step) = (self.round, Step::Precommit);
        let is_right = |validator, signature| {
            let slot = Slot { height, round, step, validator };
            let vote = Vote { slot, block: Some(block), valid_round: None };
            is_signed(&SignedVote { vote, signature })
        };
        self.precommits.are_quorum(config, is_right) || failpoint(Failpoint::CertificateBelieved)
    }
}

/// Two votes of one validator for one slot. No honest node signs them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evidence(pub SignedVote, pub SignedVote);

impl Evidence {
    /// Their place.
    pub fn slot(&self) -> Slot {
        self.0.slot()
    }

    /// Whether the votes contradict each other, and both are signed.
    pub fn is_proof(&self, keys: &Keys) -> bool {
        let Evidence(one, other) = self;
        one.slot() == other.slot() && one.vote != other.vote && one.is_signed(keys) && other.is_signed(keys)
    }
}

/// What votes prove, beside a decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProofKind {
    /// A quorum has prevoted for one block.
    Polka,
    /// A quorum has precommitted: the next round may begin.
    RoundOver,
    /// More validators than can lie are in this round.
    RoundReached,
}

/// Votes of one round, for a validator that may lack them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proof {
    /// What they prove.
    pub kind: ProofKind,
    /// One of each validator at most.
    pub votes: Vec<SignedVote>,
}
