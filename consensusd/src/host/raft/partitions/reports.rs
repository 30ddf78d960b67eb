//! Sends and receives the reports of partition leaders ([`crate::messages::partition_report`]).

use super::Partitions;
use super::etcd::{is_usable, own_etcd_settings};
use super::heartbeats::send_requested_heartbeats;
use super::survivors::{survivors, was_meta_recovered};
use crate::host::cluster::Cluster;
use crate::host::groups::Groups;
use crate::host::io::Io;
use crate::host::tamperlock::TamperLock;
use crate::host::timer::Schedule;
use crate::messages::partition_report::{PartitionReport, PartitionReports, ReportedReplica};
use crate::partitions::meta_recovery::unrecorded_split;
use crate::raft::Status;
use crate::replica::Replica;
use crate::rpc::frame::Frame;
use mareedb_config::Placement;
use mareedb_ipc::wire::partition::PartitionSettings;
use mareedb_ipc::wire::{GroupId, LogPosition, NodeId, ReplicaId};
use std::collections::BTreeMap;

/// Interval between reports. LIVE-8: a shorter lease shortens the interval, so that two lost reports are tolerated.
const REPORT_MS: u64 = 300;
/// Interval between reports while the coordinator is waiting for one.
const BUSY_REPORT_MS: u64 = 30;
/// Time without progress after which the normal interval applies again. A change can be blocked indefinitely, for
/// example by a mismatch that needs an operator.
const BLOCKED_MS: u64 = 5_000;

/// A partition that does not match its record, with the position of its membership if it has a report.
type PendingChange = (GroupId, Option<LogPosition>);

/// Tracks whether the changes of the partitions that this node leads make progress.
#[derive(Default)]
pub(super) struct PendingChanges {
    changes: Vec<PendingChange>,
    progressed_at: u64,
}

impl PendingChanges {
    /// Records the current changes, and returns whether they justify frequent reports.
    fn update(&mut self, changes: Vec<PendingChange>, now: u64) -> bool {
        if changes != self.changes {
            *self = PendingChanges { changes, progressed_at: now };
        }
        !self.changes.is_empty() && now - self.progressed_at < BLOCKED_MS
    }
}

/// Returns the learners that have acknowledged an entry or a snapshot.
fn responding_learners(status: &Status) -> impl Iterator<Item = (ReplicaId, NodeId)> {
    let voters = status.members.voters();
    let has_responded = |id: &ReplicaId| status.matched.get(id).is_some_and(Option::is_some);
    let members = status.members.all().map(|(id, location)| (id, location.node));
    members.filter(move |(id, _)| !voters.contains(id) && has_responded(id))
}

/// Returns the learners that have not caught up, each with the bytes that it has received.
fn copies_of(replica: &Replica, status: &Status, report: &PartitionReport) -> Vec<(ReplicaId, u64)> {
    let learners = report.replicas.iter().filter(|it| !it.is_caught_up && !report.is_voter(it.id));
    let matched = |id: ReplicaId| status.matched.get(&id).copied().flatten();
    learners.map(|it| (it.id, replica.catching_up().copied_bytes(it.id, matched(it.id), report.bytes))).collect()
}

/// Returns the partition settings in this node's configuration.
pub(crate) fn own_partition_settings(io: &Io) -> PartitionSettings {
    let cluster = &io.config.cluster;
    PartitionSettings {
        spread: (cluster.placement == Placement::Spread).then_some(cluster.replication_factor),
        split_bytes: cluster.split_bytes,
    }
}

/// Exchanges partition reports with the other members.
pub(crate) struct ReportHandler<'a> {
    pub io: &'a Io,
    pub cluster: &'a Cluster,
    pub groups: &'a Groups,
    pub partitions: &'a mut Partitions,
    pub tamperlock: &'a mut TamperLock,
    pub schedule: &'a mut Schedule,
}

