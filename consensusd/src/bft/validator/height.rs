//! Drives the height after the tip: starts it on demand, feeds the engine, proposes blocks, and validates other nodes'
//! proposals.

use super::Validator;
use crate::bft::core::{Core, Input, Output};
use crate::bft::io::To;
use crate::bft::storage::journal::Entry;
use crate::bft::validation::SEAL_GAP_MS;
use crate::bft::vote_history::VoteSigner;
use crate::bft_types::block::{Block, Header};
use crate::bft_types::messages::Message;
use crate::bft_types::vote::{SignedVote, Slot, Step};
use mareedb_ipc::wire::NodeId;
use mareedb_trust::hash::Hash;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// Interval between blocks in an idle cluster. Their votes show which validators are participating.
const IDLE_MS: u64 = 10_000;
/// Time without a proposal after which this node announces that it is waiting. The proposer may not know that a block
/// is needed.
const REMIND_MS: u64 = 20;
/// Round trips added to the configured propose timeout. The proposer may decide the previous height later than this
/// node, and a large block needs several round trips.
const ROUND_TRIPS: u64 = 4;
/// Maximum extension of the propose timeout for a large bundle, because a faulty proposer can use it to stall. Slower
/// links rely on the longer timeouts of later rounds.
const TRANSFER_MS_MAX: u64 = 1_000;
/// Lag, in blocks, above which a node fetches blocks instead of voting.
const BEHIND_MAX: u64 = 4;
/// Maximum number of proposals validated per round. A second one is evidence of equivocation, but may still be decided
/// (BFT-14).
const PROPOSALS_MAX: usize = 2;
/// Maximum time for which a joining member's seal defers the next one, because the member may never finish it.
const JOINER_SEAL_MS: u64 = 600_000;

/// A height that is being decided.
pub(super) struct Height {
    pub(super) core: Core,
    /// The proposed blocks by id, with `None` for an invalid block.
    blocks: BTreeMap<Hash, Option<Block>>,
    /// The blocks that the engine has accepted. It rejects the third block of a round, which may be re-proposed in a
    /// later round.
    accepted: BTreeSet<Hash>,
    /// The proposals passed to the engine.
    proposals: Vec<SignedVote>,
    pub(super) started: Instant,
    /// The monotonic time that this node would have proposed at the start of the height.
    pub(super) started_ms: Option<u64>,
    /// The current round and its start time.
    pub(super) round: (u32, u64),
    has_reminded: bool,
}

/// Returns whether the replay reproduced all of this node's votes in the journal. If not, the engine may have lost its
/// lock.
fn is_replayed(me: NodeId, journal: &[Input], outputs: &[Output]) -> bool {
    let mut own = journal.iter().filter_map(Input::slot).filter(|slot| slot.validator == me);
    own.all(|slot| {
        outputs.iter().any(|output| match output {
            Output::Vote(signed) => signed.slot() == slot,
            // A new proposal is itself an input and is not derived from others.
            Output::Journal(input) => slot.step == Step::Propose && input.slot() == Some(slot),
            _ => false,
        })
    })
}

impl Validator {
    /// Returns whether an honest validator is so far ahead that voting would be useless.
    pub(super) fn is_far_behind(&self) -> bool {
        self.peers.confirmed_height(&self.config, self.now) > self.tip.height + BEHIND_MAX
    }

    /// Returns the propose timeout of round 0.
    pub(super) fn propose_ms(&self) -> u64 {
        let transfer_ms = match self.pool.is_empty() {
            true => 0,
            false => self.pool.transfer_ms(&self.tip, self.block_time()).min(TRANSFER_MS_MAX),
        };
        self.propose_ms + ROUND_TRIPS * self.host_state.round_trip_ms + transfer_ms
    }

    /// Returns whether a seal in a block with this [`Header::clock_ms`] would discard one that is still being computed.
    /// BFT-24: by requesting seals, a Byzantine node could otherwise keep a slow member from ever joining.
    fn defers_seal(&self, clock_ms: u64) -> bool {
        let awaits_joiner = self.host_state.is_joiner_sealing && clock_ms < self.tip.sealed_ms + JOINER_SEAL_MS;
        self.host_state.is_sealing || awaits_joiner
    }

    /// Returns whether a block with this [`Header::clock_ms`] may request a seal.
    fn may_seal(&self, clock_ms: u64) -> bool {
        !self.defers_seal(clock_ms) && clock_ms >= self.tip.sealed_ms + SEAL_GAP_MS
    }

