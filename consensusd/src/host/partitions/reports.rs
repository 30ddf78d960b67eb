//! Sends and receives the reports of partition leaders ([`crate::messages::partition_report`]).

use crate::host::Host;
use crate::messages::partition_report::{Leads, Report, ReportedReplica};
use crate::replica::Replica;
use crate::rpc::frame::Frame;
use mareedb_config::Placement;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::partition::PartitionSettings;
use std::collections::BTreeMap;

/// Interval between reports. LIVE-8: a shorter lease shortens the interval, so that two lost reports are tolerated.
const REPORT_MS: u64 = 300;
/// Interval between reports while the coordinator is waiting for one.
const BUSY_REPORT_MS: u64 = 30;

impl Host {
    /// Returns the partition settings in this node's configuration.
    pub(super) fn own_partition_settings(&self) -> PartitionSettings {
        let cluster = &self.config.cluster;
        PartitionSettings {
            spread: (cluster.placement == Placement::Spread).then_some(cluster.replication_factor),
            split_bytes: cluster.split_bytes,
        }
    }

    /// Builds a partition's report. Returns `None` unless the replica is certain that it leads.
    fn report_of(&self, replica: &Replica, lags: &mut BTreeMap<NodeId, u64>, now: u64) -> Option<Report> {
        let (raft, group) = (replica.raft(), replica.group());
        let (term, status, state) = (raft.leading_term()?, replica.status(), self.partitions.state(group)?);
        let committed = status.committed.filter(|at| at.term == term)?;
        if !raft.has_contact()
            || !crate::host::view::has_quorum(replica, &status, self.config.cluster.election_timeout_max_ms)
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
            let is_close = id == status.id || self.is_close(group, matched, status.last, now);
            ReportedReplica {
                id,
                node,
                is_close: is_close
                    && !self.tamperlock.is_quarantined_in(group, node)
                    && (votes || !self.awaits_seal(group, node)),
            }
        };
        let replicas = status.members.all().map(|(id, place)| (id, place.node)).map(member).collect();
        Some(Report {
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
            middle: self.partitions.led.middle(state, self.cluster.rows().map_or(0, |rows| rows.placement.split_bytes)),
            committed: committed.index,
            is_asleep: raft.is_asleep(),
        })
    }

    pub(super) fn report_if_due(&mut self, now: u64) {
        let (Some(me), true) = (self.cluster.my_id(), self.partitions.report.is_due(now)) else {
            return;
        };
        let behind = self.partitions_behind(now);
        let (mut lags, mut partitions, mut is_busy) = (BTreeMap::new(), Vec::new(), false);
        for replica in self.groups.partitions().filter(|replica| replica.raft().is_leader()) {
            let report = self.report_of(replica, &mut lags, now);
            let row = self.cluster.rows().and_then(|rows| rows.partitions.get(&replica.group()));
            is_busy |= !replica.raft().is_asleep()
                && report.as_ref().zip(row).is_none_or(|(report, row)| report.is_splitting || !row.is_met(report));
            partitions.extend(report);
        }
        let leads = Leads {
            run: self.announcer.run(),
            settings: self.own_partition_settings(),
            lags: lags.into_iter().collect(),
            partitions,
            behind,
        };
        let frame = Frame::Leads(leads.encode());
        for addr in self.member_addrs() {
            self.rpc.send(&addr, &frame);
        }
        let mut next_ms = REPORT_MS.min(self.config.cluster.election_timeout_max_ms * 3 / 10);
        if is_busy {
            next_ms = next_ms.min(BUSY_REPORT_MS + self.batch_ms());
        }
        self.partitions.report.start(now, next_ms);
        self.take_leads(me, leads, now);
    }

    /// Schedules the next report early, after a leadership change.
    pub(crate) fn report_soon(&mut self, now: u64) {
        let batch_ms = self.batch_ms();
        self.partitions.report.within(now, batch_ms);
    }

    /// Handles a member's report.
    pub(crate) fn leads_received(&mut self, node: NodeId, bytes: &[u8], now: u64) {
        match Leads::decode(bytes) {
            Ok(leads) => self.take_leads(node, leads, now),
            Err(error) => tracing::warn!(%node, %error, "dropping a malformed partition report"),
        }
    }

    fn take_leads(&mut self, node: NodeId, leads: Leads, now: u64) {
        if Some(node) != self.cluster.my_id() {
            self.send_asked_heartbeats(&leads.behind);
        }
        // This includes the node's own report, because a leader may step down as soon as it wakes.
        for report in &leads.partitions {
            let leader = report.replicas.iter().find(|it| it.node == node);
            if let Some((own, leader)) = self.groups.get(report.group).zip(leader) {
                own.leader_reported(report.term, leader.id);
            }
        }
        if self.partitions.leaders.take(node, leads, now) && self.groups.have_rows() {
            let batch_ms = self.batch_ms();
            self.announcer.build_within(now, batch_ms);
            self.coordinator_looks_within(now, batch_ms);
        }
    }

    /// Marks the member at `addr` as down after it refused a connection.
    pub(crate) fn leader_ended(&mut self, addr: &str) {
        let members = self.cluster.members().iter().map(|member| member.id);
        for node in members.filter(|node| self.rpc.addresses().get(*node).is_some_and(|at| at == addr)) {
            self.partitions.leaders.node_ended(node);
        }
        self.partitions.tick.expire();
    }
}
