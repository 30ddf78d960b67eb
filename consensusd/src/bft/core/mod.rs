//! Decides one height by Tendermint, with Malachite's core (ADR 39). Only this folder names that library.
//!
//! It is a function from inputs to outputs, without clock, randomness or tasks. The same inputs give the same votes: so a journal of them brings
//! it back after a crash.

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

/// The library's log target. It logs each vote.
pub const LOG_TARGET: &str = "arc_malachitebft";

/// What a round waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Wait {
    /// The message of this step, or those that are missing after a quorum has voted for different things.
    For(Step),
    /// Any progress. Then this node's votes are sent again.
    Progress,
}

/// What the engine takes, and what the journal keeps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Input {
    /// A proposal, a prevote or a precommit.
    Vote(SignedVote),
    /// A block is here, and was checked.
    Block {
        /// The round of its proposal.
        round: u32,
        /// Its id.
        id: Hash,
        /// Whether it may get votes.
        is_valid: bool,
    },
    /// Several votes.
    Proof(Proof),
    /// A round has waited long enough.
    Timeout(u32, Wait),
}

/// What the engine asks for, in order.
#[derive(Debug)]
pub enum Output {
    /// What follows may leave only when this is on disk.
    Journal(Input),
    /// For all validators.
    Vote(SignedVote),
    /// The same.
    Proof(Proof),
    /// The height is decided.
    Decided(Hash, Certificate),
}

/// Signs and verifies for the engine.
pub trait Signer {
    /// Signs a vote of this node.
    fn sign(&mut self, vote: Vote) -> SignedVote;
    /// Whether its validator has signed a vote.
    fn is_signed(&mut self, vote: &SignedVote) -> bool;
}

/// The engine for one height.
pub struct Core {
    state: State<Context>,
    effects: Effects,
}

/// Carries out what the library asks for.
struct Effects {
    validators: Validators,
    /// How long the first round waits for its proposal.
    propose_ms: u64,
    now: u64,
    timers: BTreeMap<(u32, Wait), u64>,
    /// The round for which this node has to make a block.
    needs_block: Option<u32>,
    outputs: Vec<Output>,
}

impl Core {
    /// Starts a height, and takes the inputs that the journal has of it. Their [`Output::Journal`]s come again. `proposers`: all validators, in
    /// the order in which they propose.
    ///
    /// # Panics
    /// BFT-1: the inputs lead to another vote than the one among them.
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
            // It gets nothing of later heights, and so queues nothing.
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
        // No restart, which would forget what was signed; no target time, by which the machine's clock would decide.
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

    /// The present round.
    pub fn round(&self) -> u32 {
        number(self.state.round())
    }

    /// Who proposes in a round.
    pub fn proposer(&self, round: u32) -> NodeId {
        self.state.get_proposer(self.state.height(), Round::new(round)).0
    }

    /// The round for which this node has to [propose](Core::propose) now. It is told once.
    pub fn take_turn(&mut self) -> Option<u32> {
        let round = self.effects.needs_block.take()?;
        (round == self.round() && self.state.driver.step_is_propose()).then_some(round)
    }

    /// Proposes a block of this node.
    pub fn propose(&mut self, id: Hash, signer: &mut dyn Signer, now: u64) {
        self.effects.now = now;
        let value = LocallyProposedValue::new(self.state.height(), self.state.round(), BlockId(id));
        self.process(malachite::Input::Propose(value), signer);
    }

    /// Takes an input of this height. What is not well-formed is dropped.
    pub fn feed(&mut self, input: Input, signer: &mut dyn Signer, now: u64) {
        self.effects.now = now;
        if let Some(input) = self.convert(input) {
            self.process(input, signer);
        }
    }

    /// A timeout that is due, to be fed.
    pub fn take_timeout(&mut self, now: u64) -> Option<Input> {
        let timers = &mut self.effects.timers;
        let ((round, wait), _) = timers.extract_if(.., |_, at| *at <= now).next()?;
        Some(Input::Timeout(round, wait))
    }

    /// What it has asked for since the last call.
    pub fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.effects.outputs)
    }

    fn process(&mut self, input: malachite::Input<Context>, signer: &mut dyn Signer) {
        match run(&mut self.state, input, |effect| self.effects.carry_out(effect, signer)) {
            Ok(()) => {}
            Err(error @ malachite::Error::ReplayDivergence(..)) => panic!("BFT-1: {error}"),
            Err(error) => tracing::warn!(%error, "the consensus engine has dropped an input"),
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

#[expect(clippy::result_large_err, reason = "the library's macro returns it")]
fn run(
    state: &mut State<Context>,
    input: malachite::Input<Context>,
    mut carry_out: impl FnMut(Effect<Context>) -> Resume<Context>,
) -> Result<(), malachite::Error<Context>> {
    malachite::process!(input: input, state: state, metrics: &(), with: effect => Ok::<_, ()>(carry_out(effect)))
}

/// Whether an honest validator could have signed a vote at this height.
fn is_well_formed(vote: &Vote, height: u64) -> bool {
    vote.slot.height == height
        && match vote.slot.step {
            Step::Propose => vote.block.is_some() && vote.valid_round < Some(vote.slot.round),
            Step::Prevote | Step::Precommit => vote.valid_round.is_none(),
        }
}

/// A proof as the engine takes it, if it has the votes that its kind needs. The engine asks for their signatures only if they tell it something new.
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

/// How long a round waits. Each one waits half as long again as the first, so that in the end a slow network is enough.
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

/// An input of the library as the journal keeps it.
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
        other => unreachable!("BFT-2: the journal has no place for {other:?}"),
    }
}

impl Effects {
    fn output(&mut self, output: Output, resume: impl Resumable<Context, Value = ()>) -> Resume<Context> {
        self.outputs.push(output);
        resume.resume_with(())
    }

    fn carry_out(&mut self, effect: Effect<Context>, signer: &mut dyn Signer) -> Resume<Context> {
        match effect {
            Effect::CancelAllTimeouts(resume) => {
                self.timers.clear();
                resume.resume_with(())
            }
            Effect::CancelTimeout(timeout, resume) => {
                // A round certificate cancels this one, too, and then nothing would be sent again in a round that waits for a lost vote.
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
            // Only of one that the engine has made, from votes that were verified.
            Effect::VerifyCommitCertificate(_, _, _, resume) => resume.resume_with(Ok(())),
            // A proposal is always sent with its block, and evidence is found outside.
            Effect::StartRound(.., resume) | Effect::RestreamProposal(.., resume) | Effect::Finalize(.., resume) => {
                resume.resume_with(())
            }
            other @ (Effect::CertVerifiedSyncValue(..)
            | Effect::CertRejectedSyncValue(..)
            | Effect::VerifyExtendedCommitCertificate(..)
            | Effect::ExtendVote(..)
            | Effect::VerifyVoteExtension(..)) => unreachable!("no input leads to {other:?}"),
        }
    }
}

impl Input {
    /// The slot of the vote, if it is one.
    pub fn slot(&self) -> Option<Slot> {
        match self {
            Input::Vote(signed) => Some(signed.slot()),
            _ => None,
        }
    }
}