    fn wants_block(&self) -> bool {
        // After a restart, a block shows the peers that this node is voting again.
        let is_new = self.first_voted.is_none();
        is_new
            || !self.pool.is_empty()
            // A bundle that mempools no longer accept is resolved only by a block past its validity period.
            || self.author.has_expired(self.block_time())
            || !self.restored.is_empty()
            || self.future_messages.has(self.tip.height + 1)
            || self.offers.awaits_blocks()
            || self.now >= self.tip_at + IDLE_MS
            || self.is_seal_requested && self.may_seal(self.monotonic_time().unwrap_or_else(|| self.block_time()))
            || self.approvals.approved(&self.config).is_some()
    }

    /// Starts the next height, unless it has already started or this node is not voting.
    pub(super) fn start_height(&mut self) {
        if self.height.is_some() || self.abstention().is_some() || self.is_far_behind() {
            return;
        }
        let (mut blocks, mut inputs) = (BTreeMap::new(), Vec::new());
        for entry in std::mem::take(&mut self.restored) {
            inputs.push(match entry {
                Entry::Input(input) => input,
                Entry::Block(round, block) => {
                    let id = block.header.id();
                    blocks.insert(id, Some(*block));
                    Input::Block { round, id, is_valid: true }
                }
            });
        }
        let (height, proposers) = (self.tip.height + 1, self.tip.proposers(&self.config));
        let propose_ms = self.propose_ms();
        let mut signer = VoteSigner::new(self.me, &self.keys, &mut self.history);
        let mut core = Core::start((height, self.me), &proposers, propose_ms, inputs.clone(), &mut signer, self.now);
        let mut outputs = core.take_outputs();
        if !is_replayed(self.me, &inputs, &outputs) {
            tracing::error!(
                height,
                "BFT-2: replaying the journal did not reproduce its votes. This node resumes voting after that height"
            );
            self.last_vote_check.abstains_until = height;
            return self.save_recovery_record(None);
        }
        let accepted = outputs.iter().filter_map(|output| match output {
            Output::Journal(Input::Block { id, .. }) => Some(*id),
            _ => None,
        });
        let accepted = accepted.collect();
        // Journal only new inputs, such as a vote that was not recorded before the crash.
        outputs.retain(|output| !matches!(output, Output::Journal(input) if inputs.contains(input)));
        // This node may have crashed before it sent its proposal.
        let proposal = Slot { height, round: core.round(), step: Step::Propose, validator: self.me };
        let proposed = self.history.of_round(height, proposal.round).find(|signed| signed.slot() == proposal);
        outputs.splice(..0, proposed.copied().map(Output::Vote));
        let round = (core.round(), self.now);
        let (started, started_ms) = (crate::rt::now(), self.monotonic_time());
        self.height = Some(Box::new(Height {
            core,
            blocks,
            accepted,
            proposals: Vec::new(),
            started,
            started_ms,
            round,
            has_reminded: false,
        }));
        self.first_voted.get_or_insert(height);
        self.process_outputs(outputs);
        self.retry_buffered();
    }

    /// Retries the buffered messages that arrived too early.
    fn retry_buffered(&mut self) {
        for (from, message) in self.future_messages.take(self.tip.height + 1) {
            self.process_message(from, message);
        }
    }

    /// Starts heights and proposes blocks. Must be called in every iteration of the main loop.
    pub(super) fn drive_height(&mut self) {
        loop {
            let tip = self.tip.height;
            if self.height.is_none() && self.wants_block() {
                self.start_height();
            }
            if let Some(height) = &mut self.height
                && height.core.round() != height.round.0
            {
                height.round = (height.core.round(), self.now);
                self.retry_buffered();
            }
            if self.abstention().is_none()
                && let Some(round) = self.height.as_mut().and_then(|height| height.core.take_proposal_round())
            {
                self.propose_block(round);
            }
            if self.tip.height == tip {
                return;
            }
            if !self.wants_block() {
                // Send a status now, because no votes for the next height will alert a node that missed this one.
                self.status_at = 0;
            }
        }
    }

    /// Fires elapsed timeouts and retries deferred proposals. Must be called every few milliseconds.
    pub(super) fn tick_height(&mut self) {
        while self.abstention().is_none()
            && let Some(timeout) = self.height.as_mut().and_then(|height| height.core.take_timeout(self.now))
        {
            self.feed(timeout, None);
        }
        let Some(height) = &mut self.height else {
            return;
        };
        if height.proposals.is_empty()
            && self.now >= height.round.1 + REMIND_MS
            && !std::mem::replace(&mut height.has_reminded, true)
        {
            self.status_at = 0;
        }
        if self.future_messages.has(self.tip.height + 1) {
            self.retry_buffered();
        }
    }

