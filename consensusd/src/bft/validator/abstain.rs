//! When this node must not vote: before the others have told it its last vote, on a disk that is old or full, and beside a clone.

use super::Validator;
use crate::bft_types::block::{Block, room};
use crate::bft_types::vote::SignedVote;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::lasting::bft::Abstention;

impl Validator {
    /// Why this node does not vote at the next height; `None`: it does.
    pub(super) fn abstention(&self) -> Option<Abstention> {
        if !self.config.is_validator(self.me) {
            Some(Abstention::Joining)
        } else if self.is_cloned {
            Some(Abstention::Cloned)
        } else if !self.doubt.is_cleared() {
            Some(Abstention::Asking)
        } else if self.doubt.abstains_until > self.tip.height {
            Some(Abstention::StaleDisk)
        } else if !self.takes_blocks() {
            Some(Abstention::Disk)
        } else {
            None
        }
    }

    /// Whether the log takes another block now.
    pub(super) fn takes_blocks(&self) -> bool {
        // In quarantine nothing is purged, and the log must not fill the disk.
        let has_room = !(self.surroundings.is_quarantined && self.surroundings.is_log_full);
        has_room && self.tip.height > 0 && !self.is_installing && !self.storage.is_congested()
    }

    /// Bytes by which the largest block exceeds this node's rings.
    pub(super) fn missing_ring_bytes(&self) -> usize {
        let largest = usize::try_from(self.config.settings.block_bytes).unwrap_or(usize::MAX);
        largest.saturating_sub(self.io.rpc.command_limit().own())
    }

    /// The room for bundles in a block that this node's rings carry.
    pub(super) fn own_room(&self) -> usize {
        room(&self.config).saturating_sub(self.missing_ring_bytes())
    }

    /// Whether this node's rings carry a block. With small rings it still votes for small blocks, since the one that lowers the setting needs a quorum.
    pub(super) fn carries(&self, block: &Block) -> bool {
        self.missing_ring_bytes() == 0
            || block.bundles().map(|(signed, body)| signed.head.bytes(body)).sum::<usize>() <= self.own_room()
    }

    /// BFT-3: takes the last vote that a member has of this node.
    pub(super) fn last_vote_told(&mut self, from: NodeId, number: u64, vote: Option<SignedVote>) {
        if !self.doubt.answered(from, number) {
            return;
        }
        let is_open =
            |signed: &SignedVote| signed.slot().validator == self.me && signed.slot().height > self.tip.height;
        if let Some(signed) = vote.filter(|signed| is_open(signed) && !self.witness.has(&signed.vote))
            && signed.slot().height > self.doubt.abstains_until
            && signed.is_signed(&self.keys)
            && !self.lies()
        {
            let height = signed.slot().height;
            tracing::error!(
                height,
                "STALE_DISK: {} has a vote of this node that its journal lacks: its data directory is an older copy. It votes again after that height",
                self.config.name(from)
            );
            self.doubt.abstains_until = height;
            self.save_anchors(None);
        }
        self.doubt.count(&self.config);
        self.status_at = 0;
    }

    /// BFT-15: the height that this node names for a read; `None`: it does not know yet what it has signed.
    pub(super) fn claim(&self) -> Option<u64> {
        let highest = self.tip.height.max(self.precommitted).max(self.doubt.abstains_until);
        (self.doubt.is_cleared() && !self.is_cloned).then_some(highest)
    }

    /// BFT-4: this node signs nothing more, until its process starts again.
    pub(super) fn stop_as_clone(&mut self) {
        if !self.lies() && !std::mem::replace(&mut self.is_cloned, true) {
            tracing::error!(
                "CLONED: a vote that this node has not signed has its signature. It votes no more: see docs/runbooks/validator.md"
            );
        }
    }
}
