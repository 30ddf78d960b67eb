//! Bootstrap with automatic discovery. Nodes that gatewayd discovers are treated like entries of `cluster.peers`. The
//! number of nodes is not known in advance, so a cluster is proposed only after no new node has appeared for a while.

use super::{Action, Bootstrap};
use crate::members::NodeInfo;
use crate::rpc::peers::PEERS_MAX;
use mareedb_config::Cluster;
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::view::Forming;
use mareedb_ipc::wire::{RandomId, decode, encode};
use std::collections::BTreeSet;

/// Name of the record that holds the `cluster.name` and id of a cluster that exists without this node. Since release
/// 0.2.
const EXISTING_CLUSTER: &str = "left-out";
/// How long an existing cluster must be visible before it is remembered. A cluster seen only briefly may be about to
/// disappear, for example while old data directories are emptied one by one.
const REMEMBER_MS: u64 = 60_000;
/// How long to wait for further nodes. Machines that are started together come up within this time.
const QUIET_MS: u64 = 10_000;

pub(super) struct Discovery {
    /// `cluster.name`.
    name: String,
    /// The addresses in `cluster.peers`, which are kept regardless of what is discovered.
    configured: Vec<String>,
    /// Addresses of nodes that belong to other clusters.
    foreign: BTreeSet<String>,
    /// A cluster of the same name that exists without this node. The node waits to be added even while all members of
    /// that cluster are down. Otherwise the waiting nodes would form a new, empty cluster in its place.
    existing_cluster: Option<RandomId>,
    /// The existing cluster that is currently visible, and when it was first seen.
    observed: Option<(RandomId, u64)>,
    /// When this node started or last met a previously unknown node.
    last_new_node_at: Option<u64>,
    now: u64,
}

impl Discovery {
    pub(super) fn new(cluster: &Cluster, records: &[NodeRecord]) -> Discovery {
        let record = records.iter().find(|record| record.name == EXISTING_CLUSTER);
        let known = record.and_then(|record| decode::<(String, RandomId)>(&record.value).ok());
        let known = known.filter(|(name, _)| *name == cluster.name);
        Discovery {
            name: cluster.name.clone(),
            configured: cluster.peers.clone(),
            foreign: BTreeSet::new(),
            existing_cluster: known.map(|(_, id)| id),
            observed: None,
            last_new_node_at: None,
            now: 0,
        }
    }

    pub(super) fn tick(&mut self, now: u64) {
        self.now = now;
        self.last_new_node_at.get_or_insert(now);
    }
}

impl Bootstrap {
    /// Sets the addresses of the discovered nodes and of the nodes whose cluster has a different name. Has no effect
    /// without `cluster.auto_discover`.
    pub fn set_discovered(&mut self, discovered: &[String], foreign: &[String]) {
        if let Some(discovery) = &mut self.discovery {
            discovery.foreign = foreign.iter().cloned().collect();
            self.hellos.retain(|addr, _| !discovery.foreign.contains(addr));
            let mut unique = BTreeSet::new();
            let known = discovery.configured.iter().chain(discovered);
            let known = known.filter(|addr| unique.insert(*addr));
            self.peers = known.take(PEERS_MAX).cloned().collect();
        }
    }

    /// Whether the node at `addr` belongs to a cluster with a different name.
    pub(super) fn is_foreign(&self, addr: &str) -> bool {
        let discovery = self.discovery.as_ref();
        discovery.is_some_and(|discovery| discovery.foreign.contains(addr))
    }

    /// Returns the remembered cluster that exists without this node. Only meaningful while this node has no cluster.
    pub(super) fn existing_cluster(&self) -> Option<RandomId> {
        self.discovery.as_ref()?.existing_cluster
    }

    /// Records which cluster, if any, is currently visible without this node.
    pub(super) fn record_existing_cluster(&mut self, cluster: Option<RandomId>, now: u64) -> Option<Action> {
        let discovery = self.discovery.as_mut()?;
        let before = discovery.observed.filter(|(before, _)| Some(*before) == cluster);
        discovery.observed = before.or_else(|| Some((cluster?, now)));
        let (cluster, since) = discovery.observed?;
        if discovery.existing_cluster.is_some() || now.saturating_sub(since) < REMEMBER_MS {
            return None;
        }
        discovery.existing_cluster = Some(cluster);
        Some(Action::Save(NodeRecord {
            name: EXISTING_CLUSTER.into(),
            value: encode(&(&discovery.name, cluster)).into(),
        }))
    }

    /// Records the arrival of a hello. An unknown sender restarts the quiet period.
    pub(super) fn record_hello(&mut self, node: RandomId, now: u64) {
        let mut known = self.hellos.values();
        let is_known = known.any(|hello| hello.info.incarnation == node);
        if let Some(discovery) = self.discovery.as_mut().filter(|_| !is_known) {
            discovery.last_new_node_at = Some(now);
        }
    }

    /// Returns the waiting status during the quiet period, or `None` once the nodes that have met may form a cluster.
    pub(super) fn quiet_period_status(&self, met: &[NodeInfo]) -> Option<Forming> {
        let discovery = self.discovery.as_ref()?;
        let quiet_ms = discovery.now.saturating_sub(discovery.last_new_node_at?);
        let names: Vec<&str> = met.iter().map(|info| info.name.as_str()).collect();
        (quiet_ms < QUIET_MS).then(|| Forming {
            message: format!(
                "{} have discovered each other and will form a cluster once no new node has appeared for {} s",
                names.join(", "),
                QUIET_MS / 1_000
            ),
            awaited: Vec::new(),
        })
    }
}