    fn propose_block(&mut self, round: u32) {
        self.send_bundle();
        let (time_ms, monotonic_ms) = (self.block_time(), self.monotonic_time());
        let change = self.approvals.approved(&self.config).map(Box::new);
        let bundles = if change.is_some() {
            Vec::new()
        } else {
            self.pool.choose(self.me, &self.tip, time_ms, self.own_capacity())
        };
        let mut evidence = self
            .history
            .evidence()
            .filter(|it| self.tip.is_new_evidence(it) && self.config.is_validator(it.slot().validator));
        let header = Header {
            height: self.tip.height + 1,
            round,
            parent: self.tip.hash(),
            time_ms,
            monotonic_ms,
            bundles: bundles.iter().map(|bundle| bundle.signed).collect(),
            seals: self.is_seal_requested && self.may_seal(monotonic_ms.unwrap_or(time_ms)),
            evidence: evidence.next().cloned().map(Box::new),
            change,
        };
        drop(evidence);
        let (id, bodies) = (header.id(), bundles.iter().map(|bundle| bundle.body.clone()).collect());
        let Some(height) = &mut self.height else {
            return;
        };
        height.blocks.insert(id, Some(Block { header, bodies }));
        height.has_reminded = true;
        let mut signer = VoteSigner::new(self.me, &self.keys, &mut self.history);
        height.core.propose(id, &mut signer, self.now);
        let outputs = height.core.take_outputs();
        self.process_outputs(outputs);
    }

    /// Handles an incoming vote, proposal or proof.
    pub(super) fn on_vote(&mut self, from: NodeId, message: Message) {
        let Some(height) = message.height() else {
            return;
        };
        let peer = self.peers.entry(from);
        peer.height = peer.height.max(height.saturating_sub(1));
        if let Message::Vote(signed) | Message::Proposal(signed, _) = &message {
            let is_proposal = signed.slot().step == Step::Propose;
            if is_proposal != matches!(message, Message::Proposal(..))
                || !is_proposal && signed.slot().validator != from
            {
                return self.mark_faulty(from, "a malformed vote or another validator's vote");
            }
            if signed.slot().validator == from {
                peer.record_vote(*signed);
                peer.voted_at = Some(self.now);
                self.stats.record_vote(from, height, self.tip.height);
                if !self.history.insert_unverified(*signed, &self.tip, &self.keys) {
                    return self.mark_faulty(from, "a vote with an invalid signature");
                }
            }
        }
        self.process_message(from, message);
    }

    /// Passes a consensus message to the engine, buffers it, or drops it.
    fn process_message(&mut self, from: NodeId, message: Message) {
        let (next, height) = (self.tip.height + 1, message.height().unwrap_or(0));
        if height < next || height == next && !self.config.is_validator(from) {
            return;
        }
        if height > next || self.height.is_none() || self.abstention().is_some() {
            return self.future_messages.push(from, message);
        }
        match message {
            Message::Vote(signed) if self.is_redundant(&signed) => {}
            Message::Vote(signed) => self.feed(Input::Vote(signed), Some(from)),
            Message::Proof(proof) => self.feed(Input::Proof(proof), Some(from)),
            Message::Proposal(signed, block) => {
                if let Err(violation) = self.process_proposal(from, signed, block) {
                    self.mark_faulty(from, violation);
                }
            }
            _ => {}
        }
    }

    /// Returns whether `signed` is a prevote for a round in which this node has already precommitted a block. Its
    /// signature is not worth verifying.
    fn is_redundant(&self, signed: &SignedVote) -> bool {
        let Slot { height, round, step, .. } = signed.slot();
        let is_own = |it: &SignedVote| {
            it.slot().validator == self.me && it.slot().step == Step::Precommit && it.vote.block.is_some()
        };
        step == Step::Prevote && self.history.of_round(height, round).any(is_own)
    }

