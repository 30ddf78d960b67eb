//! This node's approvals of changes to the configuration.

use super::Validator;
use crate::bft::approvals::APPROVALS_MAX;
use crate::bft::io::To;
use crate::bft_types::block::{Approved, Header};
use crate::bft_types::config::Change;
use crate::bft_types::messages::Message;
use mareedb_ipc::wire::NodeId;

/// A node that joins may lack so many blocks when it begins to vote.
const CLOSE_HEIGHTS: u64 = 64;

impl Validator {
    /// Approves a change for this node's operator.
    ///
    /// # Errors
    /// Why this node does not.
    pub fn approve(&mut self, change: Change) -> Result<(), String> {
        if !self.config.is_validator(self.me) {
            return Err("this node is no validator yet".into());
        }
        self.config.changed(&change)?;
        if !self.approvals.approve(change, self.now) {
            return Err(format!("this node approves {APPROVALS_MAX} changes already"));
        }
        self.send_approvals();
        Ok(())
    }

    /// Approves a change for as long as this is called again and again.
    pub fn keep_approving(&mut self, change: Change) {
        self.approvals.renew(change, self.now);
    }

    /// Ends this node's approvals of some changes. Returns whether there was one.
    pub fn withdraw(&mut self, which: impl Fn(&Change) -> bool) -> bool {
        self.approvals.withdraw(self.me, which)
    }

    /// MEM-6: whether a block raises the level above what a member knows. A faulty proposer may use approvals that were
    /// withdrawn when that member was downgraded.
    pub(super) fn locks_member_out(&self, header: &Header) -> bool {
        let change = header.change.as_ref().map(|approved| &approved.change);
        matches!(change, Some(Change::Raise(level)) if *level > self.surroundings.common_level)
    }

    /// The changes that some validator approves.
    pub fn pending(&self) -> Vec<Approved> {
        self.approvals.all()
    }

    /// Whether a node says that it lacks next to none of the blocks.
    pub fn is_close(&self, node: NodeId) -> bool {
        let status = self.peers.get(node).and_then(|peer| peer.status(self.now));
        status.is_some_and(|status| status.height > 0 && status.height.abs_diff(self.tip.height) <= CLOSE_HEIGHTS)
    }

    pub(super) fn send_approvals(&mut self) {
        for (change, signature) in self.approvals.due(self.me, &self.config, &self.keys, self.now) {
            self.send(To::All, Message::Approval(Box::new(change), signature));
        }
    }
}
