//! Proposes seals and acts on their results: quarantining or confirming a replica, and allowing a new replica to vote.

use super::ChainEvent;
use crate::bft::Validator;
use crate::host::Host;
use crate::host::events::Event;
use crate::tamperlock::seals::{self, Due};
use crate::tamperlock::{Group, Member};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::tamperlock::{CHAIN_LEVEL, QuarantineCause};
use mareedb_ipc::wire::storage::StorageRequest;
use mareedb_ipc::wire::tamperlock::{ChainStatus, IntegrityChange, Mismatch};
use mareedb_ipc::wire::{GroupId, NodeId};

/// Time after process start during which the peers' reports may still be missing.
const FIRST_REPORTS_MS: u64 = 3_000;

impl Host {
    /// Whether a node's replica must be confirmed by a seal before it can become a voter.
    pub(crate) fn awaits_seal(&self, group: GroupId, node: NodeId) -> bool {
        if self.cluster.bootstrap().is_none_or(|it| it.saved_level() < CHAIN_LEVEL) {
            return false;
        }
        let is_awaited = |group: Group| seals::needs_confirmation(&self.without_stalled_reports(&group.members), node);
        self.now() < FIRST_REPORTS_MS
            || self.tamperlock.has_chain(group) && self.chain_group(group).is_some_and(is_awaited)
    }

    /// Returns the members, omitting the reports of those with a stalled disk, which cannot compute a seal.
    fn without_stalled_reports(&self, members: &[Member]) -> Vec<Member> {
        let can_write = |member: &Member| !self.peers.is_disk_stalled(&member.addr, self.now());
        members.iter().map(|it| Member { report: it.report.clone().filter(|_| can_write(it)), ..it.clone() }).collect()
    }

    pub(super) fn update_own_integrity(&mut self, group: &Group, status: &ChainStatus, found: Option<&Mismatch>) {
        let outvoted = found.filter(|it| it.has_majority && it.nodes.contains(&group.me));
        let seal = status.chain.and_then(|chain| chain.seal);
        let is_confirmed = |seal| seals::is_confirmed(&group.members, seal, group.me);
        let change = match outvoted {
            Some(found) => IntegrityChange::Quarantine(QuarantineCause::Outvoted(found.difference)),
            None if status.integrity.is_unconfirmed && seal.is_some_and(is_confirmed) => IntegrityChange::Confirm,
            None => return,
        };
        let chain = self.tamperlock.chain(group.id);
        if std::mem::replace(&mut chain.is_changing_integrity, true) {
            return;
        }
        let (group, tree) = (group.clone(), status.tree);
        self.events.spawn(async move {
            let request = StorageRequest::ChangeIntegrity { group: group.id, tree, change };
            if let Err(reason) = group.storage(request).await {
                tracing::warn!(group = %group.id, reason, "failed to save the integrity status of the local replica");
            }
            Event::Chain(group.id, ChainEvent::IntegrityChanged)
        });
    }

    pub(super) fn seal_if_due(&mut self, group: &Group, status: &ChainStatus, now: u64) {
        let leader = self.groups.led().find(|it| it.group() == group.id);
        let proposals = leader.map(|leader| leader.proposals().clone());
        let Some(own) = status.chain.filter(|_| proposals.is_some() || self.bft.is_some()) else {
            return;
        };
        let is_awaited =
            self.caught_up_joiners().any(|node| self.tamperlock.has_matching_seal(group.id, node).is_none());
        // A validator considers only its own report, because a Byzantine node could claim to be sealing forever.
        let mut members = self.without_stalled_reports(&group.members);
        members.retain(|it| proposals.is_some() || it.node == group.me);
        let interval_ms = self.config.storage.seal_interval_ms;
        let chain = self.tamperlock.chain(group.id);
        // A seal that was just proposed may not show in the status yet.
        let is_settled = !chain.is_proposing_seal && !chain.is_polling && !chain.poll.is_due(now);
        let is_old = chain.seal_age.exceeds(interval_ms, now);
        let continues =
            proposals.is_none() && members.iter().any(|own| seals::is_due_despite_outvoted(own, is_old || is_awaited));
        let due = seals::due(&members, own.seal, is_old || is_awaited).or(continues.then_some(Due::Regular));
        let mut reports = members.iter().filter_map(|it| it.report.as_ref());
        if due.is_none() && proposals.is_some() && reports.all(|it| it.is_settled()) {
            // The last seal has confirmed all replicas, so reset the backoff for the next new replica.
            chain.seal_backoff.end_series();
        }
        let Some(due) = due.filter(|_| is_settled && chain.seal_backoff.is_over(now)) else {
            return;
        };
        chain.seal_backoff.start(due, now);
        let Some(proposals) = proposals else {
            return self.validator_mut().map_or((), Validator::request_seal);
        };
        chain.is_proposing_seal = true;
        let id = group.id;
        self.events.spawn(async move {
            let sealed = proposals.seal().await;
            if let Err(reason) = &sealed {
                tracing::debug!(group = %id, %reason, "failed to commit a seal");
            }
            let is_rejected = matches!(sealed, Err(ConsensusError::NotLeader { .. }));
            Event::Chain(id, ChainEvent::SealProposed { is_rejected })
        });
    }
}
