//! Bundles the commands from this node's gateway, and tracks each bundle until a block includes it or no block can.
//!
//! BFT-10: a node bundles only its own commands. gatewayd rejects commands that peers forward.

use super::pool::{AUTHOR_BUNDLES_MAX, AUTHOR_BYTES_MAX};
use crate::bft::validation::{Judge, Refusal};
use crate::bft_types::block::{
    BUNDLE_COMMANDS_MAX, BUNDLE_EXTRA_BYTES, Body, Bundle, BundleHead, COMMAND_EXTRA_BYTES, Header, room, transfer_ms,
};
use crate::bft_types::tip::Tip;
use crate::gateway_replies::{Call, GatewayReplies};
use crate::group::Proposal;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::lasting::forwarded::ConsensusError;
use mareedb_ipc::world::{Failpoint, failpoint};
use std::collections::VecDeque;
use std::sync::Arc;

/// Size above which no more commands are added to a bundle.
const BUNDLE_BYTES: usize = 256 << 10;

/// Maximum total size of the commands that wait to be bundled.
const WAITING_BYTES_MAX: usize = 8 << 20;
/// Validity period of a bundle. It is extended at both ends by the maximum clock offset.
const VALID_MS: u64 = 1_000;
/// Delay before a pending bundle is resent, counted from when its last transmission should have arrived.
const RESEND_MS: u64 = 200;
/// Time after which the outcome of a bundle that is still pending is reported as unknown.
const OPEN_MS_MAX: u64 = 10_000;

/// Number of network transfers to allow for a bundle: by itself, in a proposal, and possibly in a second proposal.
const CROSSINGS: u64 = 3;

/// A bundle that may still be included in a block.
struct Open {
    bundle: Bundle,
    calls: Vec<Call>,
    made_at: u64,
    sent_at: u64,
}

impl Open {
    fn transfer_ms(&self) -> u64 {
        transfer_ms(self.bundle.body.0.len())
    }
}

/// This node's queued commands and pending bundles.
pub(crate) struct Author {
    me: NodeId,
    replies: Arc<GatewayReplies>,
    waiting: VecDeque<Proposal>,
    waiting_bytes: usize,
    /// The time since which commands have been waiting.
    waiting_since: u64,
    open: Vec<Open>,
    last_number: u64,
}

impl Author {
    pub(crate) fn new(me: NodeId, replies: Arc<GatewayReplies>) -> Author {
        Author {
            me,
            replies,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            waiting_since: 0,
            open: Vec::new(),
            last_number: 0,
        }
    }

    /// Queues a command. Its call receives exactly one response.
    pub(crate) fn add(&mut self, proposal: Proposal, now: u64) {
        if self.waiting_bytes >= WAITING_BYTES_MAX {
            return self.replies.proposed(proposal.call, Err(ConsensusError::Overloaded));
        }
        if self.waiting.is_empty() {
            self.waiting_since = now;
        }
        self.waiting_bytes += proposal.command.len() + COMMAND_EXTRA_BYTES;
        self.waiting.push_back(proposal);
    }

    /// Returns the time since which commands have been waiting, or `None` if the queue is empty.
    pub(crate) fn waiting_since(&self) -> Option<u64> {
        (!self.waiting.is_empty()).then_some(self.waiting_since)
    }

    fn take_waiting(&mut self) -> Option<Proposal> {
        let proposal = self.waiting.pop_front()?;
        self.waiting_bytes -= proposal.command.len() + COMMAND_EXTRA_BYTES;
        Some(proposal)
    }

