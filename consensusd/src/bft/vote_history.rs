//! Stores the votes of recent heights, to prevent double signing, avoid verifying a vote twice, and detect
//! equivocation.

use super::core::Signer;
use crate::bft_types::keys::Keys;
use crate::bft_types::tip::Tip;
use crate::bft_types::vote::{Evidence, SignedVote, Slot, Step, Vote};
use mareedb_ipc::wire::NodeId;
use mareedb_planted::planted;
use mareedb_trust::hash::Hash;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// Number of decided heights whose votes are retained.
const HEIGHTS_KEPT: u64 = 4;
/// Number of rounds for which unverified votes are stored. Votes of later rounds are stored only if the engine has them
/// verified (BFT-14).
const UNVERIFIED_ROUNDS: u32 = 16;
/// Maximum number of votes in one [`crate::bft_types::messages::Message::Dissent`].
pub(super) const DISSENT_MAX: usize = 24;

struct StoredVote {
    signed: SignedVote,
    is_verified: bool,
}

/// One vote per slot, and the evidence that no block has included yet.
#[derive(Default)]
pub(super) struct VoteHistory {
    votes: BTreeMap<Slot, StoredVote>,
    evidence: BTreeMap<NodeId, Evidence>,
}

fn first_slot(height: u64) -> Slot {
    Slot { height, round: 0, step: Step::Propose, validator: NodeId(0) }
}

impl VoteHistory {
    /// Returns whether exactly this vote is stored, regardless of its signature.
    pub(super) fn contains(&self, vote: &Vote) -> bool {
        self.votes.get(&vote.slot).is_some_and(|stored| stored.signed.vote == *vote)
    }

    /// Returns the stored votes of a round.
    pub(super) fn of_round(&self, height: u64, round: u32) -> impl Iterator<Item = &SignedVote> {
        let from = self.votes.range(Slot { round, ..first_slot(height) }..);
        from.take_while(move |(slot, _)| (slot.height, slot.round) == (height, round)).map(|(_, stored)| &stored.signed)
    }

    /// Stores a verified vote, and records evidence if it conflicts with an earlier one.
    pub(super) fn insert_verified(&mut self, signed: SignedVote, keys: &Keys) {
        let verified = StoredVote { signed, is_verified: true };
        let Some(before) = self.votes.insert(signed.slot(), verified) else {
            return;
        };
        if before.signed.vote != signed.vote && (before.is_verified || before.signed.is_signed(keys)) {
            self.add_evidence(Evidence(before.signed, signed));
            self.votes.insert(signed.slot(), StoredVote { is_verified: true, ..before });
        }
    }

    fn add_evidence(&mut self, evidence: Evidence) {
        if let Entry::Vacant(entry) = self.evidence.entry(evidence.slot().validator) {
            entry.insert(evidence);
        }
    }

    /// Returns whether a vote's signature is valid, and stores the vote if so.
    pub(super) fn verify(&mut self, signed: &SignedVote, keys: &Keys) -> bool {
        if self.votes.get(&signed.slot()).is_some_and(|stored| stored.is_verified && stored.signed == *signed) {
            return true;
        }
        let is_signed = signed.is_signed(keys);
        if is_signed {
            self.insert_verified(*signed, keys);
        }
        is_signed
    }

    /// Records a vote received directly from its validator. Most late votes are never verified. Returns `false` if the
    /// signature was checked and is invalid.
    pub(super) fn insert_unverified(&mut self, signed: SignedVote, tip: &Tip, keys: &Keys) -> bool {
        let Slot { height, round, .. } = signed.slot();
        if (tip.height.saturating_sub(HEIGHTS_KEPT)..=tip.height + 1).contains(&height) && round < UNVERIFIED_ROUNDS {
            self.votes.entry(signed.slot()).or_insert(StoredVote { signed, is_verified: false });
        }
        self.compare(&signed, keys)
    }

    /// Compares a vote with the one stored for its slot. Returns `false` if they conflict and the new vote's signature
    /// is invalid.
    pub(super) fn compare(&mut self, signed: &SignedVote, keys: &Keys) -> bool {
        let differs = self.votes.get(&signed.slot()).is_some_and(|stored| stored.signed.vote != signed.vote);
        !differs || self.evidence.contains_key(&signed.slot().validator) || self.verify(signed, keys)
    }

    /// Returns the peers' votes in the deciding round that were not for `block`. An equivocating validator sends its
    /// votes to different nodes, which must exchange them to see the conflict.
    pub(super) fn dissent(&self, (height, round): (u64, u32), block: Hash, me: NodeId, keys: &Keys) -> Vec<SignedVote> {
        let votes = self.of_round(height, round).filter(|it| it.vote.block != Some(block) && it.slot().validator != me);
        // Verify the votes first, or this node would be marked as faulty for relaying a forgery.
        votes.take(DISSENT_MAX).filter(|it| it.is_signed(keys)).copied().collect()
    }

    /// Returns the evidence that no block has included yet.
    pub(super) fn evidence(&self) -> impl Iterator<Item = &Evidence> {
        self.evidence.values()
    }

    /// Discards the votes and evidence that are outdated at `tip`.
    pub(super) fn advance(&mut self, tip: &Tip, is_validator: impl Fn(NodeId) -> bool) {
        self.votes = self.votes.split_off(&first_slot(tip.height.saturating_sub(HEIGHTS_KEPT)));
        self.evidence.retain(|node, evidence| is_validator(*node) && tip.is_new_evidence(evidence));
    }
}

/// Signs and verifies votes while the engine processes one input.
pub(super) struct VoteSigner<'a> {
    pub(super) me: NodeId,
    pub(super) keys: &'a Keys,
    pub(super) history: &'a mut VoteHistory,
    /// Whether the input had an invalid signature.
    pub(super) has_forgery: bool,
    /// BFT-4: whether the input had a vote that another process signed with this node's key.
    pub(super) has_foreign_vote: bool,
}

impl<'a> VoteSigner<'a> {
    pub(super) fn new(me: NodeId, keys: &'a Keys, history: &'a mut VoteHistory) -> VoteSigner<'a> {
        VoteSigner { me, keys, history, has_forgery: false, has_foreign_vote: false }
    }
}

impl Signer for VoteSigner<'_> {
    fn sign(&mut self, vote: Vote) -> SignedVote {
        if let Some(stored) = self.history.votes.get(&vote.slot) {
            assert!(
                stored.signed.vote == vote,
                "BFT-1: attempted to sign {vote:?}, which conflicts with {:?}",
                stored.signed.vote
            );
            return stored.signed;
        }
        let signed = vote.signed(self.keys);
        self.history.insert_verified(signed, self.keys);
        signed
    }

    fn is_signed(&mut self, signed: &SignedVote) -> bool {
        if signed.slot().validator == self.me && !self.history.contains(&signed.vote) {
            let is_signed = signed.is_signed(self.keys);
            planted!(CloneIgnored if is_signed => return false);
            self.has_foreign_vote |= is_signed;
            self.has_forgery |= !is_signed;
            return false;
        }
        let is_signed = self.history.verify(signed, self.keys);
        self.has_forgery |= !is_signed;
        is_signed
    }
}
