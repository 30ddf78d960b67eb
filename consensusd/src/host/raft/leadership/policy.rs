//! Transfers leadership on request, to co-locate it with the meta group's leader, and away from an unfit node.

use crate::host::Host;
use crate::host::timer::Timer;
use crate::messages::raft::VoteRequest;
use crate::replica::{Candidacy, Replica};
use crate::rt;
use mareedb_ipc::Gauge;
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::{GroupId, META_GROUP, NodeId, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of entries that a transfer candidate may be missing, unless they are recent.
const CANDIDATE_LAG_ENTRIES_MAX: u64 = 1_024;
/// Age up to which missing entries count as recent.
const CANDIDATE_LAG_MS_MAX: u64 = 300;
/// Lag at which a candidate is considered to have a slow link or disk, however few entries it is missing.
const CANDIDATE_SLOW_MS: u64 = 1_000;
/// Number of maximum election timeouts without a leader change after which the data group's leadership moves to the
/// meta group's leader.
const FOLLOW_AFTER: u64 = 2;
/// Number of maximum election timeouts after which a meta leader that could not take over the data group transfers the
/// meta group to the data group's leader instead.
const MOVE_META_AFTER: u64 = 5 * FOLLOW_AFTER;
/// Number of maximum election timeouts without a leader after which a quarantined node campaigns.
const QUARANTINED_AFTER: u64 = 3;
const TRANSFER_RETRY_MS: u64 = 500;

/// The reason for a leadership transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::host) enum TransferReason {
    /// An operator requested the transfer. Either one node takes over all groups, or nothing is transferred.
    Requested,
    /// This node should not lead. Every group that has a candidate is transferred.
    Unfit,
    /// This node is about to stop.
    Leaving,
}

/// What an operator wants moved away from this node. These are the values of [`Gauge::Draining`].
#[derive(Clone, Copy)]
pub(in crate::host) enum Drain {
    Nothing = 0,
    Leaders = 1,
    Replicas = 2,
}

#[derive(Default)]
pub(in crate::host) struct Leadership {
    is_leaving: bool,
    /// The last warning that there is no candidate.
    warning: String,
    /// The leader and term of each group at the last check.
    leaders: Vec<(GroupId, Option<NodeId>, u64)>,
    /// When `leaders` last changed.
    unchanged_since: u64,
    transfer_retry: Timer,
}

/// A replica that could take over a group, with its ranking criteria. A correct clock matters more than a few entries,
/// and the longest log gives the fastest transfer.
#[derive(Clone, Debug)]
struct Candidate {
    /// Whether the replica has nearly all of the log.
    is_caught_up: bool,
    has_correct_clock: bool,
    matched: Option<u64>,
    replica: ReplicaId,
    name: String,
}

/// The candidates of one group, by node.
type Candidates = BTreeMap<NodeId, Candidate>;

/// Returns the best node that is a candidate in all of the given groups.
fn best_common_candidate<'a>(groups: impl Iterator<Item = &'a Candidates> + Clone) -> Option<NodeId> {
    let first = groups.clone().next()?;
    let of =
        |node: &NodeId| -> Option<Vec<&Candidate>> { groups.clone().map(|candidates| candidates.get(node)).collect() };
    let eligible = first.keys().filter_map(|node| {
        let candidates = of(node)?;
        let are_caught_up = candidates.iter().all(|candidate| candidate.is_caught_up);
        let have_correct_clock = candidates.iter().all(|candidate| candidate.has_correct_clock);
        let matched: u64 = candidates.iter().filter_map(|candidate| candidate.matched).sum();
        Some((are_caught_up, have_correct_clock, matched, *node))
    });
    eligible.max().map(|(.., node)| node)
}

fn start_transfer(replica: &Replica, to: ReplicaId) {
    let replica = replica.clone();
    rt::spawn(async move {
        replica.proposals().write_tick().await;
        let term = replica.status().term;
        if let Err(error) = replica.raft().transfer_to(to).await {
            tracing::warn!(%error, "leadership transfer failed");
        }
        // One task watches all transfers of a term.
        if replica.watch_transfer(term) {
            abort_stalled_transfer(&replica, to, term).await;
        }
    });
}

