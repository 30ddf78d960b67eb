//! The commands of this node's own gateway: gathered into bundles, and followed until a block has them or none can.
//!
//! BFT-10: a node bundles nothing else. What peers forward is refused by gatewayd.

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

/// Bytes after which a bundle gets no more commands.
const BUNDLE_BYTES: usize = 256 << 10;

/// Bytes of commands that may wait for a bundle.
const WAITING_BYTES_MAX: usize = 8 << 20;
/// A bundle is valid for so long, and for the allowed offset of clocks before and after that.
const VALID_MS: u64 = 1_000;
/// An open bundle is sent again so long after its last copy should have arrived.
const RESEND_MS: u64 = 200;
/// After so long without a block that tells its fate, its outcome counts as unknown.
const OPEN_MS_MAX: u64 = 10_000;

/// A bundle crosses links as itself and in a proposal, and perhaps in a second one.
const CROSSINGS: u64 = 3;

/// A bundle that may still get into a block.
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

/// This node's commands.
pub(crate) struct Author {
    me: NodeId,
    replies: Arc<GatewayReplies>,
    waiting: VecDeque<Proposal>,
    waiting_bytes: usize,
    /// Since when some wait.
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

    /// Takes a command. Its call is answered once.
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

    /// Since when commands wait for a bundle; `None`: none does.
    pub(crate) fn waiting_since(&self) -> Option<u64> {
        (!self.waiting.is_empty()).then_some(self.waiting_since)
    }

    fn take_waiting(&mut self) -> Option<Proposal> {
        let proposal = self.waiting.pop_front()?;
        self.waiting_bytes -= proposal.command.len() + COMMAND_EXTRA_BYTES;
        Some(proposal)
    }

    /// Makes the next bundle of what waits, unless the others' pools would have no room for it. `clock_ms`: the wall clock.
    pub(crate) fn bundle(&mut self, judge: Judge<'_>, clock_ms: u64, now: u64) -> Option<Bundle> {
        let open_bytes: usize = self.open.iter().map(|open| open.bundle.body.0.len()).sum();
        if self.waiting.is_empty() || self.open.len() >= AUTHOR_BUNDLES_MAX / 2 || open_bytes >= AUTHOR_BYTES_MAX / 2 {
            return None;
        }
        let (time_ms, offset_ms) = (clock_ms.max(judge.tip.time_ms), judge.config.settings.clock_offset_ms);
        // Only a bundle with a single command has more than `BUNDLE_BYTES`.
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

    /// Takes a decided block, whose entries begin at `index`, and the tip after it. Returns the calls that it has, with the indexes of their
    /// entries. Those that no later block can have are refused: that is certain, and the gateway asks again.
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

    /// Whether a block of this time would end an open bundle.
    pub(crate) fn has_outdated(&self, time_ms: u64) -> bool {
        self.open.iter().any(|open| open.bundle.signed.head.until_ms < time_ms)
    }

    /// To be called when blocks were passed over, or no more will come: any of them may have an open bundle.
    pub(crate) fn lose_track(&mut self) {
        self.give_up(|_| true, &ConsensusError::Uncertain);
    }

    /// Refuses the commands that are late, and returns the bundles that have to be sent again.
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
        "the command has {bytes} bytes, and a block takes at most {most}: raise limits.request_bytes_max, ipc.log_ring_bytes and ipc.peer_ring_bytes on all nodes"
    ))
}

fn refused(refusal: Refusal) -> ConsensusError {
    match refusal {
        Refusal::Forbidden(why) => ConsensusError::Forbidden(why),
        Refusal::Malformed(what) => ConsensusError::Refused(format!("no validator would take {what}")),
    }
}
