//! Tracks the nodes' reports on the partitions that they lead.

use super::Reports;
use crate::messages::partition_report::{EtcdSettings, PartitionReport, PartitionReports, Survivor, UnrecordedSplit};
use crate::rpc::peers::OFFLINE_MS;
use mareedb_ipc::wire::partition::PartitionSettings;
use mareedb_ipc::wire::{GroupId, NodeId, ReplicaId};
use std::collections::BTreeMap;

/// The latest report of each node, including this one. Times are milliseconds on one monotonic clock.
#[derive(Default)]
pub struct Leaders {
    groups: BTreeMap<GroupId, LeaderEntry>,
    /// Each node's last message, without its partitions, and its arrival time. The time is `None` if the node has gone
    /// down since.
    nodes: BTreeMap<NodeId, (PartitionReports, Option<u64>)>,
}

struct LeaderEntry {
    node: NodeId,
    report: PartitionReport,
    /// Whether the node's last message included this partition.
    is_current: bool,
}

impl Leaders {
    /// Records a node's message. Returns whether the node is back online, leads different partitions, or reports a
    /// change in their membership or splits.
    pub fn update(&mut self, node: NodeId, mut message: PartitionReports, now: u64) -> bool {
        let mut has_changes = !self.has_reported_within(node, now, OFFLINE_MS)
            || self.nodes.get(&node).is_some_and(|(last, _)| last.run != message.run);

        let mut reports = std::mem::take(&mut message.partitions);
        reports.sort_by_key(|report| report.group);
        for (group, entry) in self.groups.iter_mut().filter(|(_, entry)| entry.node == node && entry.is_current) {
            entry.is_current = reports.binary_search_by_key(group, |report| report.group).is_ok();
            has_changes |= !entry.is_current;
        }
        for report in reports {
            let known = self.groups.get(&report.group);
            // A leader that was deposed may not know it yet.
            if known.is_some_and(|known| known.report.term > report.term) {
                continue;
            }
            let progress = |it: &PartitionReport| (it.term, it.since, it.is_committed, it.last_split, it.is_splitting);
            has_changes |= known.is_none_or(|known| !known.is_current || progress(&known.report) != progress(&report));
            self.groups.insert(report.group, LeaderEntry { node, report, is_current: true });
        }
        self.nodes.insert(node, (message, Some(now)));
        has_changes
    }

    /// Records that a node refuses connections and therefore leads no partition.
    pub fn node_down(&mut self, node: NodeId) {
        if let Some((_, at)) = self.nodes.get_mut(&node) {
            *at = None;
        }
    }

    /// Whether a node's last message arrived within `within_ms`.
    pub fn has_reported_within(&self, node: NodeId, now: u64, within_ms: u64) -> bool {
        self.nodes.get(&node).and_then(|(_, at)| *at).is_some_and(|at| now.saturating_sub(at) < within_ms)
    }

    /// Returns a partition's leader and its report, if the report arrived within `within_ms`.
    pub fn current(&self, group: GroupId, now: u64, within_ms: u64) -> Option<(NodeId, &PartitionReport)> {
        let entry = self.groups.get(&group)?;
        (entry.is_current && self.has_reported_within(entry.node, now, within_ms))
            .then_some((entry.node, &entry.report))
    }

    /// The reports of all partitions that have a leader.
    pub fn all_current(&self, now: u64) -> Reports<'_> {
        self.groups.keys().filter_map(|group| Some((*group, self.current(*group, now, OFFLINE_MS)?))).collect()
    }

    /// A partition's last report, however old.
    pub fn last(&self, group: GroupId) -> Option<&PartitionReport> {
        Some(&self.groups.get(&group)?.report)
    }

    /// Returns the partition settings that a node last reported.
    pub fn settings(&self, node: NodeId) -> Option<PartitionSettings> {
        Some(self.nodes.get(&node)?.0.settings)
    }

    /// Returns the etcd settings of each node that has reported, or `None` for a node that does not serve that API.
    pub fn etcd_settings(&self) -> BTreeMap<NodeId, Option<&EtcdSettings>> {
        self.nodes.iter().map(|(node, (message, _))| (*node, message.etcd.as_ref())).collect()
    }

    /// Returns the survivors in a node's message, or none if that is older than `within_ms`.
    pub fn survivors(&self, node: NodeId, now: u64, within_ms: u64) -> &[Survivor] {
        let last = self.nodes.get(&node).filter(|_| self.has_reported_within(node, now, within_ms));
        last.map_or(&[], |(message, _)| &message.survivors)
    }

    /// Returns the unrecorded splits that online nodes report.
    pub fn unrecorded(&self, now: u64) -> impl Iterator<Item = (NodeId, &UnrecordedSplit)> {
        let online = self.nodes.iter().filter(move |(node, _)| self.has_reported_within(**node, now, OFFLINE_MS));
        online.flat_map(|(node, (message, _))| message.unrecorded.iter().map(|split| (*node, split)))
    }

    /// Returns how many bytes of a partition a replica has, according to the partition's current leader.
    pub fn copied_bytes(&self, group: GroupId, replica: ReplicaId, now: u64) -> Option<u64> {
        let (leader, report) = self.current(group, now, OFFLINE_MS)?;
        if report.is_caught_up(replica) {
            return Some(report.bytes);
        }
        let copies = &self.nodes.get(&leader)?.0.copies;
        copies.iter().find(|(id, _)| *id == replica).map(|(_, bytes)| *bytes)
    }

    /// A node's largest lag in the partitions in which it votes, in milliseconds.
    pub fn lag(&self, node: NodeId, now: u64) -> Option<u64> {
        let online = self.nodes.iter().filter(|(leader, _)| self.has_reported_within(**leader, now, OFFLINE_MS));
        online.flat_map(|(_, (message, _))| &message.lags).filter(|(of, _)| *of == node).map(|(_, lag)| *lag).max()
    }
}
