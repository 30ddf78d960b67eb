//! The BFT status that consensusd reports to gatewayd, and the results of attested reads.

use super::NodeId;
use super::stable::bft::Abstention;
use super::stable::command::Item;
use super::stable::tamperlock::Hash;
use super::tamperlock::Signer;
use crate::HistogramSnapshot;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The validators as this node sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BftView {
    /// The hash of the genesis.
    pub genesis: Hash,
    /// Number of validators required to decide a block.
    pub quorum: usize,
    /// Number of Byzantine validators that the cluster tolerates.
    pub tolerance: usize,
    /// Whether blocks can be decided.
    pub has_quorum: bool,
    /// The cluster-wide limit on the items that a range in a transaction returns.
    pub page_items: u64,
    /// The validators, ordered by id.
    pub validators: Vec<ValidatorView>,
    /// The guarded prefixes with their public keys. A write under a prefix must be signed by one of its keys.
    pub guards: Vec<(Bytes, Vec<[u8; 32]>)>,
    /// Changes that are awaiting approval.
    pub pending: Vec<PendingChange>,
    /// Consensus progress, which changes with each block.
    pub votes: Votes,
}

impl BftView {
    /// Returns the validator on `node`, if there is one.
    pub fn validator(&self, node: NodeId) -> Option<&ValidatorView> {
        self.validators.iter().find(|it| it.node == node)
    }
}

/// This node's view of one validator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValidatorView {
    /// The validator's node.
    pub node: NodeId,
    /// The validator's Ed25519 public key.
    pub public_key: Bytes,
    /// Whether this node is receiving the validator's votes.
    pub is_voting: bool,
    /// The reason that the validator reports for not voting, if any.
    pub abstains: Option<Abstention>,
    /// A recent protocol violation by the validator, as observed by this node.
    pub fault: Option<String>,
    /// Whether a block contains evidence against the validator.
    pub has_equivocated: bool,
    /// Voting activity, which changes with each block.
    pub votes: ValidatorVotes,
}

/// The voting activity of one validator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValidatorVotes {
    /// The height of the validator's latest block, as it reports it.
    pub height: u64,
    /// Whether the validator has prevoted in the current round.
    pub has_prevoted: bool,
    /// Whether the validator has precommitted in the current round.
    pub has_precommitted: bool,
    /// Whether the validator voted at each recent height, newest first.
    pub last_heights: Vec<bool>,
    /// Number of heights without the validator's vote since this consensusd started.
    pub missed: u64,
    /// Number of messages that violated the protocol since this consensusd started.
    pub faults: u64,
    /// Whether the validator is skipped in proposer selection.
    pub is_skipped_as_proposer: bool,
    /// The most recent evidence of equivocation.
    pub evidence: Option<EvidenceView>,
}

/// Evidence of equivocation: two conflicting votes that one validator signed for the same step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvidenceView {
    /// The height of the votes.
    pub height: u64,
    /// The round of the votes.
    pub round: u32,
    /// `proposal`, `prevote` or `precommit`.
    pub step: String,
    /// Number of heights for which such evidence exists.
    pub count: u64,
    /// Both encoded votes, with their signatures.
    pub votes: Bytes,
}

/// A change to the members, guards or settings that is awaiting approval.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingChange {
    /// A human-readable description.
    pub text: String,
    /// The validators that have approved the change.
    pub approved_by: Vec<NodeId>,
}

/// Consensus progress: the last block, the next height, and counters since this consensusd started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Votes {
    /// The height of the last block.
    pub height: u64,
    /// The id of the last block.
    pub block: Hash,
    /// The time of the last block, in Unix milliseconds.
    pub time_ms: u64,
    /// The round in which the last block was decided.
    pub last_round: u32,
    /// The current round of the next height, or `None` if that height has not started.
    pub round: Option<u32>,
    /// The proposer of the current round.
    pub proposer: Option<NodeId>,
    /// Number of rounds that ended without a decision.
    pub rounds_failed: u64,
    /// Number of decided blocks.
    pub blocks: u64,
    /// Number of commands in the decided blocks.
    pub commands: u64,
    /// Latency from the start of a height to its decision.
    pub decisions: HistogramSnapshot,
}

/// A read result that enough validators have signed to include at least one honest validator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attested {
    /// The item, or `None` if the key does not exist.
    pub item: Option<Item>,
    /// All validators, with the signatures of those that attested the result.
    pub signers: Vec<Signer>,
}