    /// Builds the next bundle from the queued commands, unless it would not fit in the peers' mempools. `clock_ms` is
    /// the wall-clock time.
    pub(crate) fn bundle(&mut self, judge: Judge<'_>, clock_ms: u64, now: u64) -> Option<Bundle> {
        let open_bytes: usize = self.open.iter().map(|open| open.bundle.body.0.len()).sum();
        if self.waiting.is_empty() || self.open.len() >= AUTHOR_BUNDLES_MAX / 2 || open_bytes >= AUTHOR_BYTES_MAX / 2 {
            return None;
        }
        let (time_ms, offset_ms) = (clock_ms.max(judge.tip.time_ms), judge.config.settings.clock_offset_ms);
        // A bundle exceeds `BUNDLE_BYTES` only if it holds a single command.
        let large_bytes = self.waiting.front().map(|first| first.command.len()).filter(|bytes| *bytes > BUNDLE_BYTES);
        let valid_ms = VALID_MS + large_bytes.map_or(0, transfer_ms);
        let (from_ms, until_ms) = (time_ms.saturating_sub(offset_ms), time_ms + valid_ms + offset_ms);
        let room = room(judge.config).saturating_sub(BUNDLE_EXTRA_BYTES);
        let (mut taken, mut bytes) = (Vec::new(), 0);
        while let Some(next) = self.waiting.front() {
            let more = next.command.len() + COMMAND_EXTRA_BYTES;
            if !taken.is_empty() && (bytes + more > room.min(BUNDLE_BYTES) || taken.len() == BUNDLE_COMMANDS_MAX) {
                break;
            }
            let proposal = self.take_waiting()?;
            let refusal = if more > room {
                Some(too_large(proposal.command.len(), room - room.min(COMMAND_EXTRA_BYTES)))
            } else if proposal.until.is_over() && !failpoint(Failpoint::LateProposed) {
                // ONCE-2
                Some(ConsensusError::NotReady)
            } else {
                judge.command(&proposal.command, self.me, from_ms..=until_ms).err().map(refused)
            };
            if let Some(why) = refusal {
                self.replies.proposed(proposal.call, Err(why));
                continue;
            }
            bytes += more;
            taken.push(proposal);
        }
        self.waiting_since = now;
        let commands = u32::try_from(taken.len()).ok().filter(|commands| *commands > 0)?;
        let body = Body::of(taken.iter().map(|proposal| &proposal.command[..]));
        self.last_number = self.last_number.max(judge.tip.number_of(self.me)) + 1;
        let head =
            BundleHead { author: self.me, number: self.last_number, from_ms, until_ms, commands, body: body.hash() };
        let bundle = Bundle { signed: head.signed(judge.keys), body };
        let calls = taken.into_iter().map(|proposal| proposal.call).collect();
        self.open.push(Open { bundle: bundle.clone(), calls, made_at: now, sent_at: now });
        Some(bundle)
    }

    /// Handles a decided block whose entries start at `index`. `tip` is the tip after the block.
    ///
    /// Returns the calls that the block includes, with their log indexes. Calls that no later block can include are
    /// rejected: they certainly had no effect, and the gateway retries them.
    pub(crate) fn decided(&mut self, header: &Header, mut index: u64, tip: &Tip) -> Vec<(u64, Call)> {
        let mut decided = Vec::new();
        for signed in &header.bundles {
            if let Some(at) = self.open.iter().position(|open| open.bundle.signed.head == signed.head) {
                decided.extend((index..).zip(self.open.remove(at).calls));
            }
            index += u64::from(signed.head.commands);
        }
        let last = tip.number_of(self.me);
        let is_dead =
            |open: &Open| open.bundle.signed.head.number <= last || open.bundle.signed.head.until_ms < tip.time_ms;
        self.give_up(is_dead, &ConsensusError::NotReady);
        decided
    }

    fn give_up(&mut self, which: impl Fn(&Open) -> bool, why: &ConsensusError) {
        for call in self.open.extract_if(.., |open| which(open)).flat_map(|open| open.calls) {
            self.replies.proposed(call, Err(why.clone()));
        }
    }

    /// Returns whether a block with time `time_ms` would expire a pending bundle.
    pub(crate) fn has_outdated(&self, time_ms: u64) -> bool {
        self.open.iter().any(|open| open.bundle.signed.head.until_ms < time_ms)
    }

    /// Fails all pending bundles with an unknown outcome. Must be called when this node skips blocks or stops receiving
    /// them, because any unseen block may include a pending bundle.
    pub(crate) fn lose_track(&mut self) {
        self.give_up(|_| true, &ConsensusError::Uncertain);
    }

    /// Rejects the commands whose deadline has passed, and returns the bundles to resend.
    pub(crate) fn tick(&mut self, now: u64) -> Vec<Bundle> {
        while self.waiting.front().is_some_and(|first| first.until.is_over() && !failpoint(Failpoint::LateProposed))
            && let Some(late) = self.take_waiting()
        {
            self.replies.proposed(late.call, Err(ConsensusError::NotReady));
        }
        self.give_up(
            |open| now > open.made_at + OPEN_MS_MAX + CROSSINGS * open.transfer_ms(),
            &ConsensusError::Uncertain,
        );
        let due = self.open.iter_mut().filter(|open| now >= open.sent_at + RESEND_MS + open.transfer_ms());
        due.map(|open| {
            open.sent_at = now;
            open.bundle.clone()
        })
        .collect()
    }
}

fn too_large(bytes: usize, most: usize) -> ConsensusError {
    ConsensusError::TooLarge(format!(
        "the command is {bytes} bytes, but a block holds at most {most}: raise limits.request_bytes_max, ipc.log_ring_bytes and ipc.peer_ring_bytes on all nodes"
    ))
}

fn refused(refusal: Refusal) -> ConsensusError {
    match refusal {
        Refusal::Forbidden(why) => ConsensusError::Forbidden(why),
        Refusal::Malformed(what) => ConsensusError::Refused(format!("the validators would reject {what}")),
    }
}
