//! Runs Tendermint for one height, using Malachite's core (ADR 39). Only this folder depends on that library.
//!
//! The engine maps inputs to outputs and uses no clock, randomness or tasks. The same inputs produce the same votes, so
//! replaying the journal restores its state after a crash.

mod context;

use crate::bft_types::vote::{Certificate, Proof, ProofKind, Signatures, SignedVote, Slot, Step, Vote};
use context::{Address, BlockId, Context, Height, Validators, from_engine, number, to_engine};
use malachite::{
    ConsensusMsg, Effect, LivenessMsg, LocallyProposedValue, Params, ProposedValue, Resumable, Resume,
    SignedConsensusMsg, State,
};
use malachite_types::{
    self as types, CertificateError, PolkaCertificate, PolkaSignature, Round, RoundCertificate, RoundCertificateType,
    RoundSignature, TimeoutKind, Validity, ValueOrigin, ValuePayload, VoteExtensionPolicy,
};
use mareedb_ipc::wire::NodeId;
use mareedb_trust::hash::Hash;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The log target of Malachite, which logs every vote.
pub const LOG_TARGET: &str = "arc_malachitebft";

/// The kind of a round's timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Wait {
    /// The timeout of a step. It waits for the proposal, or for the remaining votes after a quorum has voted for
    /// different values.
    For(Step),
    /// The rebroadcast timeout. If the round makes no progress, this node resends its votes.
    Progress,
}

/// An input to the engine, as stored in the journal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Input {
    /// A proposal, a prevote or a precommit.
    Vote(SignedVote),
    /// A proposed block was received and validated.
    Block {
        /// The round in which the block was proposed.
        round: u32,
        /// The block id.
        id: Hash,
        /// Whether the block passed validation.
        is_valid: bool,
    },
    /// A polka or a round certificate.
    Proof(Proof),
    /// A timeout of the given round has elapsed.
    Timeout(u32, Wait),
}

/// An action requested by the engine. Outputs must be processed in order.
#[derive(Debug)]
pub enum Output {
    /// An input to write to the journal. Later outputs may be sent only once it is durable.
    Journal(Input),
    /// A proposal or vote to broadcast to all validators.
    Vote(SignedVote),
    /// A proof to broadcast to all validators.
    Proof(Proof),
    /// The height is decided.
    Decided(Hash, Certificate),
}

/// Signs and verifies votes for the engine.
pub trait Signer {
    /// Signs a vote with this node's key.
    fn sign(&mut self, vote: Vote) -> SignedVote;
    /// Returns whether `vote` has a valid signature from its validator.
    fn is_signed(&mut self, vote: &SignedVote) -> bool;
}

/// The engine for one height.
pub struct Core {
    state: State<Context>,
    effects: Effects,
}

/// Executes Malachite's effects.
struct Effects {
    validators: Validators,
    /// The propose timeout of round 0.
    propose_ms: u64,
    now: u64,
    timers: BTreeMap<(u32, Wait), u64>,
    /// The round for which this node must build a block.
    needs_block: Option<u32>,
    outputs: Vec<Output>,
}

impl Core {
    /// Starts a height and replays its journal. Replayed inputs are emitted again as [`Output::Journal`]. `proposers`
    /// lists all validators in proposer order.
    ///
    /// # Panics
    /// Panics if the replay produces a vote that differs from the one in the journal (BFT-1).
    pub fn start(
        (height, me): (u64, NodeId),
        proposers: &[NodeId],
        propose_ms: u64,
        journal: Vec<Input>,
        signer: &mut dyn Signer,
        now: u64,
    ) -> Core {
        let validators = Validators(proposers.iter().copied().map(Address).collect());
        let params = Params {
            address: Address(me),
            threshold_params: types::ThresholdParams::default(),
            value_payload: ValuePayload::ProposalAndParts,
            enabled: true,
        };
        let mut core = Core {
            // The engine never receives inputs for later heights, so it needs no queue.
            state: State::new(Context, Height(height), validators.clone(), params, 0, 0),
            effects: Effects {
                validators: validators.clone(),
                propose_ms,
                now,
                timers: BTreeMap::new(),
                needs_block: None,
                outputs: Vec::new(),
            },
        };
        // A restart would discard the signed votes, and a target time would make the engine depend on the system clock.
        // Use neither.
        let start =
            malachite::Input::StartHeight(Height(height), validators, false, None, VoteExtensionPolicy::Disabled);
        core.process(start, signer);
        let journal: Vec<_> = journal.into_iter().filter_map(|input| core.convert(input)).collect();
        core.state.index_wal_entries(&journal);
        for input in journal {
            core.process(input, signer);
        }
        core.state.reset_entries_index();
        core
    }

