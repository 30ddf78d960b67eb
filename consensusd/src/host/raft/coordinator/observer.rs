//! Observes the members and their replicas for the coordinator.

use super::is_committed;
use super::partitions::partitions_copied;
use crate::host::cluster::Cluster;
use crate::host::groups::Groups;
use crate::host::health::Health;
use crate::host::io::Io;
use crate::host::raft::leadership::policy::LeaderPolicy;
use crate::host::tamperlock::TamperLock;
use crate::members::{InitialCluster, Metadata, NodeState, Observation, Observations};
use crate::partitions::leaders::Leaders;
use mareedb_ipc::wire::{META_GROUP, NodeId};
use std::collections::BTreeMap;

/// What the coordinator remembers of a node from earlier observations.
pub(crate) struct NodeHistory {
    /// When the node was last online, or else when this node became the coordinator.
    last_online_at: u64,
    /// When the node was last online with a working disk, or else when this node became the coordinator.
    last_available_at: u64,
    /// When the node became fit to lead.
    fit_since: Option<u64>,
}

/// The read-only state from which the coordinator observes the members.
pub(crate) struct Observer<'a> {
    pub io: &'a Io,
    pub cluster: &'a Cluster,
    pub health: &'a Health,
    pub groups: &'a Groups,
    pub leaders: &'a Leaders,
    pub tamperlock: &'a TamperLock,
}

impl Observer<'_> {
    /// Returns the currently observed state of all nodes.
    pub(crate) fn observe_all(
        &self,
        history: &mut BTreeMap<NodeId, NodeHistory>,
        metadata: &Metadata,
        now: u64,
    ) -> Observations {
        let policy = LeaderPolicy::new(self.io, self.cluster, self.health, self.tamperlock, self.groups);
        let mut all = Observations::new();
        for (&id, record) in metadata.current_nodes() {
            let NodeHistory { last_online_at, last_available_at, fit_since } = history
                .entry(id)
                .or_insert(NodeHistory { last_online_at: now, last_available_at: now, fit_since: None });
            let mut observed = self.observe(metadata, id, *last_online_at, now);
            if observed.silence_ms.is_some() {
                observed.offline_ms = 0;
                *last_online_at = now;
            }
            if observed.silence_ms.is_some() && observed.can_write {
                *last_available_at = now;
            }
            observed.unavailable_ms = now.saturating_sub(*last_available_at);
            let is_fit = match self.io.rpc.addresses().get(id) {
                _ if Some(id) == self.cluster.my_id() => policy.accepts_leadership() && !self.health.clocks.is_ahead(),
                addr => addr.is_some_and(|addr| self.cluster.peers.is_fit_to_lead(&addr, now)),
            };
            *fit_since = is_fit.then(|| fit_since.unwrap_or(now));
            observed.fit_ms = fit_since.map(|since| now - since);
            if record.state == NodeState::Joining {
                observed.is_caught_up &= partitions_copied(self.leaders, metadata, id, now).2;
            }
            all.insert(id, observed);
        }
        all
    }

    /// Returns the currently observed state of a node.
    fn observe(&self, metadata: &Metadata, id: NodeId, last_online_at: u64, now: u64) -> Observation {
        let node = self.health.observe(self.io, self.cluster, id, last_online_at, now);
        let mut observed = Observation { is_caught_up: true, follows: true, ..node };
        for replica in self.groups.common() {
            let status = replica.status();
            let replica_id = InitialCluster::replica(replica.group(), id);
            let matched = status.matched.get(&replica_id).copied().flatten();
            let is_caught_up = self.groups.ages().is_caught_up(replica.group(), matched, status.last, now);
            let is_present = status.members.location(replica_id).is_some();
            observed.is_caught_up &= is_caught_up
                && (status.members.voters().contains(&replica_id)
                    || !self.tamperlock.awaits_seal(self.cluster, self.groups, replica.group(), id));
            observed.follows &= is_caught_up || !is_present;
            observed.has_replicas |= is_present || !is_committed(&status);
        }
        // MEM-5: a replica that has the log but no usable state is not caught up. PART-9: after a split, the
        // partitions' leaders report this for their own replicas.
        observed.has_quarantine = self.tamperlock.is_quarantined(id);
        let has_state = match metadata.native_partitions().nth(1) {
            Some(_) => !self.tamperlock.is_quarantined_in(META_GROUP, id),
            None => !observed.has_quarantine,
        };
        let has_log = observed.is_caught_up || Some(id) == self.cluster.my_id();
        Observation { has_only_log: has_log && !has_state, is_caught_up: has_log && has_state, ..observed }
    }
}