/// LIVE-7: aborts a failed transfer. A Raft leader makes no progress once it has started a transfer. If it still leads
/// two election timeouts later, it grants the candidate its vote for the next term as if the candidate had requested
/// it. It thereby becomes a follower and can campaign again.
async fn abort_stalled_transfer(replica: &Replica, to: ReplicaId, term: u64) {
    let (_, longest) = replica.raft().election_timeout();
    loop {
        rt::sleep(longest * 2).await;
        if replica.raft().leading_term() != Some(term) {
            return;
        }
        let mut request = VoteRequest::campaign(term + 1, to, replica.log().last());
        request.ignore_lease = true;
        if let Err(error) = replica.raft().vote(&request).await {
            tracing::warn!(%error, "failed to abort a leadership transfer");
            return;
        }
        tracing::info!(group = %replica.group(), "leadership transfer timed out; stepping down for a new election");
    }
}

impl Host {
    /// Whether this node's replicas may campaign now.
    pub(in crate::host) fn candidacy(&self) -> Candidacy {
        if self.leadership.is_leaving || self.disk.is_stalled() {
            Candidacy::No
        } else if self.clocks.blocks_campaigns() || self.quarantine_blocks_campaigns() {
            Candidacy::LastResort
        } else {
            Candidacy::Yes
        }
    }

    /// Whether a quarantine prevents this node from campaigning. The node does campaign if no other node wins, because
    /// its log may be the longest. It then transfers leadership.
    fn quarantine_blocks_campaigns(&self) -> bool {
        let timeout = u128::from(QUARANTINED_AFTER * self.config.cluster.election_timeout_max_ms);
        let is_leaderless =
            |replica: &Replica| replica.raft().leading_term().is_none() && replica.leader_silence_ms() > timeout;
        self.tamperlock.any_quarantine().is_some() && !self.groups.all().any(is_leaderless)
    }

    /// Whether this node leads only as a last resort, because it is drained or being removed.
    pub(in crate::host) fn avoids_leadership(&self) -> bool {
        self.is_draining() || self.is_being_removed()
    }

    /// Whether an operator has drained this node. The flag is on the status page, so it survives a restart of this
    /// process but not of the supervisor.
    pub(in crate::host) fn is_draining(&self) -> bool {
        self.status_page.reader().get(Gauge::Draining) != Drain::Nothing as u64
    }

    /// Whether this node's drain includes its replicas.
    pub(in crate::host) fn is_evacuating(&self) -> bool {
        self.status_page.reader().get(Gauge::Draining) == Drain::Replicas as u64
    }

    /// Drains or undrains this node. A drained node transfers and avoids all leadership until it is undrained or
    /// restarted.
    pub(in crate::host) fn drain(&mut self, drain: Drain) {
        self.status_page.set(Gauge::Draining, drain as u64);
        self.clocks.check_now();
        self.announcer.ping_now();
        self.leadership.transfer_retry.expire();
    }

    /// Passes [`Host::candidacy`] on to the replicas.
    pub(in crate::host) fn update_candidacy(&self) {
        for replica in self.groups.all() {
            replica.set_candidacy(self.candidacy());
        }
    }

    /// Whether this node could accept leadership immediately, which requires running replicas that can persist a vote.
    /// The clock status is reported separately.
    pub(in crate::host) fn accepts_leadership(&self) -> bool {
        let is_starting = self.cluster.formed().is_some() && !self.groups.are_complete();
        self.candidacy() != Candidacy::No
            && !self.avoids_leadership()
            && self.disk.is_storage_available()
            && !is_starting
            // If only its meta replica is quarantined, this may be the only node that can serve clients.
            && !self.tamperlock.has_data_in_quarantine()
    }

    /// Transfers the groups that this node leads to a single candidate, and returns the candidate's name.
    ///
    /// # Errors
    /// Returns an error if this node leads no group, or if no node can take over all of them.
    pub(in crate::host) fn transfer_leadership(&self, to: Option<NodeId>) -> Result<String, ConsensusError> {
        self.transfer(to, TransferReason::Requested)
    }

