//! Checks the invariants of BFT mode (docs/invariants.md) against the validators' decisions, messages and views.

use crate::checks::Violation;
use crate::plan::{Kind, Plan};
use bytes::Bytes;
use mareedb_consensusd::bft::Validator;
use mareedb_consensusd::bft_types::messages::Message;
use mareedb_consensusd::bft_types::vote::{Slot, Vote};
use mareedb_consensusd::rpc::frame::Frame;
use mareedb_ipc::wire::bft::BftView;
use mareedb_ipc::wire::stable::bft::Abstention;
use mareedb_ipc::wire::stable::tamperlock::Hash;
use mareedb_ipc::wire::{NodeId, decode_record};
use std::collections::{BTreeMap, BTreeSet};

/// How far a block's timestamp may be ahead of the true time.
const AHEAD_MS_MAX: u64 = 5_000;
/// The grace period that keys and leases get beyond their TTL. Blocks may overstate the elapsed time by this much.
const GRACE_MS: u64 = 2_000;
/// Once this many validators hold a vote, the responses of every quorum include it (BFT-3).
const HOLDERS: usize = 3;

/// The data retained for a decided block.
struct Decided {
    block: Hash,
    numbers: BTreeMap<NodeId, u64>,
}

/// Checks the BFT invariants against the blocks and votes observed so far.
#[derive(Default)]
pub struct BftChecks {
    blocks: BTreeMap<u64, Decided>,
    /// The timestamp of the first block, minus the simulation time at which it was decided.
    epoch_ms: Option<u64>,
    /// The smallest difference so far between a block's monotonic time and the simulation time at which it was decided.
    min_lead_ms: Option<u64>,
    /// The first vote in each slot, and the nodes that have received it.
    votes: BTreeMap<Slot, (Vote, BTreeSet<usize>)>,
}

fn require(holds: bool, id: &'static str, message: impl FnOnce() -> String) -> Result<(), Violation> {
    holds.then_some(()).ok_or_else(|| Violation { id, message: message() })
}

/// Converts a node id to its index. Nodes get their ids in the order of their names.
fn number_of(node: NodeId) -> usize {
    usize::try_from(node.0).expect("node ids are small") - 1
}

fn has_old_disk(plan: &Plan) -> bool {
    plan.kinds == [Kind::OldDisk]
}

impl BftChecks {
    /// Checks a validator's latest block and the amount of data that it buffers.
    pub fn check_validator(&mut self, number: usize, validator: &Validator, now_ms: u64) -> Result<(), Violation> {
        let (tip, node) = (validator.tip(), number + 1);
        require(validator.buffer_usage_percent() <= 100, "BFT-14", || {
            format!("node{node} buffers more data from another node than the limit allows")
        })?;
        if let Some(known) = self.blocks.get(&tip.height) {
            return require(known.block == tip.block, "BFT-1", || {
                format!("fork: node{node} has a different block at height {}", tip.height)
            });
        }
        if tip.height == 0 {
            return Ok(());
        }
        let true_ms = *self.epoch_ms.get_or_insert(tip.time_ms - now_ms) + now_ms;
        require(tip.time_ms <= true_ms + AHEAD_MS_MAX, "BFT-8", || {
            format!("the timestamp of block {} is {} ms in the future", tip.height, tip.time_ms - true_ms)
        })?;
        if let Some(lead_ms) = tip.monotonic_ms.map(|ms| ms - now_ms) {
            let min_ms = *self.min_lead_ms.insert(self.min_lead_ms.map_or(lead_ms, |least| least.min(lead_ms)));
            require(lead_ms - min_ms <= GRACE_MS, "BFT-22", || {
                format!("block {} overstates the elapsed time by {} ms", tip.height, lead_ms - min_ms)
            })?;
        }
        let before = self.blocks.get(&(tip.height - 1)).into_iter().flat_map(|it| &it.numbers);
        let grows = |(author, last): (&NodeId, &u64)| tip.numbers.get(author).is_none_or(|now| now >= last);
        require({ before }.all(grows), "BFT-12", || format!("block {} contains a duplicate bundle", tip.height))?;
        self.blocks.insert(tip.height, Decided { block: tip.block, numbers: tip.numbers.clone() });
        Ok(())
    }

    /// Checks on each delivered frame that an honest node casts only one vote per slot.
    pub fn check_frame(&mut self, plan: &Plan, (from, to): (usize, usize), frame: &Bytes) -> Result<(), Violation> {
        if plan.misbehaviour(from).is_some() {
            return Ok(());
        }
        let Ok(Frame::Authenticated { frame, .. }) = decode_record(frame) else {
            return Ok(());
        };
        let Ok(Frame::Bft(Message::Vote(signed) | Message::Proposal(signed, _))) = decode_record(&frame) else {
            return Ok(());
        };
        if number_of(signed.slot().validator) != from {
            return Ok(());
        }
        let (first, holders) = self.votes.entry(signed.slot()).or_insert((signed.vote, BTreeSet::new()));
        if *first == signed.vote {
            holders.insert(to);
            return Ok(());
        }
        let id = if has_old_disk(plan) { "BFT-3" } else { "BFT-1" };
        require(has_old_disk(plan) && holders.len() < HOLDERS, id, || {
            format!("node{} signed two different votes for {:?}", from + 1, signed.slot())
        })
    }

    /// Checks an honest node's view. It must not accuse another honest node, and no honest node may have forgotten a
    /// vote.
    pub fn check_view(plan: &Plan, number: usize, view: &BftView) -> Result<(), Violation> {
        let is_checked = plan.misbehaviour(number).is_none() && !has_old_disk(plan);
        for validator in
            view.validators.iter().filter(|it| is_checked && plan.misbehaviour(number_of(it.node)).is_none())
        {
            let (by, of) = (number + 1, validator.node.0);
            let is_accused = validator.has_equivocated
                || validator.fault.is_some()
                || validator.abstains == Some(Abstention::Cloned);
            require(!is_accused, "ALARM", || {
                format!("node{by} accuses node{of}, which is honest: {:?}, {:?}", validator.fault, validator.abstains)
            })?;
            require(validator.abstains != Some(Abstention::StaleDisk), "BFT-2", || {
                format!("node{of} sent a vote that is missing from its journal")
            })?;
        }
        Ok(())
    }
}
