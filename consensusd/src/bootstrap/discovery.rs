//! Discovery: the nodes that gatewayd finds on the network count like entries of `cluster.peers`. Nobody knows how many will come, so that a
//! cluster is proposed only when no new one has for a while.

use super::{Action, Bootstrap};
use crate::members::Facts;
use crate::rpc::peers::PEERS_MAX;
use mareedb_config::Cluster;
use mareedb_ipc::wire::lasting::log::NodeRecord;
use mareedb_ipc::wire::view::Forming;
use mareedb_ipc::wire::{RandomId, decode, encode};
use std::collections::BTreeSet;

/// Name of the record with the `cluster.name` and the id of a cluster that exists without this node. Since release 0.2.
const LEFT_OUT: &str = "left-out";
/// A cluster that is seen for so long is remembered: others may be about to vanish, as while old directories are emptied one after the other.
const REMEMBER_MS: u64 = 60_000;
/// Machines that are started together differ by less.
const QUIET_MS: u64 = 10_000;

pub(super) struct Discovery {
    /// `cluster.name`.
    name: String,
    /// `cluster.peers`, which stay whatever is found.
    configured: Vec<String>,
    /// Where nodes of other clusters are.
    elsewhere: BTreeSet<String>,
    /// A cluster of this name that exists without this node. It waits to be added, also while nobody of that cluster is there: those who wait would form
    /// another one, empty, and take its place.
    left_out: Option<RandomId>,
    /// Such a cluster that is there, and since when.
    seen: Option<(RandomId, u64)>,
    /// When this node started, or last met one that it did not know.
    newcomer_at: Option<u64>,
    now: u64,
}

impl Discovery {
    pub(super) fn new(cluster: &Cluster, records: &[NodeRecord]) -> Discovery {
        let record = records.iter().find(|record| record.name == LEFT_OUT);
        let known = record.and_then(|record| decode::<(String, RandomId)>(&record.value).ok());
        let known = known.filter(|(name, _)| *name == cluster.name);
        Discovery {
            name: cluster.name.clone(),
            configured: cluster.peers.clone(),
            elsewhere: BTreeSet::new(),
            left_out: known.map(|(_, id)| id),
            seen: None,
            newcomer_at: None,
            now: 0,
        }
    }

    pub(super) fn tick(&mut self, now: u64) {
        self.now = now;
        self.newcomer_at.get_or_insert(now);
    }
}

impl Bootstrap {
    /// Sets where nodes are found now, and where those of clusters with another name. Ignored without `cluster.auto_discover`.
    pub fn set_found(&mut self, found: &[String], elsewhere: &[String]) {
        if let Some(discovery) = &mut self.discovery {
            discovery.elsewhere = elsewhere.iter().cloned().collect();
            self.hellos.retain(|addr, _| !discovery.elsewhere.contains(addr));
            let mut once = BTreeSet::new();
            let known = discovery.configured.iter().chain(found);
            let known = known.filter(|addr| once.insert(*addr));
            self.peers = known.take(PEERS_MAX).cloned().collect();
        }
    }

    /// Whether a node belongs to a cluster with another name, by its address.
    pub(super) fn is_elsewhere(&self, addr: &str) -> bool {
        let discovery = self.discovery.as_ref();
        discovery.is_some_and(|discovery| discovery.elsewhere.contains(addr))
    }

    /// The cluster that exists without this node, as long as that has none.
    pub(super) fn left_out(&self) -> Option<RandomId> {
        self.discovery.as_ref()?.left_out
    }

    /// Notes the cluster that is there now without this node, if any.
    pub(super) fn note_left_out(&mut self, cluster: Option<RandomId>, now: u64) -> Option<Action> {
        let discovery = self.discovery.as_mut()?;
        let before = discovery.seen.filter(|(before, _)| Some(*before) == cluster);
        discovery.seen = before.or_else(|| Some((cluster?, now)));
        let (cluster, since) = discovery.seen?;
        if discovery.left_out.is_some() || now.saturating_sub(since) < REMEMBER_MS {
            return None;
        }
        discovery.left_out = Some(cluster);
        Some(Action::Save(NodeRecord { name: LEFT_OUT.into(), value: encode(&(&discovery.name, cluster)).into() }))
    }

    /// Notes a node that has sent a hello.
    pub(super) fn note_newcomer(&mut self, node: RandomId, now: u64) {
        let mut known = self.hellos.values();
        let is_known = known.any(|hello| hello.facts.incarnation == node);
        if let Some(discovery) = self.discovery.as_mut().filter(|_| !is_known) {
            discovery.newcomer_at = Some(now);
        }
    }

    /// Why the nodes that have met do not form a cluster yet, although they could; `None`: they do.
    pub(super) fn awaits_newcomers(&self, met: &[Facts]) -> Option<Forming> {
        let discovery = self.discovery.as_ref()?;
        let quiet_ms = discovery.now.saturating_sub(discovery.newcomer_at?);
        let names: Vec<&str> = met.iter().map(|facts| facts.name.as_str()).collect();
        (quiet_ms < QUIET_MS).then(|| Forming {
            message: format!(
                "{} have found each other, and form a cluster when nobody new has come for {} s",
                names.join(", "),
                QUIET_MS / 1_000
            ),
            awaited: Vec::new(),
        })
    }
}
