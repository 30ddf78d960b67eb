//! Partition heartbeats (ADR 48). A node's report replaces the heartbeats of all partitions that it leads. A leader
//! sends real heartbeats only while it waits for a majority, or when a follower requests one.

use crate::host::cluster::Cluster;
use crate::host::groups::Groups;
use crate::host::io::Io;
use crate::host::timer::Timer;
use crate::messages::partition_report::PartitionReport;
use crate::partitions::leaders::Leaders;
use crate::replica::Replica;
use mareedb_ipc::wire::{GroupId, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of partitions for which one report requests a heartbeat.
const BEHIND_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Heartbeats {
    next: Timer,
    /// When this node last requested a heartbeat for each partition in which it is behind.
    requested_at: BTreeMap<GroupId, u64>,
}

/// Whether a follower has reached the term and commit index that its leader reported.
pub(super) fn is_up_to_date(replica: &Replica, report: &PartitionReport) -> bool {
    let status = replica.status();
    replica.has_had_append()
        && status.term == report.term
        && status.leader.is_some()
        && status.committed.map(|at| at.index) >= Some(report.committed)
}

/// Whether a leader has committed its whole log and a majority is online.
pub(super) fn has_committed_all(replica: &Replica, online: &BTreeSet<NodeId>) -> bool {
    let status = replica.status();
    let is_online = |id| {
        let location = status.members.location(id);
        location.is_some_and(|location| online.contains(&location.node))
    };
    status.committed.is_some_and(|at| Some(at.index) == status.last && at.term == status.term)
        && status.members.is_majority(is_online)
}

impl Heartbeats {
    /// Sends heartbeats for the partitions that need them, and pauses heartbeats for the rest.
    pub(super) fn send(&mut self, io: &Io, groups: &Groups, leaders: &Leaders, online: &BTreeSet<NodeId>, now: u64) {
        let cluster = &io.config.cluster;
        if !self.next.fires(now, cluster.heartbeat_interval_ms()) {
            return;
        }
        for replica in groups.awake_partitions() {
            let raft = replica.raft();
            let Some(term) = raft.leading_term() else {
                continue;
            };
            let report = leaders.current(replica.group(), now, cluster.election_timeout_max_ms);
            let needs_none =
                report.is_some_and(|(_, report)| report.term == term) && has_committed_all(replica, online);
            if !(needs_none && raft.pause_heartbeats()) {
                raft.resume_heartbeats();
                raft.send_heartbeat();
            }
        }
    }

    /// Returns the partitions for which this node now requests a heartbeat. They take turns, and each is requested at
    /// most once per lease.
    pub(super) fn partitions_behind(
        &mut self,
        io: &Io,
        cluster: &Cluster,
        groups: &Groups,
        leaders: &Leaders,
        now: u64,
    ) -> Vec<GroupId> {
        let (me, lease) = (cluster.my_id(), io.config.cluster.election_timeout_max_ms);
        let is_behind = |replica: &&Replica| {
            leaders.current(replica.group(), now, lease).is_some_and(|(leader, report)| {
                Some(leader) != me && report.replica(replica.id()).is_some() && !is_up_to_date(replica, report)
            })
        };
        let requested_at = &mut self.requested_at;
        let behind = groups.awake_partitions().filter(is_behind);
        let mut due: Vec<(Option<u64>, GroupId)> = behind
            .map(|replica| (requested_at.get(&replica.group()).copied(), replica.group()))
            .filter(|(at, _)| at.is_none_or(|at| now - at >= lease))
            .collect();
        due.sort_unstable();
        due.truncate(BEHIND_MAX);
        requested_at.extend(due.iter().map(|(_, group)| (*group, now)));
        due.into_iter().map(|(_, group)| group).collect()
    }
}

/// Sends the heartbeats that a node has requested.
pub(super) fn send_requested_heartbeats(groups: &Groups, behind: &[GroupId]) {
    let replicas = behind.iter().filter_map(|group| groups.get(*group));
    for raft in replicas.map(Replica::raft) {
        if raft.leading_term().is_some() {
            raft.wake();
            raft.send_heartbeat();
        }
    }
}