    /// Validates a proposal and passes it to the engine, unless it must be deferred or ignored.
    ///
    /// # Errors
    /// Returns a description of the sender's protocol violation.
    fn process_proposal(&mut self, from: NodeId, signed: SignedVote, block: Box<Block>) -> Result<(), &'static str> {
        let Some(height) = &self.height else {
            return Ok(());
        };
        let (slot, header, id) = (signed.slot(), &block.header, block.header.id());
        // The header records the round of the block's first proposal, which determines the proposers to skip.
        let is_of_its_round = signed
            .vote
            .valid_round
            .map_or(header.round == slot.round, |valid| (header.round..slot.round).contains(&valid));
        if signed.vote.block != Some(id) || slot.validator != height.core.proposer(slot.round) || !is_of_its_round {
            return Err("a proposal that is out of turn or does not match its block");
        }
        // BFT-2: the engine stores two blocks per round. If forged blocks filled both slots, it would drop this node's
        // own block during journal replay.
        if slot.validator == self.me {
            if !self.history.contains(&signed.vote) && signed.is_signed(&self.keys) {
                self.stop_as_clone();
            }
            return Ok(());
        }
        let of_round = height.proposals.iter().filter(|known| known.slot().round == slot.round);
        if of_round.clone().any(|known| known.vote == signed.vote)
            || of_round.count() >= PROPOSALS_MAX
            || !self.fits_rings(&block)
        {
            return Ok(());
        }
        let is_new = !height.accepted.contains(&id);
        // Only new blocks need these checks: a re-proposed block gets a vote only if it already had a polka.
        if signed.vote.valid_round.is_none() && (self.is_stale(header) || self.locks_member_out(header)) {
            return Ok(());
        }
        // Others may be locked on a re-proposed block. Deferring it would halt the cluster for as long as a seal takes.
        let is_new_seal = header.seals && signed.vote.valid_round.is_none();
        let must_wait = self.is_early(header) || is_new_seal && self.defers_seal(header.clock_ms());
        if slot.round > height.core.round() || is_new && must_wait {
            self.future_messages.push(from, Message::Proposal(signed, block));
            return Ok(());
        }
        if !self.history.verify(&signed, &self.keys) {
            return Err("a proposal with an invalid signature");
        }
        if is_new {
            let is_known = |signed: &_, body: &_| self.pool.contains(signed, body);
            // BFT-5
            if !block.is_complete(is_known) {
                return Err("a block whose commands do not match its header");
            }
            let checked = self.validation_context().check_block(&block, is_known);
            if let Err(reason) = &checked {
                self.mark_faulty(slot.validator, &format!("an invalid proposal ({reason})"));
            }
            if let Some(height) = &mut self.height {
                height.blocks.insert(id, checked.is_ok().then_some(*block));
            }
            self.feed(Input::Block { round: slot.round, id, is_valid: checked.is_ok() }, None);
        }
        if let Some(height) = self.height.as_mut().filter(|_| self.tip.height < slot.height) {
            height.proposals.push(signed);
            self.feed(Input::Vote(signed), Some(from));
        }
        Ok(())
    }

    /// Feeds an input to the engine and processes the outputs. `from` is held responsible for invalid signatures.
    fn feed(&mut self, input: Input, from: Option<NodeId>) {
        let Some(height) = &mut self.height else {
            return;
        };
        let mut signer = VoteSigner::new(self.me, &self.keys, &mut self.history);
        height.core.feed(input, &mut signer, self.now);
        let (outputs, VoteSigner { has_forgery, has_foreign_vote, .. }) = (height.core.take_outputs(), signer);
        if has_foreign_vote {
            self.stop_as_clone();
        }
        if let Some(from) = from.filter(|_| has_forgery) {
            self.mark_faulty(from, "a vote with an invalid signature");
        }
        self.process_outputs(outputs);
    }

    fn process_outputs(&mut self, outputs: Vec<Output>) {
        let number = self.tip.height + 1;
        let mut decided = None;
        for output in outputs {
            if let (Output::Journal(Input::Block { id, .. }), Some(height)) = (&output, &mut self.height) {
                height.accepted.insert(*id);
            }
            let block = |id: Option<Hash>| self.height.as_ref()?.blocks.get(&id?)?.clone();
            match output {
                Output::Journal(Input::Block { round, id, is_valid: true }) => {
                    let block = block(Some(id)).expect("BFT-5: the engine knows only blocks that this node holds");
                    self.journal.record(number, Entry::Block(round, Box::new(block)));
                }
                Output::Journal(input) => {
                    if let Input::Vote(signed) = &input {
                        self.record_vote(*signed);
                    }
                    self.journal.record(number, Entry::Input(input));
                }
                Output::Vote(signed) if signed.slot().step == Step::Propose => {
                    if let Some(block) = block(signed.vote.block) {
                        self.journal.hold(To::All, Message::Proposal(signed, Box::new(block)));
                    }
                }
                Output::Vote(signed) => self.journal.hold(To::All, Message::Vote(signed)),
                Output::Proof(proof) => self.journal.hold(To::All, Message::Proof(proof)),
                // Defer the commit: the engine emits its own precommit after the decision that the precommit completed.
                Output::Decided(id, certificate) => decided = decided.or(Some((block(Some(id)), certificate))),
            }
        }
        if let Some((block, certificate)) = decided {
            self.commit(block.expect("BFT-5: the engine decides only blocks that this node holds"), certificate);
        }
    }
}
