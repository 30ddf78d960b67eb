//! Adapts votes and validators to Malachite's traits. The consensus value is a block id, so the engine never sees a
//! block.

use crate::bft_types::keys::Signature;
use crate::bft_types::vote::{SignedVote, Slot, Step, Vote};
use malachite_types::{self as types, NilOrVal, Round, SignedExtension, SignedMessage, VoteType};
use mareedb_ipc::wire::NodeId;
use mareedb_trust::hash::Hash;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

#[derive(Clone, Debug)]
pub(super) struct Context;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Address(pub(super) NodeId);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Height(pub(super) u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BlockId(pub(super) Hash);

/// The validator set, in proposer order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Validators(pub(super) Arc<[Address]>);

/// A proposal, prevote or precommit. The address and value are duplicated in the engine's types because its traits
/// return references.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Message {
    pub(super) vote: Vote,
    address: Address,
    value: NilOrVal<BlockId>,
}

/// Placeholder for associated types that the engine requires but Maree-DB does not use: proposal parts, timeouts and
/// the signing scheme.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Unused;

pub(super) fn number(round: Round) -> u32 {
    round.as_u32().unwrap_or(0)
}

impl Message {
    fn new(vote: Vote) -> Message {
        let value = vote.block.map_or(NilOrVal::Nil, |id| NilOrVal::Val(BlockId(id)));
        Message { vote, address: Address(vote.slot.validator), value }
    }

    pub(super) fn at(step: Step, height: Height, round: Round, value: NilOrVal<BlockId>, address: Address) -> Message {
        let slot = Slot { height: height.0, round: number(round), step, validator: address.0 };
        let block = match value {
            NilOrVal::Nil => None,
            NilOrVal::Val(BlockId(id)) => Some(id),
        };
        Message::new(Vote { slot, block, valid_round: None })
    }
}

pub(super) fn to_engine(signed: SignedVote) -> SignedMessage<Context, Message> {
    SignedMessage::new(Message::new(signed.vote), signed.signature)
}

pub(super) fn from_engine(signed: &SignedMessage<Context, Message>) -> SignedVote {
    SignedVote { vote: signed.message.vote, signature: signed.signature }
}

impl types::Context for Context {
    type Address = Address;
    type Height = Height;
    type ProposalPart = Unused;
    type Proposal = Message;
    type Validator = Address;
    type ValidatorSet = Validators;
    type Timeouts = Unused;
    type Value = BlockId;
    type Vote = Message;
    type Extension = bytes::Bytes;
    type SigningScheme = Unused;

    fn select_proposer<'a>(&self, validators: &'a Validators, _: Height, round: Round) -> &'a Address {
        &validators.0[number(round) as usize % validators.0.len()]
    }

    fn new_proposal(
        &self,
        height: Height,
        round: Round,
        value: BlockId,
        valid_round: Round,
        address: Address,
    ) -> Message {
        let mut proposal = Message::at(Step::Propose, height, round, NilOrVal::Val(value), address);
        proposal.vote.valid_round = valid_round.as_u32();
        proposal
    }

    fn new_prevote(&self, height: Height, round: Round, value: NilOrVal<BlockId>, address: Address) -> Message {
        Message::at(Step::Prevote, height, round, value, address)
    }

    fn new_precommit(&self, height: Height, round: Round, value: NilOrVal<BlockId>, address: Address) -> Message {
        Message::at(Step::Precommit, height, round, value, address)
    }
}

impl types::Proposal<Context> for Message {
    fn height(&self) -> Height {
        Height(self.vote.slot.height)
    }

    fn round(&self) -> Round {
        Round::new(self.vote.slot.round)
    }

    fn value(&self) -> &BlockId {
        match &self.value {
            NilOrVal::Val(id) => id,
            NilOrVal::Nil => {
                unreachable!("a proposal without a block is dropped before it reaches the engine")
            }
        }
    }

    fn take_value(self) -> BlockId {
        *types::Proposal::value(&self)
    }

    fn pol_round(&self) -> Round {
        self.vote.valid_round.into()
    }

    fn validator_address(&self) -> &Address {
        &self.address
    }
}

impl types::Vote<Context> for Message {
    fn height(&self) -> Height {
        Height(self.vote.slot.height)
    }

    fn round(&self) -> Round {
        Round::new(self.vote.slot.round)
    }

    fn value(&self) -> &NilOrVal<BlockId> {
        &self.value
    }

    fn take_value(self) -> NilOrVal<BlockId> {
        self.value
    }

    fn vote_type(&self) -> VoteType {
        match self.vote.slot.step {
            Step::Precommit => VoteType::Precommit,
            Step::Propose | Step::Prevote => VoteType::Prevote,
        }
    }

    fn validator_address(&self) -> &Address {
        &self.address
    }

    fn extension(&self) -> Option<&SignedExtension<Context>> {
        None
    }

    fn take_extension(&mut self) -> Option<SignedExtension<Context>> {
        None
    }

    fn extend(self, _: SignedExtension<Context>) -> Self {
        self
    }
}

impl types::Address for Address {}

impl types::Validator<Context> for Address {
    fn address(&self) -> &Address {
        self
    }

    fn public_key(&self) -> &Unused {
        &Unused
    }

    fn voting_power(&self) -> u64 {
        1
    }
}

impl types::ValidatorSet<Context> for Validators {
    fn count(&self) -> usize {
        self.0.len()
    }

    fn total_voting_power(&self) -> u64 {
        self.0.len() as u64
    }

    fn get_by_address(&self, address: &Address) -> Option<&Address> {
        self.0.iter().find(|known| *known == address)
    }

    fn get_by_index(&self, index: usize) -> Option<&Address> {
        self.0.get(index)
    }
}

impl types::Height for Height {
    const ZERO: Self = Height(0);
    const INITIAL: Self = Height(1);

    fn increment_by(&self, by: u64) -> Self {
        Height(self.0.saturating_add(by))
    }

    fn decrement_by(&self, by: u64) -> Option<Self> {
        self.0.checked_sub(by).map(Height)
    }

    fn as_u64(&self) -> u64 {
        self.0
    }
}

impl types::Value for BlockId {
    type Id = BlockId;

    fn id(&self) -> BlockId {
        *self
    }
}

impl types::ProposalPart<Context> for Unused {
    fn is_first(&self) -> bool {
        true
    }

    fn is_last(&self) -> bool {
        true
    }
}

impl types::Timeouts<Context> for Unused {
    fn duration_for(&self, _: types::Timeout) -> Duration {
        Duration::ZERO
    }
}

impl types::SigningScheme for Unused {
    type DecodingError = &'static str;
    type Signature = Signature;
    type PublicKey = Unused;
    type PrivateKey = Unused;

    fn decode_signature(bytes: &[u8]) -> Result<Signature, &'static str> {
        mareedb_ipc::wire::decode(bytes).map_err(|_| "invalid signature encoding")
    }

    fn encode_signature(signature: &Signature) -> Vec<u8> {
        signature.0.concat()
    }

    fn decode_public_key(_: &[u8]) -> Result<Unused, &'static str> {
        Ok(Unused)
    }

    fn encode_public_key(_: &Unused) -> Vec<u8> {
        Vec::new()
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for Height {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for BlockId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0[..4].iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}
