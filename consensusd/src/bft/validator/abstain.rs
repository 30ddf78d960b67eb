//! Determines when this node must not vote: before the last-vote check completes, if its disk is outdated or full, or
//! if it has a clone.

use super::Validator;
use crate::bft_types::block::{Block, block_capacity};
use crate::bft_types::vote::SignedVote;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::stable::bft::Abstention;

impl Validator {
    /// Returns the reason why this node abstains at the next height, or `None` if it votes.
    pub(super) fn abstention(&self) -> Option<Abstention> {
        if !self.config.is_validator(self.me) {
            Some(Abstention::Joining)
        } else if self.is_cloned {
            Some(Abstention::Cloned)
        } else if !self.last_vote_check.is_complete() {
            Some(Abstention::RecoveringVotes)
        } else if self.last_vote_check.abstains_until > self.tip.height {
            Some(Abstention::StaleDisk)
        } else if !self.accepts_blocks() {
            Some(Abstention::Disk)
        } else {
            None
        }
    }

    /// Returns whether the log can accept another block now.
    pub(super) fn accepts_blocks(&self) -> bool {
        // The log is not purged during quarantine, and must not fill the disk.
        let has_capacity = !(self.host_state.is_quarantined && self.host_state.is_log_full);
        has_capacity && self.tip.height > 0 && !self.is_installing && !self.storage.is_congested()
    }

    /// Returns the number of bytes by which the maximum block size exceeds what this node's rings can carry.
    pub(super) fn missing_ring_bytes(&self) -> usize {
        let largest = usize::try_from(self.config.settings.block_bytes).unwrap_or(usize::MAX);
        largest.saturating_sub(self.io.rpc.command_limit().own())
    }

    /// Returns the capacity for bundles in the largest block that fits this node's rings.
    pub(super) fn own_capacity(&self) -> usize {
        block_capacity(&self.config).saturating_sub(self.missing_ring_bytes())
    }

    /// Returns whether `block` fits this node's rings. A node with small rings still votes for small blocks, because
    /// the block that lowers the size limit needs a quorum.
    pub(super) fn fits_rings(&self, block: &Block) -> bool {
        self.missing_ring_bytes() == 0
            || block.bundles().map(|(signed, body)| signed.head.bytes(body)).sum::<usize>() <= self.own_capacity()
    }

    /// BFT-3: handles a member's report of the last vote that it received from this node.
    pub(super) fn on_last_vote(&mut self, from: NodeId, number: u64, vote: Option<SignedVote>) {
        if !self.last_vote_check.on_response(from, number) {
            return;
        }
        let is_undecided =
            |signed: &SignedVote| signed.slot().validator == self.me && signed.slot().height > self.tip.height;
        if let Some(signed) = vote.filter(|signed| is_undecided(signed) && !self.history.contains(&signed.vote))
            && signed.slot().height > self.last_vote_check.abstains_until
            && signed.is_signed(&self.keys)
            && !self.is_byzantine()
        {
            let height = signed.slot().height;
            tracing::error!(
                height,
                "STALE_DISK: {} holds a vote from this node that is missing from the local journal, so this data \
                 directory is an outdated copy. This node resumes voting after that height",
                self.config.name(from)
            );
            self.last_vote_check.abstains_until = height;
            self.save_recovery_record(None);
        }
        self.last_vote_check.check_quorum(&self.config);
        self.status_at = 0;
    }

    /// BFT-15: returns the height that this node reports for a read, or `None` if it cannot be sure what it has signed.
    pub(super) fn read_height(&self) -> Option<u64> {
        let highest = self.tip.height.max(self.precommitted).max(self.last_vote_check.abstains_until);
        (self.last_vote_check.is_complete() && !self.is_cloned).then_some(highest)
    }

    /// BFT-4: stops this node from signing until the process restarts.
    pub(super) fn stop_as_clone(&mut self) {
        if !self.is_byzantine() && !std::mem::replace(&mut self.is_cloned, true) {
            tracing::error!(
                "CLONED: another process has signed a vote with this node's key. This node has stopped voting: see \
                 docs/runbooks/validator.md"
            );
        }
    }
}
