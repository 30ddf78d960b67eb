//! What consensusd reports of BFT mode to gatewayd, and attested reads.

use super::NodeId;
use super::lasting::bft::Abstention;
use super::lasting::command::Item;
use super::lasting::tamperlock::Hash;
use super::tamperlock::Signer;
use crate::Counted;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The validators as this node sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BftView {
    /// The hash of the genesis.
    pub genesis: Hash,
    /// How many validators decide.
    pub quorum: usize,
    /// How many may lie.
    pub tolerance: usize,
    /// Whether blocks can be decided.
    pub has_quorum: bool,
    /// The cluster's limit of a range in a transaction.
    pub page_items: u64,
    /// In the order of their ids.
    pub validators: Vec<ValidatorView>,
    /// Prefixes, each with the keys of which one has to sign a write there.
    pub guards: Vec<(Bytes, Vec<[u8; 32]>)>,
    /// Changes that wait for approvals.
    pub pending: Vec<PendingChange>,
    /// What changes with each block.
    pub votes: Votes,
}

impl BftView {
    /// The validator on a node.
    pub fn validator(&self, node: NodeId) -> Option<&ValidatorView> {
        self.validators.iter().find(|it| it.node == node)
    }
}

/// A validator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValidatorView {
    /// Its node.
    pub node: NodeId,
    /// Its Ed25519 key.
    pub public_key: Bytes,
    /// Whether its votes come.
    pub is_voting: bool,
    /// Why it does not vote, if it says so.
    pub abstains: Option<Abstention>,
    /// What it has lately sent to this node that no honest node does.
    pub fault: Option<String>,
    /// Whether a block has evidence against it.
    pub has_lied: bool,
    /// What changes with each block.
    pub votes: ValidatorVotes,
}

/// The votes of one validator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValidatorVotes {
    /// Its last block, by its own word.
    pub height: u64,
    /// In the present round.
    pub has_prevoted: bool,
    /// The same.
    pub has_precommitted: bool,
    /// Whether it has voted at each of the last heights, the newest first.
    pub last_heights: Vec<bool>,
    /// Heights without its vote, since this consensusd started.
    pub missed: u64,
    /// Messages that no honest node sends, since then.
    pub faults: u64,
    /// Whether it is passed over as a proposer.
    pub is_passed_over: bool,
    /// The last proof that it has lied.
    pub evidence: Option<EvidenceView>,
}

/// Two signed votes of one validator for one step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvidenceView {
    /// Their height.
    pub height: u64,
    /// Their round.
    pub round: u32,
    /// `proposal`, `prevote` or `precommit`.
    pub step: String,
    /// How many heights have such a proof.
    pub count: u64,
    /// Both with their signatures, encoded.
    pub votes: Bytes,
}

/// A change of members, guards or settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingChange {
    /// What it does, for people.
    pub text: String,
    /// The validators that approve it.
    pub approved_by: Vec<NodeId>,
}

/// The last block, the height after it, and counts since this consensusd started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Votes {
    /// The height of the last block.
    pub height: u64,
    /// Its id.
    pub block: Hash,
    /// Its time, in milliseconds since 1970.
    pub time_ms: u64,
    /// The round that has decided it.
    pub last_round: u32,
    /// The present round of the next height; `None`: that has not begun.
    pub round: Option<u32>,
    /// Who proposes in it.
    pub proposer: Option<NodeId>,
    /// Rounds that have decided nothing.
    pub rounds_failed: u64,
    /// Blocks.
    pub blocks: u64,
    /// Their commands.
    pub commands: u64,
    /// Times from the start of a height to its decision.
    pub decisions: Counted,
}

/// A key as more validators have read it than can lie.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attested {
    /// `None`: the key does not exist.
    pub item: Option<Item>,
    /// All validators, with the signatures of those that have attested it.
    pub signers: Vec<Signer>,
}
