//! Proposes seals, and changes the integrity status of the local replica: it quarantines, confirms or discards it.

use super::handler::ChainHandler;
use crate::host::events::{ChainEvent, Event};
use crate::host::groups::{Engine, caught_up_joiners};
use crate::replica::Replica;
use crate::tamperlock::seals::{self, Due};
use crate::tamperlock::{Group, discard};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::tamperlock::QuarantineCause;
use mareedb_ipc::wire::storage::StorageRequest;
use mareedb_ipc::wire::tamperlock::{ChainStatus, IntegrityChange, Mismatch};
use mareedb_planted::planted;

impl ChainHandler<'_> {
    pub(super) fn update_own_integrity(&mut self, group: &Group, status: &ChainStatus, found: Option<&Mismatch>) {
        let outvoted = found.filter(|it| it.has_majority && it.nodes.contains(&group.me));
        let seal = status.chain.and_then(|chain| chain.seal);
        let is_confirmed = |seal| !group.lacks_non_voters && seals::is_confirmed(&group.members, seal, group.me);
        let change = match outvoted {
            Some(found) => IntegrityChange::Quarantine(QuarantineCause::Outvoted(found.difference)),
            None if status.integrity.is_unconfirmed && seal.is_some_and(is_confirmed) => IntegrityChange::Confirm,
            None => return,
        };
        self.change_integrity(group, status, change);
    }

    /// TL-9: quarantines the replica if a leader has contradicted its committed entries.
    pub(super) fn quarantine_if_forked(&mut self, group: &Group, status: &ChainStatus) {
        if self.engine.replica(group.id).is_some_and(Replica::take_fork)
            && !status.integrity.is_quarantined_as(&QuarantineCause::Forked)
        {
            self.change_integrity(group, status, IntegrityChange::Quarantine(QuarantineCause::Forked));
        }
    }

    /// TL-10: discards the replica's state if its snapshot does not fit and a majority holds a newer one.
    pub(super) fn discard_if_superseded(&mut self, group: &Group, status: &ChainStatus, now: u64) {
        let Some(own) = status.chain.filter(|_| status.lacks_space && !group.id.is_meta()) else {
            return;
        };
        // The local membership is as outdated as the state, but a Byzantine node could report any.
        let reported =
            self.tamperlock.reported_group(self.cluster, group).filter(|_| self.engine.validator().is_none());
        let group = reported.as_ref().unwrap_or(group);
        let monitor = &self.tamperlock.chain_mut(group.id).monitor;
        let voters = group.members.iter().filter(|it| it.is_voter);
        let reports = Vec::from_iter(voters.map(|it| monitor.report_of(it.node, now)));
        let size = own.head.size;
        if discard::is_superseded(size, &reports, group.byzantine_max) {
            self.change_integrity(group, status, IntegrityChange::Discard { size });
        }
    }

    fn change_integrity(&mut self, group: &Group, status: &ChainStatus, change: IntegrityChange) {
        let chain = self.tamperlock.chain_mut(group.id);
        if std::mem::replace(&mut chain.is_changing_integrity, true) {
            return;
        }
        let (group, tree) = (group.clone(), status.tree);
        self.io.events.spawn(async move {
            if let IntegrityChange::Discard { size } = change
                && !discard::is_history_shared(&group, size).await
            {
                return Event::Chain(group.id, ChainEvent::IntegrityChanged);
            }
            let request = StorageRequest::ChangeIntegrity { group: group.id, tree, change };
            if let Err(reason) = group.storage(request).await {
                tracing::warn!(group = %group.id, reason, "failed to save the integrity status of the local replica");
            }
            Event::Chain(group.id, ChainEvent::IntegrityChanged)
        });
    }

    pub(super) fn seal_if_due(&mut self, group: &Group, status: &ChainStatus, now: u64) {
        let leader = self.engine.replica(group.id).filter(|replica| replica.raft().leading_term().is_some());
        let proposals = leader.map(|leader| leader.proposals().clone());
        let Some(own) = status.chain.filter(|_| proposals.is_some() || self.engine.validator().is_some()) else {
            return;
        };
        let is_awaited = self.engine.validator().is_some_and(|validator| {
            caught_up_joiners(validator).any(|node| self.tamperlock.has_matching_seal(group.id, node).is_none())
        });
        // A validator considers only its own report, because a Byzantine node could claim to be sealing forever.
        let mut members = self.tamperlock.without_stalled_reports(self.cluster, &group.members);
        members.retain(|it| proposals.is_some() || it.node == group.me);
        let interval_ms = self.io.config.storage.seal_interval_ms;
        let chain = self.tamperlock.chain_mut(group.id);
        // A seal that was just proposed may not show in the status yet.
        let is_settled = !chain.is_proposing_seal && !chain.is_polling && !chain.poll.is_due(now);
        let is_old = chain.seal_age.exceeds(interval_ms, now);
        let is_sweeping = self.engine.is_sweeping(group.id);
        planted!(SealedBeforeSweep => let is_sweeping = false);
        if is_sweeping && seals::can_await_sweep(&group.members, own.seal, is_old) {
            return;
        }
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
            if let Engine::Bft(Some(validator)) = &mut self.engine {
                validator.request_seal();
            }
            return;
        };
        chain.is_proposing_seal = true;
        let id = group.id;
        self.io.events.spawn_on(&proposals.thread().clone(), async move {
            let sealed = proposals.seal().await;
            if let Err(reason) = &sealed {
                tracing::debug!(group = %id, %reason, "failed to commit a seal");
            }
            let is_rejected = matches!(sealed, Err(ConsensusError::NotLeader { .. }));
            Event::Chain(id, ChainEvent::SealProposed { is_rejected })
        });
    }
}
