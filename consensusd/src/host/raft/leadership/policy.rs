//! Decides whether this node should lead, chooses the nodes that take over its groups, and starts the transfers.

use crate::host::cluster::Cluster;
use crate::host::groups::Groups;
use crate::host::health::Health;
use crate::host::io::Io;
use crate::host::tamperlock::TamperLock;
use crate::messages::raft::VoteRequest;
use crate::replica::Replica;
use crate::rt;
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::{GroupId, META_GROUP, NodeId, ReplicaId};
use mareedb_planted::planted;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Number of maximum election timeouts without a leader after which a quarantined node campaigns.
const QUARANTINED_AFTER: u64 = 3;

/// The reason for a leadership transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransferReason {
    /// An operator requested the transfer. Either one node takes over all groups, or nothing is transferred.
    Requested,
    /// This node should not lead. Every group that has a candidate is transferred.
    Unfit,
    /// Like `Unfit`, but only for the groups that a quarantine affects.
    Quarantined,
    /// A peer reaches more members. Like `Unfit`, but a group keeps its leader until it has sent a snapshot (LIVE-15).
    CutOff,
    /// This node is about to stop.
    Leaving,
    /// The meta group and the data group have different leaders.
    Uniting,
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

/// Returns the best candidate of one partition. Those that have caught up share the partitions evenly. Among the
/// others, the one with the longest log is the most likely to take over in time.
fn best_partition_candidate<'a>(
    candidates: &'a Candidates,
    transfer_counts: &BTreeMap<NodeId, usize>,
) -> Option<(&'a NodeId, &'a Candidate)> {
    candidates.iter().min_by_key(|(node, it)| {
        let progress = Reverse(it.matched.filter(|_| !it.is_caught_up));
        (!it.is_caught_up, !it.has_correct_clock, progress, transfer_counts.get(node).copied())
    })
}

/// Returns the first candidate with a correct clock whose id follows `me`, wrapping around. Nodes that pass leadership
/// on in this order eventually reach every voter.
fn next_candidate(candidates: &Candidates, me: Option<NodeId>) -> Option<&Candidate> {
    let eligible = candidates.iter().filter(|(_, candidate)| candidate.has_correct_clock);
    eligible.min_by_key(|(node, _)| Some(**node) < me).map(|(_, candidate)| candidate)
}

