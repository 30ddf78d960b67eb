//! Transfers leadership on request, to co-locate it with the meta group's leader, and away from an unfit node.

pub(super) mod policy;

use crate::host::timer::Timer;
use crate::replica::{Candidacy, Replica};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::{GroupId, META_GROUP, NodeId};
use mareedb_ipc::world::min_level;
use policy::{LeaderPolicy, TransferReason, start_transfer};

/// Number of maximum election timeouts without a leader change after which the data group's leadership moves to the
/// meta group's leader.
const FOLLOW_AFTER: u64 = 2;
/// Number of maximum election timeouts after which a meta leader that could not take over the data group transfers the
/// meta group to the data group's leader instead.
const MOVE_META_AFTER: u64 = 5 * FOLLOW_AFTER;
const TRANSFER_RETRY_MS: u64 = 500;
/// Time without contact from a leader after which a node campaigns even though it avoids leadership.
const LEADERLESS_MS: u64 = 2_000;
/// Time that a new leader waits before transferring leadership back, since the previous leader may be about to stop.
const SETTLE_MS: u64 = 3_000;

#[derive(Default)]
pub(super) struct Leadership {
    /// Set while all groups have leaders and this node's clock is ahead or it otherwise avoids leadership.
    blocks_campaigns: bool,
    /// The number of groups that this node led at the last clock check.
    led: usize,
    /// When this node last became the leader of a group.
    leading_since: u64,
    /// The leader and term of each group at the last check.
    leaders: Vec<(GroupId, Option<NodeId>, u64)>,
    /// When `leaders` last changed.
    unchanged_since: u64,
    transfers: Attempts,
    /// A quarantine may last long and moves only some groups, so its attempts must not displace those for other reasons.
    quarantine_transfers: Attempts,
}

/// The repeated attempts to transfer leadership.
#[derive(Default)]
struct Attempts {
    retry: Timer,
    /// The last warning that there is no candidate.
    warning: String,
}

impl Leadership {
    fn attempts(&mut self, reason: TransferReason) -> &mut Attempts {
        if reason == TransferReason::Quarantined { &mut self.quarantine_transfers } else { &mut self.transfers }
    }
}

/// Applies the [`LeaderPolicy`] over time: it restricts campaigns, and starts and retries transfers.
pub(crate) struct LeadershipHandler<'a> {
    pub(super) leadership: &'a mut Leadership,
    pub(super) policy: LeaderPolicy<'a>,
}

