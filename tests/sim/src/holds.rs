//! Checks that the cluster resolves every transaction by itself, whatever has become of its coordinator (TXN-3).

use crate::client::Clients;
use crate::cluster::Cluster;
use crate::network::ConnectionKey;
use crate::node::Node;
use crate::partitions;
use crate::run::SECOND;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{GroupId, META_GROUP};
use mareedb_ipc::world::Timer;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// The time within which a hold without heartbeats must end while its partition and the meta group have leaders.
const RESOLUTION_NS: u64 = 2 * SECOND;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns whether a replica on any of these nodes holds a part of a transaction.
pub fn exist<'a>(nodes: impl Iterator<Item = &'a Node>) -> bool {
    let mut stores = nodes.filter_map(Node::store);
    stores.any(|store| {
        store.replicas().iter().any(|(group, ..)| !store.open_holds(*group).unwrap_or_default().is_empty())
    })
}

/// Returns the running voters of a group and its leader, if they all agree on one among them.
fn agreed_leader(cluster: &Cluster, view: &ClusterView, group: GroupId) -> Option<(Vec<usize>, usize)> {
    let listed = view.group(group)?;
    let voters: Vec<usize> = partitions::voters(listed).filter_map(|id| cluster.node_of(id)).collect();
    let agrees = |node: &usize| {
        let gateway = cluster.nodes[*node].gateway.borrow();
        gateway.view.as_ref().and_then(|view| view.group(group)).is_some_and(|it| it.leader == listed.leader)
    };
    let leader = cluster.node_of(listed.leader?)?;
    (listed.quorum_ok && voters.iter().all(agrees)).then_some((voters, leader))
}

/// Returns the leader of a partition if the meta group has one too, and all their running voters are connected.
fn working_leader(cluster: &Cluster, view: &ClusterView, group: GroupId) -> Option<usize> {
    let (mut nodes, leader) = agreed_leader(cluster, view, group)?;
    nodes.extend(agreed_leader(cluster, view, META_GROUP)?.0);
    let mut network = cluster.network.borrow_mut();
    let mut pairs = nodes.iter().flat_map(|from| nodes.iter().map(move |to| (*from, *to)));
    let is_connected = pairs.all(|(from, to)| {
        from == to
            || [false, true].into_iter().all(|bulk| network.connection(ConnectionKey { from, to, bulk }).is_some())
    });
    is_connected.then_some(leader)
}

/// Watches the holds from the end of the faults until the final reads are done.
pub async fn watch(cluster: Rc<Cluster>, clients: Rc<Clients>) {
    // When each hold was first seen. A coordinator that replaces its hold gets a new deadline, and an election starts
    // the time again.
    let mut since_ns = BTreeMap::new();
    while !clients.final_reads_done.get() {
        let (now, elections) = (cluster.world.now_ns(), cluster.checks.borrow().elections);
        let earlier = std::mem::take(&mut since_ns);
        let view = partitions::view(&cluster);
        for group in view.iter().flat_map(ClusterView::partitions).map(|it| it.id) {
            let leader = view.as_ref().and_then(|view| working_leader(&cluster, view, group));
            let store = leader.and_then(|leader| cluster.nodes[leader].store());
            for hold in store.iter().flat_map(|store| store.open_holds(group).unwrap_or_default()) {
                let key = (group, hold.id, hold.deadline, elections);
                let heartbeat_ns = clients.heartbeats_ns.borrow().get(&hold.id).copied().unwrap_or(0);
                let since = heartbeat_ns.max(earlier.get(&key).copied().unwrap_or(now));
                if now - since > RESOLUTION_NS * cluster.plan.timeout_factor() {
                    let message = format!("{group} has had leaders for {} ms, but {hold:?}", (now - since) / 1_000_000);
                    return cluster.report_violation("TXN-3", message);
                }
                since_ns.insert(key, since);
            }
        }
        Timer::after(POLL_INTERVAL).await;
    }
}
