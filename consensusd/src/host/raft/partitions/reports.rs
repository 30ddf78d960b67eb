//! Sends and receives the reports of partition leaders ([`crate::messages::partition_report`]).

use super::etcd;
use crate::host::Host;
use crate::messages::partition_report::{PartitionReport, PartitionReports, ReportedReplica};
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

impl Host {
    /// Returns the partition settings in this node's configuration.
    pub(crate) fn own_partition_settings(&self) -> PartitionSettings {
        let cluster = &self.config.cluster;
        PartitionSettings {
            spread: (cluster.placement == Placement::Spread).then_some(cluster.replication_factor),
            split_bytes: cluster.split_bytes,
        }
    }

    /// Builds a partition's report. Returns `None` unless the replica is certain that it leads.
    fn report_of(
        &self,
        replica: &Replica,
        status: &Status,
        lags: &mut BTreeMap<NodeId, u64>,
        now: u64,
    ) -> Option<PartitionReport> {
        let (raft, group) = (replica.raft(), replica.group());
        let (term, state) = (raft.leading_term()?, self.partitions.state(group)?);
        let committed = status.committed.filter(|at| at.term == term)?;
        if !etcd::is_usable(state)
            || !raft.has_contact()
            || !crate::host::view::has_quorum(replica, status, self.config.cluster.election_timeout_max_ms)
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
            let is_caught_up = id == status.id || self.is_caught_up(group, matched, status.last, now);
            ReportedReplica {
                id,
                node,
                is_caught_up: is_caught_up
                    && !self.tamperlock.is_quarantined_in(group, node)
                    && (votes || !self.awaits_seal(group, node)),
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

    pub(super) fn report_if_due(&mut self, now: u64) {
        let (Some(me), true) = (self.cluster.my_id(), self.partitions.report.is_due(now)) else {
            return;
        };
        let behind = self.partitions_behind(now);
        let (mut lags, mut partitions, mut changes) = (BTreeMap::new(), Vec::new(), Vec::new());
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
            partitions.extend(report);
        }
        let reports = PartitionReports {
            run: self.announcer.run(),
            settings: self.own_partition_settings(),
            lags: lags.into_iter().collect(),
            partitions,
            behind,
            etcd: self.own_etcd_settings(),
            survivors: self.survivors(now),
        };
        let frame = Frame::PartitionReports(reports.encode());
        for addr in self.member_addrs() {
            self.rpc.send(&addr, &frame);
        }
        let mut next_ms = REPORT_MS.min(self.config.cluster.election_timeout_max_ms * 3 / 10);
        if self.partitions.pending_changes.update(changes, now) {
            next_ms = next_ms.min(BUSY_REPORT_MS + self.batch_ms());
        }
        self.partitions.report.start(now, next_ms);
        self.handle_partition_reports(me, reports, now);
    }

    /// Schedules the next report early, after a leadership change.
    pub(crate) fn report_soon(&mut self, now: u64) {
        let batch_ms = self.batch_ms();
        self.partitions.report.within(now, batch_ms);
    }

    /// Handles a member's report.
    pub(crate) fn partition_reports_received(&mut self, node: NodeId, bytes: &[u8], now: u64) {
        match PartitionReports::decode(bytes) {
            Ok(reports) => self.handle_partition_reports(node, reports, now),
            Err(error) => tracing::warn!(%node, %error, "dropping a malformed partition report"),
        }
    }

    fn handle_partition_reports(&mut self, node: NodeId, reports: PartitionReports, now: u64) {
        if Some(node) != self.cluster.my_id() {
            self.send_requested_heartbeats(&reports.behind);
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
            let batch_ms = self.batch_ms();
            self.announcer.build_within(now, batch_ms);
            self.reconcile_within(now, batch_ms);
        }
    }

    /// Marks the member at `addr` as down after it refused a connection.
    pub(crate) fn leader_down(&mut self, addr: &str) {
        let members = self.cluster.members().iter().map(|member| member.id);
        for node in members.filter(|node| self.rpc.addresses().get(*node).is_some_and(|at| at == addr)) {
            self.partitions.leaders.node_down(node);
        }
        self.partitions.tick.expire();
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