impl LeadershipHandler<'_> {
    /// Whether this node's replica of a group may campaign now.
    pub(super) fn candidacy(&self, group: GroupId) -> Candidacy {
        if self.policy.must_not_lead() {
            Candidacy::No
        } else if self.leadership.blocks_campaigns || self.policy.quarantine_blocks_campaigns(group) {
            Candidacy::LastResort
        } else {
            Candidacy::Yes
        }
    }

    /// Passes [`Self::candidacy`] on to the replicas.
    pub(crate) fn update_candidacy(&self) {
        for replica in self.policy.groups.all() {
            replica.set_candidacy(self.candidacy(replica.group()));
        }
    }

    /// Acts on a clock check. A leader whose clock is ahead transfers leadership and does not campaign until its clock
    /// agrees again. Otherwise its revisions, and all later ones, would follow the wrong clock.
    pub(crate) fn clock_checked(&mut self, now: u64) {
        let is_ahead = self.policy.health.clocks.is_ahead();
        // A leader whose clock is ahead is better than none: revisions do not follow that clock.
        let has_leader = |replica: &Replica| {
            replica.raft().leading_term().is_some() || replica.leader_silence_ms() < u128::from(LEADERLESS_MS)
        };
        let avoids_leadership = is_ahead || self.policy.avoids_leadership();
        let blocks_campaigns = avoids_leadership && self.policy.groups.all().all(has_leader);
        if blocks_campaigns != self.leadership.blocks_campaigns {
            self.leadership.blocks_campaigns = blocks_campaigns;
            self.update_candidacy();
        }
        let led = self.policy.groups.led().count();
        if led == 0 || led > self.leadership.led {
            self.leadership.leading_since = now;
        }
        self.leadership.led = led;
        if is_ahead && now.saturating_sub(self.leadership.leading_since) > SETTLE_MS {
            self.transfer_if_leading("the clock is ahead", TransferReason::Unfit, now);
        }
    }

    /// Transfers leadership before a shutdown, and returns whether a transfer has started.
    pub(crate) fn leave(&mut self, now: u64) -> bool {
        self.update_candidacy();
        self.leadership.transfers.retry.start(now, TRANSFER_RETRY_MS);
        self.try_transfer("stopping", TransferReason::Leaving)
    }

    /// Lets the next transfer start without the pause between retries.
    pub(crate) fn skip_retry_pause(&mut self) {
        self.leadership.transfers.retry.expire();
    }

    /// Moves the groups without a partition record to a single leader, because only such a node can change the
    /// membership. Acts once no leader has changed for [`FOLLOW_AFTER`] election timeouts. The data group moves to the
    /// meta group's leader. If that node cannot take it over, or if that would abort a snapshot transfer, the meta
    /// group moves to the data group's leader.
    pub(super) fn follow_meta(&mut self, now: u64) {
        let LeaderPolicy { io, cluster, groups, .. } = self.policy;
        let leaders: Vec<(GroupId, Option<NodeId>, u64)> = groups
            .common()
            .map(|replica| {
                let term = replica.status().term;
                (replica.group(), replica.leader_node(), term)
            })
            .collect();
        if leaders != self.leadership.leaders {
            self.leadership.leaders = leaders;
            self.leadership.unchanged_since = now;
            return;
        }
        let unchanged_ms = now.saturating_sub(self.leadership.unchanged_since);
        let timeout_ms = io.config.cluster.election_timeout_max_ms;
        // A new cluster serves nothing until one leader of both groups has raised their format level.
        let is_new = groups.common().any(|replica| replica.raft().holds().get().level < min_level());
        if unchanged_ms < if is_new { timeout_ms / 4 } else { FOLLOW_AFTER * timeout_ms } {
            return;
        }
        let meta = leaders.iter().find(|(group, ..)| *group == META_GROUP);
        let Some((_, Some(meta), _)) = meta else {
            return;
        };
        if Some(*meta) == cluster.my_id() {
            if unchanged_ms >= MOVE_META_AFTER * timeout_ms {
                self.leadership.unchanged_since = now;
                self.policy.follow_data(now);
            }
            return;
        }
        self.leadership.unchanged_since = now;
        for replica in groups.common() {
            let status = replica.status();
            if replica.group() == META_GROUP || !status.is_leader() || self.policy.keeps_leading_for_snapshot(replica) {
                continue;
            }
            let matched = |id| *status.matched.get(&id)?;
            let voters = status.members.voters();
            let target = status.members.all().find(|(id, location)| {
                let addr = io.rpc.addresses().resolve(location);
                location.node == *meta
                    && voters.contains(id)
                    && self.policy.can_unite_at(&addr, now)
                    && !cluster.peers.is_clock_ahead(&addr)
                    && groups.ages().is_caught_up(replica.group(), matched(*id), status.last, now)
            });
            if let Some((target, _)) = target {
                tracing::info!(group = %replica.group(), %meta, "transferring leadership to the meta group's leader");
                start_transfer(replica, target);
            }
        }
    }

    /// Retries transferring the groups that this node still leads although it should not, for example because it is
    /// stopping, makes no progress or has a quarantined replica.
    pub(crate) fn retry_transfer(&mut self, now: u64) {
        let LeaderPolicy { io, health, tamperlock, .. } = self.policy;
        if health.is_stopping {
            // While load balancers have yet to notice the shutdown, the node may have been re-elected or found no
            // candidate.
            self.transfer_if_leading("stopping", TransferReason::Leaving, now);
        } else if health.disk.is_stalled() {
            self.transfer_if_leading("the disk is stalled", TransferReason::Unfit, now);
        } else if health.progress.is_behind() {
            self.transfer_if_leading("this node makes no progress", TransferReason::Unfit, now);
        } else if io.is_draining() {
            self.transfer_if_leading("the node is drained", TransferReason::Unfit, now);
        } else if self.policy.is_being_removed() {
            // Transfer even if this node leads only some groups, because only a leader of all groups can remove it.
            self.transfer_if_leading("the node is being removed", TransferReason::Unfit, now);
        } else if health.progress.yields() {
            self.transfer_if_leading("a peer reaches more members", TransferReason::CutOff, now);
        } else if tamperlock.any_quarantine().is_some() {
            self.transfer_if_leading("a replica is in quarantine", TransferReason::Quarantined, now);
        }
    }

    /// Attempts a transfer every [`TRANSFER_RETRY_MS`], because there may be no candidate yet or the message may be
    /// lost.
    pub(super) fn transfer_if_leading(&mut self, cause: &str, reason: TransferReason, now: u64) {
        let retry = &mut self.leadership.attempts(reason).retry;
        if self.policy.groups.led().next().is_some() && retry.fires(now, TRANSFER_RETRY_MS) {
            self.try_transfer(cause, reason);
        }
    }

    /// Attempts a transfer and returns whether it started. A missing candidate is logged only once across retries.
    fn try_transfer(&mut self, cause: &str, reason: TransferReason) -> bool {
        let attempts = self.leadership.attempts(reason);
        match self.policy.transfer(None, reason) {
            Ok(to) => {
                attempts.warning.clear();
                tracing::info!(to, "{cause}: transferring leadership");
                return true;
            }
            Err(ConsensusError::NotLeader { .. }) => {}
            // A single-node cluster never has a candidate, so no warning is needed.
            Err(_) if reason == TransferReason::Leaving && self.policy.is_only_voter() => {}
            Err(error) => {
                let warning = format!("{cause}, but leadership cannot be transferred: {error}");
                if attempts.warning != warning {
                    tracing::warn!("{warning}");
                    attempts.warning = warning;
                }
            }
        }
        false
    }
}
