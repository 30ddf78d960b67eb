//! Tracks the nodes' reports on the partitions that they lead.

use super::Reports;
use crate::messages::partition_report::{Leads, Report};
use crate::rpc::peers::OFFLINE_MS;
use mareedb_ipc::wire::partition::PartitionSettings;
use mareedb_ipc::wire::{GroupId, NodeId};
use std::collections::BTreeMap;

/// The latest report of each node, including this one. Times are milliseconds on one monotonic clock.
#[derive(Default)]
pub struct Leaders {
    groups: BTreeMap<GroupId, Led>,
    /// Each node's last message, without its partitions, and its arrival time. The time is `None` if the node has gone
    /// down since.
    nodes: BTreeMap<NodeId, (Leads, Option<u64>)>,
}

struct Led {
    node: NodeId,
    report: Report,
    /// Whether the node's last message included this partition.
    is_current: bool,
}

impl Leaders {
    /// Records a node's message. Returns whether the node is back online, leads different partitions, or reports a
    /// change in their membership or splits.
    pub fn take(&mut self, node: NodeId, mut leads: Leads, now: u64) -> bool {
        let mut has_news = !self.is_heard(node, now, OFFLINE_MS)
            || self.nodes.get(&node).is_some_and(|(last, _)| last.run != leads.run);

        let mut reports = std::mem::take(&mut leads.partitions);
        reports.sort_by_key(|report| report.group);
        for (group, led) in self.groups.iter_mut().filter(|(_, led)| led.node == node && led.is_current) {
            led.is_current = reports.binary_search_by_key(group, |report| report.group).is_ok();
            has_news |= !led.is_current;
        }
        for report in reports {
            let known = self.groups.get(&report.group);
            // A leader that was deposed may not know it yet.
            if known.is_some_and(|known| known.report.term > report.term) {
                continue;
            }
            let progress = |it: &Report| (it.term, it.since, it.is_committed, it.last_split, it.is_splitting);
            has_news |= known.is_none_or(|known| !known.is_current || progress(&known.report) != progress(&report));
            self.groups.insert(report.group, Led { node, report, is_current: true });
        }
        self.nodes.insert(node, (leads, Some(now)));
        has_news
    }

    /// Records that a node refuses connections and therefore leads no partition.
    pub fn node_ended(&mut self, node: NodeId) {
        if let Some((_, at)) = self.nodes.get_mut(&node) {
            *at = None;
        }
    }

    /// Whether a node's last message arrived within `within_ms`.
    pub fn is_heard(&self, node: NodeId, now: u64, within_ms: u64) -> bool {
        self.nodes.get(&node).and_then(|(_, at)| *at).is_some_and(|at| now.saturating_sub(at) < within_ms)
    }

    /// Returns a partition's leader and its report, if the report arrived within `within_ms`.
    pub fn current(&self, group: GroupId, now: u64, within_ms: u64) -> Option<(NodeId, &Report)> {
        let led = self.groups.get(&group)?;
        (led.is_current && self.is_heard(led.node, now, within_ms)).then_some((led.node, &led.report))
    }

    /// The reports of all partitions that have a leader.
    pub fn all_current(&self, now: u64) -> Reports<'_> {
        self.groups.keys().filter_map(|group| Some((*group, self.current(*group, now, OFFLINE_MS)?))).collect()
    }

    /// A partition's last report, however old.
    pub fn last(&self, group: GroupId) -> Option<&Report> {
        Some(&self.groups.get(&group)?.report)
    }

    /// Returns the partition settings that a node last reported.
    pub fn settings(&self, node: NodeId) -> Option<PartitionSettings> {
        Some(self.nodes.get(&node)?.0.settings)
    }

    /// A node's largest lag in the partitions in which it votes, in milliseconds.
    pub fn lag(&self, node: NodeId, now: u64) -> Option<u64> {
        let heard = self.nodes.iter().filter(|(leader, _)| self.is_heard(**leader, now, OFFLINE_MS));
        heard.flat_map(|(_, (leads, _))| &leads.lags).filter(|(of, _)| *of == node).map(|(_, lag)| *lag).max()
    }
}