    /// Returns the current round.
    pub fn round(&self) -> u32 {
        number(self.state.round())
    }

    /// Returns the proposer of `round`.
    pub fn proposer(&self, round: u32) -> NodeId {
        self.state.get_proposer(self.state.height(), Round::new(round)).0
    }

    /// Returns the round in which this node must [propose](Core::propose) now. Each round is returned only once.
    pub fn take_proposal_round(&mut self) -> Option<u32> {
        let round = self.effects.needs_block.take()?;
        (round == self.round() && self.state.driver.step_is_propose()).then_some(round)
    }

    /// Proposes a block that this node has built.
    pub fn propose(&mut self, id: Hash, signer: &mut dyn Signer, now: u64) {
        self.effects.now = now;
        let value = LocallyProposedValue::new(self.state.height(), self.state.round(), BlockId(id));
        self.process(malachite::Input::Propose(value), signer);
    }

    /// Processes an input for this height. Malformed inputs are dropped.
    pub fn feed(&mut self, input: Input, signer: &mut dyn Signer, now: u64) {
        self.effects.now = now;
        if let Some(input) = self.convert(input) {
            self.process(input, signer);
        }
    }

    /// Removes and returns an elapsed timeout, which the caller passes to [`Core::feed`].
    pub fn take_timeout(&mut self, now: u64) -> Option<Input> {
        let timers = &mut self.effects.timers;
        let ((round, wait), _) = timers.extract_if(.., |_, at| *at <= now).next()?;
        Some(Input::Timeout(round, wait))
    }

    /// Returns the outputs produced since the last call.
    pub fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.effects.outputs)
    }

    fn process(&mut self, input: malachite::Input<Context>, signer: &mut dyn Signer) {
        match run(&mut self.state, input, |effect| self.effects.execute(effect, signer)) {
            Ok(()) => {}
            Err(error @ malachite::Error::ReplayDivergence(..)) => panic!("BFT-1: {error}"),
            Err(error) => tracing::warn!(%error, "the consensus engine dropped an input"),
        }
    }

    fn convert(&self, input: Input) -> Option<malachite::Input<Context>> {
        let height = self.state.height();
        Some(match input {
            Input::Vote(signed) if !is_well_formed(&signed.vote, height.0) => return None,
            Input::Vote(signed) if signed.slot().step == Step::Propose => malachite::Input::Proposal(to_engine(signed)),
            Input::Vote(signed) => malachite::Input::Vote(to_engine(signed)),
            Input::Block { round, id, is_valid } => {
                let value = ProposedValue {
                    height,
                    round: Round::new(round),
                    valid_round: Round::Nil,
                    proposer: Address(self.proposer(round)),
                    value: BlockId(id),
                    validity: Validity::from_bool(is_valid),
                };
                malachite::Input::ProposedValue(value, ValueOrigin::Consensus)
            }
            Input::Proof(proof) => to_certificate(&proof, height, &self.effects.validators)?,
            Input::Timeout(round, wait) => {
                let kind = match wait {
                    Wait::For(Step::Propose) => TimeoutKind::Propose,
                    Wait::For(Step::Prevote) => TimeoutKind::Prevote,
                    Wait::For(Step::Precommit) => TimeoutKind::Precommit,
                    Wait::Progress => TimeoutKind::Rebroadcast,
                };
                malachite::Input::TimeoutElapsed(types::Timeout::new(Round::new(round), kind))
            }
        })
    }
}

#[expect(clippy::result_large_err, reason = "the error type comes from the library's macro")]
fn run(
    state: &mut State<Context>,
    input: malachite::Input<Context>,
    mut execute: impl FnMut(Effect<Context>) -> Resume<Context>,
) -> Result<(), malachite::Error<Context>> {
    malachite::process!(input: input, state: state, metrics: &(), with: effect => Ok::<_, ()>(execute(effect)))
}

/// Returns whether an honest validator could have signed `vote` at `height`.
fn is_well_formed(vote: &Vote, height: u64) -> bool {
    vote.slot.height == height
        && match vote.slot.step {
            Step::Propose => vote.block.is_some() && vote.valid_round < Some(vote.slot.round),
            Step::Prevote | Step::Precommit => vote.valid_round.is_none(),
        }
}

