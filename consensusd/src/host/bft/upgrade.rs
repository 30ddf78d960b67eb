//! Finishes an upgrade in BFT mode. Raising the format level is a change that a quorum approves (BFT-20).
//!
//! MEM-6: a node approves it only while all members run a release that supports the level.

use super::super::Host;
use crate::bft_types::config::Change;
use crate::members::{Metadata, Observations, plan, requests};
use mareedb_ipc::wire::stable::command::LEVEL;
use mareedb_ipc::wire::stable::members::MembersError;

impl Host {
    /// Returns the highest format level supported by all members that have reported theirs.
    pub(super) fn common_level(&self) -> u32 {
        let known = |addr: &String| Some(self.peers.get(addr)?.report.as_ref()?.known_level);
        self.member_addrs().iter().filter_map(known).fold(LEVEL, u32::min)
    }

    /// Returns the members and their reports if the cluster is below the format level of this release.
    fn unfinished_upgrade(&mut self) -> Option<(Metadata, Observations)> {
        let config = self.validator()?.config();
        let rows = (config.level() < LEVEL).then(|| config.rows())?;
        let seen = self.observe_all(&rows, self.now());
        Some((rows, seen))
    }

    /// Returns the change that `cluster finalize` approves, or `None` if the upgrade is already finished.
    pub(super) fn finalizing_change(&mut self) -> Option<Result<Change, MembersError>> {
        let (rows, seen) = self.unfinished_upgrade()?;
        let remedy = "Upgrade and start all nodes first. To replace a lost node, run maree-db-cli cluster add-node \
             ADDRESS --replace NAME.";
        let checked =
            requests::finalize(&rows, &seen).map_err(|reason| MembersError::new(reason.kind, reason.message, remedy));
        Some(checked.map(|_| Change::Raise(LEVEL)))
    }

    /// Approves the level of a new cluster without an operator, and withdraws the approval if a member is downgraded.
    pub(super) fn maintain_level(&mut self) {
        self.save_level();
        let known = self.common_level();
        let (Some((rows, seen)), Some(validator)) = (self.unfinished_upgrade(), self.validator_mut()) else {
            return;
        };
        if validator.withdraw(|change| matches!(change, Change::Raise(level) if *level > known)) {
            tracing::warn!("a member was downgraded, so this node withdrew its approval to finish the upgrade");
        }
        let initial = plan::next_level(&rows, &seen).min(known);
        if initial > rows.cluster.level {
            validator.keep_approving(Change::Raise(initial));
        }
    }
}