    /// Prepares for shutdown: transfers leadership, to a lagging node if necessary, and stops accepting it. Returns
    /// `false` if there is nothing to wait for, because this node leads no group or no node can take over.
    pub fn leave(&mut self) -> bool {
        self.leadership.is_leaving = true;
        self.update_candidacy();
        self.announcer.ping_now();
        let now = self.now();
        self.leadership.transfer_retry.start(now, TRANSFER_RETRY_MS);
        self.try_transfer("stopping", TransferReason::Leaving)
    }

    /// Whether a follower with match index `matched` has nearly all of the log of a group that this node leads. A
    /// transfer succeeds only once the target has the whole log, and a failed transfer blocks the leader.
    pub(in crate::host) fn is_caught_up(
        &self,
        group: GroupId,
        matched: Option<u64>,
        last: Option<u64>,
        now: u64,
    ) -> bool {
        let lag = self.groups.ages().known_lag(group, matched, now);
        let few = matched.map(|index| index + CANDIDATE_LAG_ENTRIES_MAX) >= last;
        let new = lag.is_some_and(|lag| lag < CANDIDATE_LAG_MS_MAX);
        matched.is_some() && (few || new) && lag.is_none_or(|lag| lag < CANDIDATE_SLOW_MS)
    }

    /// The replicas that can take over a group that this node leads.
    fn candidates(&self, replica: &Replica, to: Option<NodeId>, reason: TransferReason, now: u64) -> Candidates {
        let status = replica.status();
        let voters = status.members.voters();
        let others = status.matched.iter();
        others
            .filter(|(id, _)| **id != status.id && voters.contains(id))
            .filter_map(|(id, matched)| {
                let location = status.members.location(*id)?;
                let is_wanted = to.is_none_or(|to| to == location.node);
                // A transfer to a node that is not reachable would block.
                let addr = self.rpc.addresses().resolve(location);
                // A node with a quarantined replica would transfer leadership again. It is still better than a leader
                // that cannot serve clients or is stopping.
                let is_better = !self.tamperlock.is_quarantined(location.node)
                    || self.tamperlock.has_data_in_quarantine()
                    || self.candidacy() == Candidacy::No;
                let accepts = is_better && self.peers.accepts_leadership(&addr, now);
                let has_correct_clock = !self.peers.is_clock_ahead(&addr);
                // A transfer gains nothing if both clocks are ahead.
                let clock_is_fine = has_correct_clock || !self.clocks.is_ahead();
                let matched = *matched;
                let is_caught_up = self.is_caught_up(replica.group(), matched, status.last, now);
                let is_fit = reason == TransferReason::Leaving || (clock_is_fine && is_caught_up);
                let candidate =
                    Candidate { is_caught_up, has_correct_clock, matched, replica: *id, name: location.name.clone() };
                (is_wanted && accepts && is_fit).then_some((location.node, candidate))
            })
            .collect()
    }

    /// Starts the transfers and returns the names of the target nodes. There is a single target unless this node is
    /// shedding every group that it can.
    fn transfer(&self, to: Option<NodeId>, reason: TransferReason) -> Result<String, ConsensusError> {
        let now = self.now();
        let with_candidates = |replica| (replica, self.candidates(replica, to, reason, now));
        let leads = |replica: &&Replica| replica.raft().is_leader();
        let metadata = self.cluster.metadata();
        let follows = |replica: &&Replica| metadata.is_some_and(|it| it.follows_coordinator(replica.group()));
        let together = self.groups.common().chain(self.groups.partitions().filter(follows));
        let led: Vec<(&Replica, Candidates)> = together.filter(leads).map(with_candidates).collect();
        // Operators choose the leaders of partitions individually.
        let partitions = self
            .groups
            .partitions()
            .filter(|replica| reason != TransferReason::Requested && leads(replica) && !follows(replica));
        let partitions: Vec<(&Replica, Candidates)> = partitions.map(with_candidates).collect();
        if led.is_empty() && partitions.is_empty() {
            return Err(ConsensusError::NotLeader { leader: None });
        }
        let common_target = best_common_candidate(led.iter().map(|(_, candidates)| candidates));
        let mut names = BTreeSet::new();
        for (replica, candidates) in &led {
            let candidate = match common_target {
                Some(node) => candidates.get(&node),
                None if reason == TransferReason::Requested => None,
                None => best_common_candidate(std::iter::once(candidates)).and_then(|node| candidates.get(&node)),
            };
            let Some(candidate) = candidate else { continue };
            names.insert(candidate.name.clone());
            start_transfer(replica, candidate.replica);
        }
        let mut transfer_counts: BTreeMap<NodeId, usize> = BTreeMap::new();
        for (replica, candidates) in &partitions {
            let rank = |(node, it): &(&NodeId, &Candidate)| {
                (!it.is_caught_up, !it.has_correct_clock, transfer_counts.get(node).copied())
            };
            let Some((node, candidate)) = candidates.iter().min_by_key(rank) else {
                continue;
            };
            *transfer_counts.entry(*node).or_default() += 1;
            names.insert(candidate.name.clone());
            start_transfer(replica, candidate.replica);
        }
        if names.is_empty() {
            let requirement = "able to take over leadership (it must be online and caught up, with a working disk and a \
                 correct clock)";
            return Err(ConsensusError::Rejected(match to {
                Some(_) => format!("the target node is not a voter that is {requirement}"),
                None => format!("no other voter is {requirement}"),
            }));
        }
        Ok(names.into_iter().collect::<Vec<_>>().join(", "))
    }