/// Converts a proof to an engine input, if it has the votes that its kind requires. The engine verifies the signatures
/// only if the proof carries new information.
fn to_certificate(proof: &Proof, height: Height, all: &Validators) -> Option<malachite::Input<Context>> {
    let first = proof.votes.first()?.vote;
    let fits = |vote: &Vote| match (proof.kind, vote.slot.step) {
        (ProofKind::Polka, Step::Prevote) => vote.block == first.block,
        (ProofKind::RoundOver, Step::Precommit) | (ProofKind::RoundReached, Step::Prevote | Step::Precommit) => true,
        _ => false,
    };
    let mut signers = BTreeSet::new();
    for SignedVote { vote, .. } in &proof.votes {
        let is_signer = all.0.contains(&Address(vote.slot.validator)) && signers.insert(vote.slot.validator);
        (is_signer && vote.slot.round == first.slot.round && is_well_formed(vote, height.0) && fits(vote))
            .then_some(())?;
    }
    let thirds = if proof.kind == ProofKind::RoundReached { 1 } else { 2 };
    (3 * signers.len() > thirds * all.0.len()).then_some(())?;
    let round = Round::new(first.slot.round);
    let votes = proof.votes.iter().map(|signed| to_engine(*signed));
    let cert_type = match proof.kind {
        ProofKind::RoundOver => RoundCertificateType::Precommit,
        ProofKind::RoundReached => RoundCertificateType::Skip,
        ProofKind::Polka => {
            let signature = |it: &SignedVote| PolkaSignature::new(Address(it.slot().validator), it.signature);
            let polka_signatures = proof.votes.iter().map(signature).collect();
            let polka = PolkaCertificate { height, round, value_id: BlockId(first.block?), polka_signatures };
            return Some(malachite::Input::PolkaCertificate(polka));
        }
    };
    let round_signatures = votes.map(|it| {
        use types::Vote;
        RoundSignature::new(it.vote_type(), *it.value(), *it.validator_address(), it.signature)
    });
    let certificate = RoundCertificate { height, round, cert_type, round_signatures: round_signatures.collect() };
    Some(malachite::Input::RoundCertificate(certificate))
}

fn polka(certificate: &PolkaCertificate<Context>) -> Proof {
    let votes = certificate.votes(&Context).map(|vote| from_engine(&vote));
    Proof { kind: ProofKind::Polka, votes: votes.collect() }
}

fn round_proof(certificate: &RoundCertificate<Context>) -> Proof {
    let kind = match certificate.cert_type {
        RoundCertificateType::Precommit => ProofKind::RoundOver,
        RoundCertificateType::Skip => ProofKind::RoundReached,
    };
    let votes = certificate.votes(&Context).map(|vote| from_engine(&vote));
    Proof { kind, votes: votes.collect() }
}

fn timer(timeout: types::Timeout) -> (u32, Wait) {
    let wait = match timeout.kind {
        TimeoutKind::Propose => Wait::For(Step::Propose),
        TimeoutKind::Prevote => Wait::For(Step::Prevote),
        TimeoutKind::Precommit => Wait::For(Step::Precommit),
        TimeoutKind::Rebroadcast | TimeoutKind::FinalizeHeight(_) => Wait::Progress,
    };
    (number(timeout.round), wait)
}

/// Returns the duration of a timeout. Step timeouts grow by half of their initial value each round, so that even a slow
/// network eventually meets them.
pub fn timeout_ms(propose_ms: u64, round: u32, wait: Wait) -> u64 {
    let grown = propose_ms * (2 + u64::from(round.min(200))) / 2;
    match wait {
        Wait::For(Step::Propose) => grown,
        Wait::For(Step::Prevote | Step::Precommit) => grown / 5,
        Wait::Progress => propose_ms,
    }
}

fn verify(proof: &Proof, signer: &mut dyn Signer) -> Result<(), CertificateError<Context>> {
    let is_signed = proof.votes.iter().all(|vote| signer.is_signed(vote));
    is_signed.then_some(()).ok_or(CertificateError::VerificationError(None))
}

/// Converts a Malachite input to its journal representation.
fn journaled(input: malachite::Input<Context>) -> Input {
    match input {
        malachite::Input::Vote(signed) | malachite::Input::Proposal(signed) => Input::Vote(from_engine(&signed)),
        malachite::Input::ProposedValue(value, _) => {
            Input::Block { round: number(value.round), id: value.value.0, is_valid: value.validity.is_valid() }
        }
        malachite::Input::PolkaCertificate(certificate) => Input::Proof(polka(&certificate)),
        malachite::Input::TimeoutElapsed(timeout) => {
            let (round, wait) = timer(timeout);
            Input::Timeout(round, wait)
        }
        other => unreachable!("BFT-2: the journal cannot store {other:?}"),
    }
}

