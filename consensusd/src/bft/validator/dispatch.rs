//! Sends the validator's messages, and dispatches incoming messages to their handlers.

use super::Validator;
use crate::bft::io::To;
use crate::bft::vote_history::DISSENT_MAX;
use crate::bft_types::messages::{Message, Status};
use crate::rpc::frame::Frame;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::peer::Way;

/// Interval between status messages.
const STATUS_MS: u64 = 250;

impl Validator {
    /// Sends a message immediately. Votes must pass through the journal first.
    pub(super) fn send(&mut self, to: To, message: Message) {
        #[cfg(any(feature = "faults", feature = "simulation"))]
        if let Some(mut liar) = self.liar.take() {
            for (to, message) in liar.instead_of(to, message, self.judge()) {
                self.send(to, message);
            }
            self.liar = Some(liar);
            return;
        }
        let way = if matches!(message, Message::Blocks(..)) { Way::Bulk } else { Way::Peer };
        let is_receiver = |node: &NodeId| *node != self.me && (to == To::All || to == To::One(*node));
        self.io.rpc.send_to_members(way, self.config.members().filter(is_receiver), &Frame::Bft(message));
    }

    /// Records a protocol violation by `node` and mutes it temporarily. `violation` is a noun phrase that describes
    /// what it sent.
    pub(super) fn blame(&mut self, node: NodeId, what: &str) {
        let peer = self.peers.of(node);
        if peer.fault(self.now).is_none() {
            tracing::error!(node = self.config.name(node), "VALIDATOR_FAULTY: a validator sent {what}");
        }
        peer.set_fault(what.to_owned(), self.now);
    }

    /// Handles a message from an authenticated sender.
    pub fn heard(&mut self, from: NodeId, message: Message, now: u64) {
        self.now = now;
        if self.is_removed || self.peers.of(from).is_muted(now) {
            return;
        }
        #[cfg(any(feature = "faults", feature = "simulation"))]
        if let Some(liar) = &mut self.liar {
            liar.overhear(&message);
        }
        let is_validator = self.config.is_validator(from);
        match message {
            Message::Status(status) => self.status_heard(from, status),
            Message::Fetch(entries) => self.serve_blocks(from, entries),
            Message::Blocks(entries, blocks) => self.blocks_fetched(from, entries, blocks),
            Message::WantSnapshot(height) => self.snapshot_wanted(from, height),
            Message::AskHeight(number) => {
                if let Some(height) = self.claim() {
                    self.send(To::One(from), Message::Height(number, height));
                }
            }
            Message::AskLastVote(number) => {
                let last = self.peers.of(from).last_vote;
                // The sender has just started, and may be the next proposer.
                self.send_limit(To::One(from));
                for (change, signature) in self.approvals.of(self.me) {
                    self.send(To::One(from), Message::Approval(Box::new(change), signature));
                }
                self.send(To::One(from), Message::LastVote(number, last));
            }
            Message::LastVote(number, vote) => self.last_vote_told(from, number, vote),
            Message::Height(number, height) => self.reads.answered(from, number, height),
            // Accept these from any member, because it may become a validator at the next height.
            Message::Vote(..) | Message::Proposal(..) | Message::Proof(..) => self.vote_heard(from, message),
            _ if !is_validator => {}
            Message::Bundle(bundle) => self.bundle_heard(from, *bundle),
            Message::Dissent(votes) => {
                let mut votes = votes.iter().take(DISSENT_MAX);
                if !votes.all(|signed| self.witness.compare(signed, &self.keys)) {
                    self.blame(from, "a vote with an invalid signature");
                }
            }
            Message::Snapshot(height, offered) => self.transfer.offered(from, height, offered, now),
            Message::WantSeal => self.is_seal_wanted = true,
            Message::Approval(change, signature) => {
                self.approvals.take(from, (*change, signature), &self.config, &self.keys, now)
            }
            Message::Limit(report) => self.monotonic.received(from, report, &self.config, crate::rt::now()),
            Message::Removed => {
                self.removed_by.insert(from);
                self.is_removed = self.removed_by.len() > self.config.tolerance();
            }
        }
    }

    fn status_heard(&mut self, from: NodeId, status: Status) {
        self.peers.of(from).set_status(status, self.now);
        if let Some(number) = self.doubt.question_for(from) {
            self.send(To::One(from), Message::AskLastVote(number));
        }
        if status.is_deciding && status.height == self.tip.height && self.config.is_validator(from) {
            self.begin_height();
        }
    }

    pub(super) fn send_status(&mut self) {
        self.status_at = self.now + STATUS_MS;
        let status = Status {
            height: self.tip.height,
            entries: self.tip.entries,
            is_deciding: self.height.is_some(),
            abstains: self.shown_abstention(),
        };
        self.send(To::All, Message::Status(status));
    }
}