    /// Starts transferring one group to `node` if that node is eligible. Returns whether the transfer started.
    pub(in crate::host) fn transfer_group_to(&self, replica: &Replica, node: NodeId, now: u64) -> bool {
        let candidates = self.candidates(replica, Some(node), TransferReason::Unfit, now);
        let Some(candidate) = candidates.get(&node).filter(|candidate| candidate.has_correct_clock) else {
            return false;
        };
        tracing::info!(group = %replica.group(), to = candidate.name, "transferring leadership");
        start_transfer(replica, candidate.replica);
        true
    }

    /// Whether a replica of this node leads its group.
    pub fn leads(&self) -> bool {
        self.groups.led().next().is_some()
    }

    /// Moves the groups without a partition record to a single leader, because only such a node can change the
    /// membership. Acts once no leader has changed for [`FOLLOW_AFTER`] election timeouts. The data group moves to the
    /// meta group's leader. If that node cannot take it over, the meta group moves to the data group's leader.
    pub(in crate::host) fn follow_meta(&mut self, now: u64) {
        let leaders: Vec<(GroupId, Option<NodeId>, u64)> = self
            .groups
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
        let timeout_ms = self.config.cluster.election_timeout_max_ms;
        if unchanged_ms < FOLLOW_AFTER * timeout_ms {
            return;
        }
        let meta = leaders.iter().find(|(group, ..)| *group == META_GROUP);
        let Some((_, Some(meta), _)) = meta else {
            return;
        };
        if Some(*meta) == self.cluster.my_id() {
            if unchanged_ms >= MOVE_META_AFTER * timeout_ms {
                self.leadership.unchanged_since = now;
                self.follow_data(now);
            }
            return;
        }
        self.leadership.unchanged_since = now;
        for replica in self.groups.common() {
            let status = replica.status();
            if replica.group() == META_GROUP || !status.is_leader() {
                continue;
            }
            let matched = |id| *status.matched.get(&id)?;
            let voters = status.members.voters();
            let target = status.members.all().find(|(id, location)| {
                location.node == *meta
                    && voters.contains(id)
                    && self.peers.is_fit_to_lead(&self.rpc.addresses().resolve(location), now)
                    && self.is_caught_up(replica.group(), matched(*id), status.last, now)
            });
            if let Some((target, _)) = target {
                tracing::info!(group = %replica.group(), %meta, "transferring leadership to the meta group's leader");
                start_transfer(replica, target);
            }
        }
    }

    fn follow_data(&self, now: u64) {
        let mut leaders = self.groups.common().filter_map(Replica::leader_node);
        let Some(other) = leaders.find(|node| Some(*node) != self.cluster.my_id()) else {
            return;
        };
        for replica in self.groups.common().filter(|replica| replica.raft().is_leader()) {
            self.transfer_group_to(replica, other, now);
        }
    }

