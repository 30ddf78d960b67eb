//! Bundles the commands from this node's gateway, and tracks each bundle until a block includes it or no block can.
//!
//! BFT-10: a node bundles only its own commands. gatewayd rejects commands that peers forward.

use super::pool::{AUTHOR_BUNDLES_MAX, AUTHOR_BYTES_MAX};
use crate::bft::validation::{ValidationContext, ValidationError};
use crate::bft_types::block::{
    BUNDLE_COMMANDS_MAX, BUNDLE_EXTRA_BYTES, Body, Bundle, BundleHead, COMMAND_EXTRA_BYTES, Header, LENGTH_BYTES,
    block_capacity, transfer_ms,
};
use crate::bft_types::tip::Tip;
use crate::gateway_replies::{Call, GatewayReplies};
use crate::group::Proposal;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_planted::planted;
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
const PENDING_MS_MAX: u64 = 10_000;

/// Number of network transfers to allow for a bundle: by itself, in a proposal, and possibly in a second proposal.
const TRANSFERS: u64 = 3;

/// A bundle that may still be included in a block.
struct PendingBundle {
    bundle: Bundle,
    calls: Vec<Call>,
    created_at: u64,
    sent_at: u64,
}

impl PendingBundle {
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
    pending: Vec<PendingBundle>,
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
            pending: Vec::new(),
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
    pub(crate) fn bundle(&mut self, context: ValidationContext<'_>, clock_ms: u64, now: u64) -> Option<Bundle> {
        let pending_bytes: usize = self.pending.iter().map(|pending| pending.bundle.body.0.len()).sum();
        if self.waiting.is_empty()
            || self.pending.len() >= AUTHOR_BUNDLES_MAX / 2
            || pending_bytes >= AUTHOR_BYTES_MAX / 2
        {
            return None;
        }
        let (time_ms, offset_ms) = (clock_ms.max(context.tip.time_ms), context.config.settings.clock_offset_ms);
        // A bundle exceeds `BUNDLE_BYTES` only if it holds a single command.
        let large_bytes = self.waiting.front().map(|first| first.command.len()).filter(|bytes| *bytes > BUNDLE_BYTES);
        let valid_ms = VALID_MS + large_bytes.map_or(0, transfer_ms);
        let (from_ms, until_ms) = (time_ms.saturating_sub(offset_ms), time_ms + valid_ms + offset_ms);
        let block_capacity = block_capacity(context.config).saturating_sub(BUNDLE_EXTRA_BYTES);
        // This must match `BundleHead::bytes`, or the peers would reject a full bundle and report its author as faulty.
        let overhead = LENGTH_BYTES + COMMAND_EXTRA_BYTES;
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(next) = self.waiting.front() {
            let command_bytes = next.command.len() + overhead;
            if !batch.is_empty()
                && (bytes + command_bytes > block_capacity.min(BUNDLE_BYTES) || batch.len() == BUNDLE_COMMANDS_MAX)
            {
                break;
            }
            let proposal = self.take_waiting()?;
            let rejection = if command_bytes > block_capacity {
                Some(too_large(proposal.command.len(), block_capacity.saturating_sub(overhead)))
            } else if is_late(&proposal) {
                // ONCE-2
                Some(ConsensusError::NotReady)
            } else {
                context.check_command(&proposal.command, self.me, from_ms..=until_ms).err().map(rejected)
            };
            if let Some(reason) = rejection {
                self.replies.proposed(proposal.call, Err(reason));
                continue;
            }
            bytes += command_bytes;
            batch.push(proposal);
        }
        self.waiting_since = now;
        let commands = u32::try_from(batch.len()).ok().filter(|commands| *commands > 0)?;
        let body = Body::of(batch.iter().map(|proposal| &proposal.command[..]));
        self.last_number = self.last_number.max(context.tip.last_bundle_number(self.me)) + 1;
        let head =
            BundleHead { author: self.me, number: self.last_number, from_ms, until_ms, commands, body: body.hash() };
        let bundle = Bundle { signed: head.signed(context.keys), body };
        let calls = batch.into_iter().map(|proposal| proposal.call).collect();
        self.pending.push(PendingBundle { bundle: bundle.clone(), calls, created_at: now, sent_at: now });
        Some(bundle)
    }

    /// Handles a decided block whose entries start at `index`. `tip` is the tip after the block.
    ///
    /// Returns the calls that the block includes, with their log indexes. Calls that no later block can include are
    /// rejected: they certainly had no effect, and the gateway retries them.
    pub(crate) fn on_decided(&mut self, header: &Header, mut index: u64, tip: &Tip) -> Vec<(u64, Call)> {
        let mut decided = Vec::new();
        for signed in &header.bundles {
            if let Some(at) = self.pending.iter().position(|pending| pending.bundle.signed.head == signed.head) {
                decided.extend((index..).zip(self.pending.remove(at).calls));
            }
            index += u64::from(signed.head.commands);
        }
        let last = tip.last_bundle_number(self.me);
        let is_dead = |pending: &PendingBundle| {
            pending.bundle.signed.head.number <= last || pending.bundle.signed.head.until_ms < tip.time_ms
        };
        self.fail_pending(is_dead, &ConsensusError::NotReady);
        decided
    }

    fn fail_pending(&mut self, predicate: impl Fn(&PendingBundle) -> bool, reason: &ConsensusError) {
        for call in self.pending.extract_if(.., |pending| predicate(pending)).flat_map(|pending| pending.calls) {
            self.replies.proposed(call, Err(reason.clone()));
        }
    }

    /// Returns whether a block with time `time_ms` would expire a pending bundle.
    pub(crate) fn has_expired(&self, time_ms: u64) -> bool {
        self.pending.iter().any(|pending| pending.bundle.signed.head.until_ms < time_ms)
    }

    /// Fails all pending bundles with an unknown outcome. Must be called when this node skips blocks or stops receiving
    /// them, because any unseen block may include a pending bundle.
    pub(crate) fn abandon_pending(&mut self) {
        self.fail_pending(|_| true, &ConsensusError::Uncertain);
    }

    /// Rejects the commands whose deadline has passed, and returns the bundles to resend.
    pub(crate) fn tick(&mut self, now: u64) -> Vec<Bundle> {
        while self.waiting.front().is_some_and(is_late)
            && let Some(late) = self.take_waiting()
        {
            self.replies.proposed(late.call, Err(ConsensusError::NotReady));
        }
        self.fail_pending(
            |pending| now > pending.created_at + PENDING_MS_MAX + TRANSFERS * pending.transfer_ms(),
            &ConsensusError::Uncertain,
        );
        let due = self.pending.iter_mut().filter(|pending| now >= pending.sent_at + RESEND_MS + pending.transfer_ms());
        due.map(|pending| {
            pending.sent_at = now;
            pending.bundle.clone()
        })
        .collect()
    }
}

fn too_large(bytes: usize, max: usize) -> ConsensusError {
    ConsensusError::TooLarge(format!(
        "the command is {bytes} bytes, but a block holds at most {max}: raise limits.request_bytes_max, \
         ipc.log_ring_bytes and ipc.peer_ring_bytes on all nodes"
    ))
}

fn rejected(rejection: ValidationError) -> ConsensusError {
    match rejection {
        ValidationError::Forbidden(reason) => ConsensusError::Forbidden(reason),
        ValidationError::Malformed(message) => {
            ConsensusError::Rejected(format!("the validators would reject {message}"))
        }
    }
}

fn is_late(proposal: &Proposal) -> bool {
    planted!(LateProposed => return false);
    proposal.deadline.has_passed()
}
