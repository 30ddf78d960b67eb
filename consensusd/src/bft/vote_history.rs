//! The votes of the last heights: so that this node signs nothing twice, verifies nothing twice, and notices who does sign twice.

use super::core::Signer;
use crate::bft_types::keys::Keys;
use crate::bft_types::tip::Tip;
use crate::bft_types::vote::{Evidence, SignedVote, Slot, Step, Vote};
use mareedb_ipc::wire::NodeId;
use mareedb_trust::hash::Hash;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// Decided heights whose votes are kept.
const HEIGHTS_KEPT: u64 = 4;
/// Votes of later rounds are kept only when the engine asks for their signatures (BFT-14).
const UNVERIFIED_ROUNDS: u32 = 16;
/// Votes in one [`crate::bft_types::messages::Message::Dissent`].
pub(super) const DISSENT_MAX: usize = 24;

struct Kept {
    signed: SignedVote,
    is_verified: bool,
}

/// One vote for each slot, and the evidence that is in no block yet.
#[derive(Default)]
pub(super) struct Witness {
    votes: BTreeMap<Slot, Kept>,
    evidence: BTreeMap<NodeId, Evidence>,
}

fn first_slot(height: u64) -> Slot {
    Slot { height, round: 0, step: Step::Propose, validator: NodeId(0) }
}

impl Witness {
    /// Whether it has this very vote, whatever its signature.
    pub(super) fn has(&self, vote: &Vote) -> bool {
        self.votes.get(&vote.slot).is_some_and(|kept| kept.signed.vote == *vote)
    }

    /// The votes that it has of a round.
    pub(super) fn of_round(&self, height: u64, round: u32) -> impl Iterator<Item = &SignedVote> {
        let from = self.votes.range(Slot { round, ..first_slot(height) }..);
        from.take_while(move |(slot, _)| (slot.height, slot.round) == (height, round)).map(|(_, kept)| &kept.signed)
    }

    /// Keeps a vote whose signature is right.
    pub(super) fn keep(&mut self, signed: SignedVote, keys: &Keys) {
        let verified = Kept { signed, is_verified: true };
        let Some(before) = self.votes.insert(signed.slot(), verified) else {
            return;
        };
        if before.signed.vote != signed.vote && (before.is_verified || before.signed.is_signed(keys)) {
            self.accuse(Evidence(before.signed, signed));
            self.votes.insert(signed.slot(), Kept { is_verified: true, ..before });
        }
    }

    fn accuse(&mut self, evidence: Evidence) {
        if let Entry::Vacant(place) = self.evidence.entry(evidence.slot().validator) {
            place.insert(evidence);
        }
    }

    /// Whether a vote's signature is right.
    pub(super) fn verify(&mut self, signed: &SignedVote, keys: &Keys) -> bool {
        if self.votes.get(&signed.slot()).is_some_and(|kept| kept.is_verified && kept.signed == *signed) {
            return true;
        }
        let is_signed = signed.is_signed(keys);
        if is_signed {
            self.keep(*signed, keys);
        }
        is_signed
    }

    /// Takes a vote that its validator has sent. Most that come late are never verified. `false`: its signature is wrong.
    pub(super) fn note(&mut self, signed: SignedVote, tip: &Tip, keys: &Keys) -> bool {
        let Slot { height, round, .. } = signed.slot();
        if (tip.height.saturating_sub(HEIGHTS_KEPT)..=tip.height + 1).contains(&height) && round < UNVERIFIED_ROUNDS {
            self.votes.entry(signed.slot()).or_insert(Kept { signed, is_verified: false });
        }
        self.compare(&signed, keys)
    }

    /// Compares a vote with the one that it has for the slot. `false`: they differ, and its signature is wrong.
    pub(super) fn compare(&mut self, signed: &SignedVote, keys: &Keys) -> bool {
        let differs = self.votes.get(&signed.slot()).is_some_and(|kept| kept.signed.vote != signed.vote);
        !differs || self.evidence.contains_key(&signed.slot().validator) || self.verify(signed, keys)
    }

    /// Others' votes of the deciding round that were not for the block. A liar tells two things to different nodes, and none of them sees both
    /// unless they show each other.
    pub(super) fn dissent(&self, (height, round): (u64, u32), block: Hash, me: NodeId, keys: &Keys) -> Vec<SignedVote> {
        let votes = self.of_round(height, round).filter(|it| it.vote.block != Some(block) && it.slot().validator != me);
        // Verified, or this node would be blamed for passing a forgery on.
        votes.take(DISSENT_MAX).filter(|it| it.is_signed(keys)).copied().collect()
    }

    /// Evidence that is in no block yet.
    pub(super) fn evidence(&self) -> impl Iterator<Item = &Evidence> {
        self.evidence.values()
    }

    /// Forgets what is old at this tip.
    pub(super) fn advance(&mut self, tip: &Tip, is_validator: impl Fn(NodeId) -> bool) {
        self.votes = self.votes.split_off(&first_slot(tip.height.saturating_sub(HEIGHTS_KEPT)));
        self.evidence.retain(|node, evidence| is_validator(*node) && tip.lacks(evidence));
    }
}

/// Signs and verifies for one input of the engine.
pub(super) struct Signing<'a> {
    pub(super) me: NodeId,
    pub(super) keys: &'a Keys,
    pub(super) witness: &'a mut Witness,
    /// Whether the input had a signature that is wrong.
    pub(super) has_forgery: bool,
    /// BFT-4: whether it had a vote by this node's key that this node has not signed.
    pub(super) has_foreign_vote: bool,
}

impl<'a> Signing<'a> {
    pub(super) fn new(me: NodeId, keys: &'a Keys, witness: &'a mut Witness) -> Signing<'a> {
        Signing { me, keys, witness, has_forgery: false, has_foreign_vote: false }
    }
}

impl Signer for Signing<'_> {
    fn sign(&mut self, vote: Vote) -> SignedVote {
        if let Some(kept) = self.witness.votes.get(&vote.slot) {
            assert!(kept.signed.vote == vote, "BFT-1: {vote:?} is to be signed after {:?}", kept.signed.vote);
            return kept.signed;
        }
        let signed = vote.signed(self.keys);
        self.witness.keep(signed, self.keys);
        signed
    }

    fn is_signed(&mut self, signed: &SignedVote) -> bool {
        if signed.slot().validator == self.me && !self.witness.has(&signed.vote) {
            let is_signed = signed.is_signed(self.keys);
            self.has_foreign_vote |= is_signed;
            self.has_forgery |= !is_signed;
            return false;
        }
        let is_signed = self.witness.verify(signed, self.keys);
        self.has_forgery |= !is_signed;
        is_signed
    }
}