pub(super) fn start_transfer(replica: &Replica, to: ReplicaId) {
    let replica = replica.clone();
    replica.thread().clone().spawn(async move {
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

/// The read-only state that determines which node should lead.
pub(crate) struct LeaderPolicy<'a> {
    pub(super) io: &'a Io,
    pub(super) cluster: &'a Cluster,
    pub(super) health: &'a Health,
    pub(super) tamperlock: &'a TamperLock,
    pub(super) groups: &'a Groups,
}

impl<'a> LeaderPolicy<'a> {
    pub(crate) fn new(
        io: &'a Io,
        cluster: &'a Cluster,
        health: &'a Health,
        tamperlock: &'a TamperLock,
        groups: &'a Groups,
    ) -> Self {
        LeaderPolicy { io, cluster, health, tamperlock, groups }
    }

    /// Whether this node must not lead even as a last resort.
    pub(super) fn must_not_lead(&self) -> bool {
        self.health.is_stopping || self.health.disk.is_stalled()
    }

    fn is_split(&self) -> bool {
        self.cluster.metadata().is_some_and(|metadata| metadata.native_partitions().nth(1).is_some())
    }

    /// Whether a quarantine on this node is a reason not to lead a group. Before the first split, all groups follow one
    /// leader. PART-9: afterwards, the quarantine of another partition is no reason.
    fn is_affected_by_quarantine(&self, group: GroupId) -> bool {
        self.tamperlock.quarantined().iter().any(|it| *it == group || it.is_meta() || !self.is_split())
    }

    /// Whether quarantines allow `node` to take over a group. A node that is affected by one would transfer leadership
    /// again, but is still better than a leader that cannot serve clients or is stopping.
    fn quarantines_allow(&self, group: GroupId, node: NodeId) -> bool {
        let tamperlock = self.tamperlock;
        if !self.is_split() {
            return !tamperlock.is_quarantined(node) || tamperlock.has_data_in_quarantine() || self.must_not_lead();
        }
        let is_urgent = tamperlock.quarantine(group).is_some() || self.must_not_lead();
        !tamperlock.is_quarantined_in(group, node) && (is_urgent || !tamperlock.is_quarantined_in(META_GROUP, node))
    }

    /// Whether a quarantine prevents this node from campaigning. The node does campaign if no other node wins, because
    /// its log may be the longest. It then transfers leadership.
    pub(super) fn quarantine_blocks_campaigns(&self, group: GroupId) -> bool {
        let timeout = u128::from(QUARANTINED_AFTER * self.io.config.cluster.election_timeout_max_ms);
        let is_leaderless =
            |replica: &Replica| replica.raft().leading_term().is_none() && replica.leader_silence_ms() > timeout;
        self.is_affected_by_quarantine(group) && !self.groups.all().any(is_leaderless)
    }

    /// Whether this node leads only as a last resort, because it is drained, being removed, or makes no progress.
    pub(crate) fn avoids_leadership(&self) -> bool {
        self.io.is_draining() || self.is_being_removed() || self.health.progress.is_behind()
    }

    /// Whether a node has yielded so recently that an optional transfer to it could well be reversed (ADR 79).
    pub(crate) fn is_on_probation(&self, node: NodeId) -> bool {
        let addr = self.io.rpc.addresses().get(node);
        addr.and_then(|addr| self.cluster.peers.progress(&addr)).is_some_and(|progress| progress.is_on_probation)
    }

    /// LIVE-15: whether this node postpones the optional transfers of a group's leadership until it has sent a snapshot.
    pub(crate) fn keeps_leading_for_snapshot(&self, replica: &Replica) -> bool {
        replica.catching_up().has_advanced_transfer() && !self.avoids_leadership()
    }

    /// Whether this node is being removed and should leave leadership to the other voters.
    pub(super) fn is_being_removed(&self) -> bool {
        let is_needed = |replica: &Replica| {
            let members = replica.raft().members();
            members.voters().len() == 1 && members.voters().contains(&replica.id())
        };
        self.cluster.is_leaving() && !self.groups.all().any(is_needed)
    }

    /// Whether this node could accept leadership immediately, which requires running replicas that can persist a vote.
    /// The clock status is reported separately.
    pub(crate) fn accepts_leadership(&self) -> bool {
        let is_starting = self.cluster.formed().is_some() && !self.groups.are_complete();
        self.health.can_lead()
            && !self.avoids_leadership()
            && !self.health.progress.yields()
            && !is_starting
            // If only its meta replica is quarantined, this may be the only node that can serve clients.
            && (self.is_split() || !self.tamperlock.has_data_in_quarantine())
    }

    /// Whether the node at `addr`, which leads the meta group or the data group, can take over the other one. If both
    /// nodes lead only as a last resort, one of them must still lead both groups, or the membership could not change.
    pub(super) fn can_unite_at(&self, addr: &str, now: u64) -> bool {
        let peers = &self.cluster.peers;
        peers.accepts_leadership(addr, now)
            || (self.avoids_leadership() && peers.is_online(addr, now) && !peers.is_disk_stalled(addr, now))
    }

    /// Transfers the groups that this node leads to a single candidate, and returns the candidate's name.
    ///
    /// # Errors
    /// Returns an error if this node leads no group, or if no node can take over all of them.
    pub(crate) fn transfer_leadership(&self, to: Option<NodeId>) -> Result<String, ConsensusError> {
        self.transfer(to, TransferReason::Requested)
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
                let addr = self.io.rpc.addresses().resolve(location);
                let accepts = self.quarantines_allow(replica.group(), location.node)
                    && match reason {
                        TransferReason::Uniting => self.can_unite_at(&addr, now),
                        _ => self.cluster.peers.accepts_leadership(&addr, now),
                    };
                let has_correct_clock = !self.cluster.peers.is_clock_ahead(&addr);
                // A transfer gains nothing if both clocks are ahead.
                let clock_is_fine = has_correct_clock || !self.health.clocks.is_ahead();
                let matched = *matched;
                let is_caught_up = self.groups.ages().is_caught_up(replica.group(), matched, status.last, now);
                let is_fit = reason == TransferReason::Leaving || (clock_is_fine && is_caught_up);
                let candidate =
                    Candidate { is_caught_up, has_correct_clock, matched, replica: *id, name: location.name.clone() };
                (is_wanted && accepts && is_fit).then_some((location.node, candidate))
            })
            .collect()
    }

    /// Starts the transfers and returns the names of the target nodes. There is a single target unless this node is
    /// shedding every group that it can.
    pub(super) fn transfer(&self, to: Option<NodeId>, reason: TransferReason) -> Result<String, ConsensusError> {
        let now = self.io.now();
        let with_candidates = |replica| (replica, self.candidates(replica, to, reason, now));
        let leads = |replica: &&Replica| {
            replica.raft().is_leader()
                && (reason != TransferReason::Quarantined || self.is_affected_by_quarantine(replica.group()))
                && (reason != TransferReason::CutOff || !self.keeps_leading_for_snapshot(replica))
        };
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
            let Some((node, candidate)) = best_partition_candidate(candidates, &transfer_counts) else { continue };
            *transfer_counts.entry(*node).or_default() += 1;
            names.insert(candidate.name.clone());
            start_transfer(replica, candidate.replica);
        }
        if names.is_empty() {
            let requirement = "able to take over leadership (it must be online and caught up, with a working disk and \
                 a correct clock, and must reach as many members as the others)";
            return Err(ConsensusError::Rejected(match to {
                Some(_) => format!("the target node is not a voter that is {requirement}"),
                None => format!("no other voter is {requirement}"),
            }));
        }
        Ok(names.into_iter().collect::<Vec<_>>().join(", "))
    }

    /// Starts transferring one group to `node` if that node is eligible. Returns whether the transfer started.
    pub(crate) fn transfer_group_to(&self, replica: &Replica, node: NodeId, now: u64) -> bool {
        self.transfer_group(replica, Some(node), TransferReason::Unfit, now)
    }

    /// Starts transferring one group to `to`, or to the [`next_candidate`] if that is `None`.
    fn transfer_group(&self, replica: &Replica, to: Option<NodeId>, reason: TransferReason, now: u64) -> bool {
        let candidates = self.candidates(replica, to, reason, now);
        let Some(candidate) = next_candidate(&candidates, self.cluster.my_id()) else {
            return false;
        };
        tracing::info!(group = %replica.group(), to = candidate.name, "transferring leadership");
        start_transfer(replica, candidate.replica);
        true
    }

    /// Transfers the meta group to the data group's leader. LIVE-16: a replica that does not hear from that leader
    /// cannot know it, so the next voter takes over, and the data group follows that voter.
    pub(super) fn follow_data(&self, now: u64) {
        let Some(data) = self.groups.common().find(|replica| !replica.raft().is_leader()) else {
            return;
        };
        planted!(UnknownLeaderAwaited if data.leader_node().is_none() => return);
        let to = data.leader_node().filter(|_| data.has_leader_contact());
        for replica in self.groups.common().filter(|replica| replica.raft().is_leader()) {
            self.transfer_group(replica, to, TransferReason::Uniting, now);
        }
    }

    pub(super) fn is_only_voter(&self) -> bool {
        self.groups.all().all(|replica| replica.raft().members().voters().len() <= 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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

    #[test]
    fn partitions_are_spread_over_current_followers_or_go_to_the_longest_log() {
        let transfer_counts = BTreeMap::from([(NodeId(2), 1)]);
        let best = |of: &[_]| best_partition_candidate(&candidates(of), &transfer_counts).map(|(node, _)| node.0);
        assert_eq!(best(&[(1, false, true, 99), (2, true, true, 100), (3, true, true, 98)]), Some(3));
        assert_eq!(best(&[(1, false, true, 10), (2, false, true, 90), (3, false, true, 20)]), Some(2));
    }

    #[test]
    fn live_16_leadership_is_passed_on_in_a_cycle() {
        let next = |me| {
            let others = (1..=5).filter(|node| *node != me).map(|node| (node, true, node != 2, 10));
            next_candidate(&candidates(&Vec::from_iter(others)), Some(NodeId(me))).unwrap().replica.0
        };
        assert_eq!([1, 3, 4, 5].map(next), [3, 4, 5, 1]);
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