    /// Retries transferring the groups that this node still leads although it should not, for example because it is
    /// stopping, its disk is stalled or a replica is quarantined.
    pub(in crate::host) fn retry_transfer(&mut self, now: u64) {
        if self.leadership.is_leaving {
            // While load balancers have yet to notice the shutdown, the node may have been re-elected or found no
            // candidate.
            self.transfer_if_leading("stopping", TransferReason::Leaving, now);
        } else if self.disk.is_stalled() {
            self.transfer_if_leading("the disk is stalled", TransferReason::Unfit, now);
        } else if self.tamperlock.any_quarantine().is_some() {
            self.transfer_if_leading("a replica is in quarantine", TransferReason::Unfit, now);
        } else if self.is_draining() {
            self.transfer_if_leading("the node is drained", TransferReason::Unfit, now);
        } else if self.is_being_removed() {
            // Transfer even if this node leads only some groups, because only a leader of all groups can remove it.
            self.transfer_if_leading("the node is being removed", TransferReason::Unfit, now);
        }
    }

    /// Attempts a transfer every [`TRANSFER_RETRY_MS`], because there may be no candidate yet or the message may be
    /// lost.
    pub(in crate::host) fn transfer_if_leading(&mut self, cause: &str, reason: TransferReason, now: u64) {
        if self.leadership.transfer_retry.is_due(now) && self.leads() {
            self.leadership.transfer_retry.start(now, TRANSFER_RETRY_MS);
            self.try_transfer(cause, reason);
        }
    }

    /// Attempts a transfer and returns whether it started. A missing candidate is logged only once across retries.
    fn try_transfer(&mut self, cause: &str, reason: TransferReason) -> bool {
        match self.transfer(None, reason) {
            Ok(to) => {
                self.leadership.warning.clear();
                tracing::info!(to, "{cause}: transferring leadership");
                return true;
            }
            Err(ConsensusError::NotLeader { .. }) => {}
            // A single-node cluster never has a candidate, so no warning is needed.
            Err(_) if reason == TransferReason::Leaving && self.is_only_voter() => {}
            Err(error) => {
                let warning = format!("{cause}, but leadership cannot be transferred: {error}");
                if self.leadership.warning != warning {
                    tracing::warn!("{warning}");
                    self.leadership.warning = warning;
                }
            }
        }
        false
    }

    fn is_only_voter(&self) -> bool {
        self.groups.all().all(|replica| replica.raft().members().voters().len() <= 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::main_loop::tests::host;
    use mareedb_ipc::testing::NodeInProcess;

    fn candidates(of: &[(u64, bool, bool, u64)]) -> Candidates {
        of.iter()
            .map(|(node, is_caught_up, has_correct_clock, matched)| {
                let candidate = Candidate {
                    is_caught_up: *is_caught_up,
                    has_correct_clock: *has_correct_clock,
                    matched: Some(*matched),
                    replica: ReplicaId(*node),
                    name: format!("node{node}"),
                };
                (NodeId(*node), candidate)
            })
            .collect()
    }

    #[tokio::test]
    async fn stopping_node_notifies_peers_immediately() {
        let node = NodeInProcess::small("{}");
        let mut host = host(&node, "node1");
        assert!(host.accepts_leadership());
        host.ping_if_due(0);
        assert!(!host.announcer.is_ping_due(1));
        assert!(!host.leave(), "the node leads no group");
        assert!(!host.accepts_leadership());
        assert!(host.announcer.is_ping_due(1));
    }

    #[test]
    fn one_node_takes_all_groups_over_or_none_does() {
        let best = |groups: &[Candidates]| best_common_candidate(groups.iter());
        // Each node is ahead in one group. The combined log length decides.
        let meta = candidates(&[(2, true, true, 10), (3, true, true, 9)]);
        let data = candidates(&[(2, true, true, 100), (3, true, true, 105)]);
        assert_eq!(best(&[meta.clone(), data]), Some(NodeId(3)));
        // A node that cannot take over all groups takes none.
        let data = candidates(&[(2, true, true, 100)]);
        assert_eq!(best(&[meta.clone(), data]), Some(NodeId(2)));
        assert_eq!(best(&[meta, candidates(&[])]), None);
        // Being caught up ranks first, then a correct clock, then the log length.
        let mixed = candidates(&[(1, true, false, 9), (2, true, true, 5), (3, false, true, 7)]);
        assert_eq!(best(&[mixed]), Some(NodeId(2)));
        assert_eq!(best(&[]), None);
    }
}