impl ReportHandler<'_> {
    /// Builds a partition's report. Returns `None` unless the replica is certain that it leads.
    fn report_of(
        &self,
        replica: &Replica,
        status: &Status,
        lags: &mut BTreeMap<NodeId, u64>,
        now: u64,
    ) -> Option<PartitionReport> {
        let (raft, group) = (replica.raft(), replica.group());
        let (term, state) = (raft.leading_term()?, self.partitions.states.get(&group)?);
        let committed = status.committed.filter(|at| at.term == term)?;
        if !is_usable(state)
            || !raft.has_contact()
            || !crate::host::view::has_quorum(replica, status, self.io.config.cluster.election_timeout_max_ms)
        {
            return None;
        }
        let (since, voters) = (status.members.since()?, status.members.voter_sets());
        let member = |(id, node): (_, NodeId)| {
            let matched = status.matched.get(&id).copied().flatten();
            let votes = voters.iter().flatten().any(|voter| *voter == id);
            if votes {
                let most = lags.entry(node).or_default();
                *most = self.groups.ages().lag(group, matched, now).max(*most);
            }
            let is_caught_up = id == status.id || self.groups.ages().is_caught_up(group, matched, status.last, now);
            ReportedReplica {
                id,
                node,
                is_caught_up: is_caught_up
                    && !self.tamperlock.is_quarantined_in(group, node)
                    && (votes || !self.tamperlock.awaits_seal(self.cluster, self.groups, group, node)),
            }
        };
        let replicas = status.members.all().map(|(id, location)| (id, location.node)).map(member).collect();
        Some(PartitionReport {
            group,
            term,
            since,
            is_committed: committed.index >= since.index,
            voters,
            replicas,
            bytes: state.bytes,
            last_split: state.last_split,
            is_splitting: state.is_splitting,
            is_sweeping: state.is_sweeping,
            middle: self
                .partitions
                .leader_tasks
                .split_key(state, self.cluster.metadata().map_or(0, |metadata| metadata.placement.split_bytes)),
            committed: committed.index,
            is_asleep: raft.is_asleep(),
        })
    }

    pub(crate) fn report_if_due(&mut self, now: u64) {
        let (Some(me), true) = (self.cluster.my_id(), self.schedule.partition_report.is_due(now)) else {
            return;
        };
        let Partitions { heartbeats, leaders, .. } = self.partitions;
        let behind = heartbeats.partitions_behind(self.io, self.cluster, self.groups, leaders, now);
        let (mut lags, mut partitions, mut changes) = (BTreeMap::new(), Vec::new(), Vec::new());
        let mut copies = Vec::new();
        for replica in self.groups.partitions().filter(|replica| replica.raft().is_leader()) {
            let status = replica.status();
            for (id, node) in responding_learners(&status) {
                self.tamperlock.learner_responded(replica.group(), node, id);
            }
            let report = self.report_of(replica, &status, &mut lags, now);
            let record = self.cluster.metadata().and_then(|metadata| metadata.partitions.get(&replica.group()));
            let is_changing = !replica.raft().is_asleep()
                && report
                    .as_ref()
                    .zip(record)
                    .is_none_or(|(report, record)| report.is_splitting || !record.is_satisfied(report));
            if is_changing {
                changes.push((replica.group(), report.as_ref().map(|report| report.since)));
            }
            copies.extend(report.iter().flat_map(|report| copies_of(replica, &status, report)));
            partitions.extend(report);
        }
        let recovered = self.cluster.metadata().filter(|_| was_meta_recovered(self.groups));
        let unrecorded =
            |led: &PartitionReport| unrecorded_split(recovered?, self.partitions.states().get(&led.group)?);
        let reports = PartitionReports {
            unrecorded: partitions.iter().filter_map(unrecorded).collect(),
            run: self.io.run,
            settings: own_partition_settings(self.io),
            lags: lags.into_iter().collect(),
            partitions,
            behind,
            copies,
            etcd: own_etcd_settings(self.io),
            survivors: survivors(self.cluster, self.groups, self.partitions, self.tamperlock, now),
        };
        let frame = Frame::PartitionReports(reports.encode());
        for addr in self.cluster.member_addrs() {
            self.io.rpc.send(&addr, &frame);
        }
        let mut next_ms = REPORT_MS.min(self.io.config.cluster.election_timeout_max_ms * 3 / 10);
        if self.partitions.pending_changes.update(changes, now) {
            next_ms = next_ms.min(BUSY_REPORT_MS + self.cluster.batch_ms());
        }
        self.schedule.partition_report.start(now, next_ms);
        self.handle_partition_reports(me, reports, now);
    }

    /// Handles a member's report.
    pub(crate) fn received(&mut self, node: NodeId, bytes: &[u8], now: u64) {
        match PartitionReports::decode(bytes) {
            Ok(reports) => self.handle_partition_reports(node, reports, now),
            Err(error) => tracing::warn!(%node, %error, "dropping a malformed partition report"),
        }
    }

    fn handle_partition_reports(&mut self, node: NodeId, reports: PartitionReports, now: u64) {
        if Some(node) != self.cluster.my_id() {
            send_requested_heartbeats(self.groups, &reports.behind);
        }
        // This includes the node's own report, because a leader may step down as soon as it wakes.
        for report in &reports.partitions {
            let leader = report.replicas.iter().find(|it| it.node == node);
            if let Some((own, leader)) = self.groups.get(report.group).zip(leader) {
                own.leader_reported(report.term, leader.id);
            }
        }
        let has_records = self.cluster.metadata().is_some_and(|metadata| !metadata.partitions.is_empty());
        if self.partitions.leaders.update(node, reports, now) && has_records {
            let batch_ms = self.cluster.batch_ms();
            self.schedule.view.within(now, batch_ms);
            self.schedule.reconcile.within(now, batch_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_are_frequent_only_while_a_change_makes_progress() {
        let mut pending = PendingChanges::default();
        let at = |index| vec![(GroupId(7), Some(LogPosition { term: 1, index }))];
        assert!(!pending.update(Vec::new(), 0));
        assert!(pending.update(at(3), 10));
        assert!(pending.update(at(3), 9 + BLOCKED_MS));
        assert!(!pending.update(at(3), 10 + BLOCKED_MS));
        assert!(pending.update(at(4), 20 + BLOCKED_MS));
        assert!(!pending.update(Vec::new(), 30 + BLOCKED_MS));
    }
}
