//! This node's approvals of changes to the configuration.

use super::Validator;
use crate::bft::approvals::APPROVALS_MAX;
use crate::bft::io::To;
use crate::bft_types::block::{ApprovedChange, Header};
use crate::bft_types::config::Change;
use crate::bft_types::messages::Message;
use mareedb_ipc::wire::NodeId;

/// Maximum lag, in blocks, at which a joining node may start to vote.
const CAUGHT_UP_HEIGHTS: u64 = 64;

impl Validator {
    /// Approves a change on behalf of this node's operator.
    ///
    /// # Errors
    /// Returns an error if the change is invalid, or if this node is not a validator or has too many pending approvals.
    pub fn approve(&mut self, change: Change) -> Result<(), String> {
        if !self.config.is_validator(self.me) {
            return Err("this node is not a validator yet".into());
        }
        self.config.with_change(&change)?;
        if !self.approvals.approve(change, self.now) {
            return Err(format!("this node already has {APPROVALS_MAX} pending approvals, which is the maximum"));
        }
        self.send_approvals();
        Ok(())
    }

    /// Approves a change for as long as this method is called periodically.
    pub fn keep_approving(&mut self, change: Change) {
        self.approvals.renew(change, self.now);
    }

    /// Withdraws this node's approvals of the changes that match `predicate`. Returns whether there were any.
    pub fn withdraw(&mut self, predicate: impl Fn(&Change) -> bool) -> bool {
        self.approvals.withdraw(self.me, predicate)
    }

    /// MEM-6: returns whether a block raises the format level above what a member supports. A faulty proposer may use
    /// approvals that were withdrawn when that member was downgraded.
    pub(super) fn locks_member_out(&self, header: &Header) -> bool {
        let change = header.change.as_ref().map(|approved| &approved.change);
        matches!(change, Some(Change::Raise(level)) if *level > self.host_state.common_level)
    }

    /// Returns the changes that at least one validator approves.
    pub fn pending(&self) -> Vec<ApprovedChange> {
        self.approvals.all()
    }

    /// Returns whether `node` reports a height close to this node's tip.
    pub fn is_caught_up(&self, node: NodeId) -> bool {
        let status = self.peers.get(node).and_then(|peer| peer.status(self.now));
        status.is_some_and(|status| status.height > 0 && status.height.abs_diff(self.tip.height) <= CAUGHT_UP_HEIGHTS)
    }

    pub(super) fn send_approvals(&mut self) {
        for (change, signature) in self.approvals.due(self.me, &self.config, &self.keys, self.now) {
            self.send(To::All, Message::Approval(Box::new(change), signature));
        }
    }
}