impl Effects {
    fn output(&mut self, output: Output, resume: impl Resumable<Context, Value = ()>) -> Resume<Context> {
        self.outputs.push(output);
        resume.resume_with(())
    }

    fn execute(&mut self, effect: Effect<Context>, signer: &mut dyn Signer) -> Resume<Context> {
        match effect {
            Effect::CancelAllTimeouts(resume) => {
                self.timers.clear();
                resume.resume_with(())
            }
            Effect::CancelTimeout(timeout, resume) => {
                // Keep the rebroadcast timer. A round certificate would cancel it, and a round that waits for a lost
                // vote would then never resend anything.
                if timeout.kind != TimeoutKind::Rebroadcast {
                    self.timers.remove(&timer(timeout));
                }
                resume.resume_with(())
            }
            Effect::ScheduleTimeout(timeout, resume) => {
                let (round, wait) = timer(timeout);
                self.timers.insert((round, wait), self.now + timeout_ms(self.propose_ms, round, wait));
                resume.resume_with(())
            }
            Effect::GetValue(_, round, _, resume) => {
                self.needs_block = round.as_u32();
                resume.resume_with(())
            }
            Effect::PublishConsensusMsg(
                SignedConsensusMsg::Vote(signed) | SignedConsensusMsg::Proposal(signed),
                resume,
            )
            | Effect::PublishLivenessMsg(LivenessMsg::Vote(signed), resume)
            | Effect::RepublishVote(signed, resume) => self.output(Output::Vote(from_engine(&signed)), resume),
            Effect::PublishLivenessMsg(LivenessMsg::PolkaCertificate(certificate), resume) => {
                self.output(Output::Proof(polka(&certificate)), resume)
            }
            Effect::PublishLivenessMsg(LivenessMsg::SkipRoundCertificate(certificate), resume)
            | Effect::RepublishRoundCertificate(certificate, resume) => {
                self.output(Output::Proof(round_proof(&certificate)), resume)
            }
            Effect::WalAppend(_, input, resume) => self.output(Output::Journal(journaled(input)), resume),
            Effect::Decide(decided, _, resume) => {
                let signatures = decided.commit_signatures.iter();
                let mut precommits: Vec<_> = signatures.map(|it| (it.address.0, it.signature)).collect();
                precommits.sort_by_key(|(node, _)| *node);
                let certificate = Certificate { round: number(decided.round), precommits: Signatures(precommits) };
                self.output(Output::Decided(decided.value_id.0, certificate), resume)
            }
            Effect::SignVote(message, resume) => resume.resume_with(to_engine(signer.sign(message.vote))),
            Effect::SignProposal(message, resume) => resume.resume_with(to_engine(signer.sign(message.vote))),
            Effect::VerifySignature(signed, _, resume) => {
                let (ConsensusMsg::Vote(message) | ConsensusMsg::Proposal(message)) = signed.message;
                resume.resume_with(signer.is_signed(&SignedVote { vote: message.vote, signature: signed.signature }))
            }
            Effect::VerifyPolkaCertificate(certificate, _, _, resume) => {
                resume.resume_with(verify(&polka(&certificate), signer))
            }
            Effect::VerifyRoundCertificate(certificate, _, _, resume) => {
                resume.resume_with(verify(&round_proof(&certificate), signer))
            }
            // The engine built this certificate itself, from verified votes.
            Effect::VerifyCommitCertificate(_, _, _, resume) => resume.resume_with(Ok(())),
            // Proposals are always sent with their block, and evidence is collected outside the engine.
            Effect::StartRound(.., resume) | Effect::RestreamProposal(.., resume) | Effect::Finalize(.., resume) => {
                resume.resume_with(())
            }
            other @ (Effect::CertVerifiedSyncValue(..)
            | Effect::CertRejectedSyncValue(..)
            | Effect::VerifyExtendedCommitCertificate(..)
            | Effect::ExtendVote(..)
            | Effect::VerifyVoteExtension(..)) => unreachable!("unexpected effect: {other:?}"),
        }
    }
}

impl Input {
    /// Returns the slot if this input is a vote.
    pub fn slot(&self) -> Option<Slot> {
        match self {
            Input::Vote(signed) => Some(signed.slot()),
            _ => None,
        }
    }
}
