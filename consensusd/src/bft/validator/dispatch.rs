//! Sends the validator's messages, and dispatches incoming messages to their handlers.

use super::Validator;
use crate::bft::io::To;
use crate::bft::vote_history::DISSENT_MAX;
use crate::bft_types::messages::{Message, Status};
use crate::rpc::frame::Frame;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::peer::PeerChannel;

/// Interval between status messages.
const STATUS_MS: u64 = 250;

impl Validator {
    /// Sends a message immediately. Votes must pass through the journal first.
    pub(super) fn send(&mut self, to: To, message: Message) {
        #[cfg(any(feature = "faults", feature = "simulation"))]
        if let Some(mut byzantine) = self.byzantine.take() {
            for (to, message) in byzantine.intercept(to, message, self.validation_context()) {
                self.send(to, message);
            }
            self.byzantine = Some(byzantine);
            return;
        }
        let way = if matches!(message, Message::Blocks(..)) { PeerChannel::Bulk } else { PeerChannel::Peer };
        let is_receiver = |node: &NodeId| *node != self.me && (to == To::All || to == To::One(*node));
        self.io.rpc.send_to_members(way, self.config.members().filter(is_receiver), &Frame::Bft(message));
    }

    /// Records a protocol violation by `node` and mutes it temporarily. `violation` is a noun phrase that describes
    /// what it sent.
    pub(super) fn mark_faulty(&mut self, node: NodeId, violation: &str) {
        let peer = self.peers.entry(node);
        if peer.fault(self.now).is_none() {
            tracing::error!(node = self.config.name(node), "VALIDATOR_FAULTY: a validator sent {violation}");
        }
        peer.set_fault(violation.to_owned(), self.now);
    }

    /// Handles a message from an authenticated sender.
    pub fn on_message(&mut self, from: NodeId, message: Message, now: u64) {
        self.now = now;
        if self.is_removed || self.peers.entry(from).is_muted(now) {
            return;
        }
        #[cfg(any(feature = "faults", feature = "simulation"))]
        if let Some(byzantine) = &mut self.byzantine {
            byzantine.observe(&message);
        }
        let is_validator = self.config.is_validator(from);
        match message {
            Message::Status(status) => self.on_status(from, status),
            Message::Fetch(entries) => self.serve_blocks(from, entries),
            Message::Blocks(entries, blocks) => self.blocks_fetched(from, entries, blocks),
            Message::SnapshotRequest(height) => self.on_snapshot_request(from, height),
            Message::HeightRequest(number) => {
                if let Some(height) = self.read_height() {
                    self.send(To::One(from), Message::Height(number, height));
                }
            }
            Message::LastVoteRequest(number) => {
                let last = self.peers.entry(from).last_vote;
                // The sender has just started, and may be the next proposer.
                self.send_limit(To::One(from));
                for (change, signature) in self.approvals.signed_by(self.me) {
                    self.send(To::One(from), Message::Approval(Box::new(change), signature));
                }
                self.send(To::One(from), Message::LastVote(number, last));
            }
            Message::LastVote(number, vote) => self.on_last_vote(from, number, vote),
            Message::Height(number, height) => self.reads.on_response(from, number, height),
            // Accept these from any member, because it may become a validator at the next height.
            Message::Vote(..) | Message::Proposal(..) | Message::Proof(..) => self.on_vote(from, message),
            _ if !is_validator => {}
            Message::Bundle(bundle) => self.on_bundle(from, *bundle),
            Message::Dissent(votes) => {
                let mut votes = votes.iter().take(DISSENT_MAX);
                if !votes.all(|signed| self.history.compare(signed, &self.keys)) {
                    self.mark_faulty(from, "a vote with an invalid signature");
                }
            }
            Message::Snapshot(height, offer_status) => self.transfer.on_offer(from, height, offer_status, now),
            Message::SealRequest => self.is_seal_requested = true,
            Message::Approval(change, signature) => {
                self.approvals.receive(from, (*change, signature), &self.config, &self.keys, now)
            }
            Message::Limit(report) => self.monotonic.received(from, report, &self.config, crate::rt::now()),
            Message::Removed => {
                self.removed_by.insert(from);
                self.is_removed = self.removed_by.len() > self.config.tolerance();
            }
        }
    }

    fn on_status(&mut self, from: NodeId, status: Status) {
        self.peers.entry(from).set_status(status, self.now);
        if let Some(number) = self.last_vote_check.query_for(from) {
            self.send(To::One(from), Message::LastVoteRequest(number));
        }
        if status.is_deciding && status.height == self.tip.height && self.config.is_validator(from) {
            self.start_height();
        }
    }

    pub(super) fn send_status(&mut self) {
        self.status_at = self.now + STATUS_MS;
        let status = Status {
            height: self.tip.height,
            entries: self.tip.entries,
            is_deciding: self.height.is_some(),
            abstains: self.reported_abstention(),
        };
        self.send(To::All, Message::Status(status));
    }
}
