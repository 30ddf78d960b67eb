//! The operator's part in healing: orders a rebuild where a node rightly waits for one, and asks for the seal that finds a silent difference.
//!
//! The operator acts only on what the nodes show, so that a cluster which should heal by itself gets no help, but knows which copy is right.

use crate::cluster::Cluster;
use crate::node::Node;
use crate::tamper::{is_intact, odd_since};
use crate::{gateway, nemesis};
use mareedb_history::Random;
use mareedb_ipc::wire::gateway::{AdminRequest, ToConsensus, Until};
use mareedb_ipc::wire::lasting::command::{Command, encode_command};
use mareedb_ipc::wire::lasting::tamperlock::{Healing, Order, RebuildOrder};
use mareedb_ipc::wire::tamperlock::{ChainCall, ChainView};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, NodeId};
use mareedb_ipc::world::Timer;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

/// Time between two looks at the cluster, on average.
const GAP_MS: u64 = 2_000;

/// Looks after the replicas until the run ends.
pub async fn run(cluster: Rc<Cluster>, seed: u64) {
    if cluster.plan.honest.is_none() {
        return;
    }
    let mut rng = Random::of(seed, 17);
    let mut waiting = BTreeSet::new();
    loop {
        Timer::after(Duration::from_millis(rng.around(GAP_MS))).await;
        let waited = std::mem::take(&mut waiting);
        for node in cluster.nodes.iter().filter(|node| is_there(node)) {
            let views = node.gateway.borrow().chains.clone();
            for view in views {
                let rebuild = needed_rebuild(&cluster, node, &view);
                let source = named_source(node, &view);
                if rebuild.is_none() && source.is_none() {
                    continue;
                }
                // Only at the second look: the nodes get time to decide by themselves, rightly or not.
                if !waited.contains(&(node.number, view.group)) {
                    waiting.insert((node.number, view.group));
                } else if let Some(rebuild) = rebuild {
                    order(&cluster, node, view.group, rebuild);
                } else if let Some(source) = source {
                    hand_leadership_to(&cluster, source);
                }
            }
        }
        seal_if_needed(&cluster);
    }
}

/// Whether a node is itself, and has its disk.
fn is_there(node: &Node) -> bool {
    node.copy_of.get().is_none() && !node.lost.get() && !node.broken.get()
}

/// The node of a replica, if it runs and has its disk.
fn running(cluster: &Cluster, id: NodeId) -> Option<&Node> {
    let node = &cluster.nodes[cluster.node_of(id)?];
    is_there(node).then_some(node)
}

/// A replica that is to be rebuilt, and its source.
#[derive(Clone, Copy)]
struct Rebuild {
    id: NodeId,
    from: NodeId,
}

/// The rebuild of a node's replica, if its own view of the group calls for an order.
fn needed_rebuild(cluster: &Cluster, node: &Node, view: &ChainView) -> Option<Rebuild> {
    let id = node.gateway.borrow().id()?;
    let own = view.replicas.iter().find(|replica| replica.node == id)?;
    let (from, source) = source(cluster, view).filter(|(from, _)| *from != id)?;
    let mut replicas = view.replicas.iter();
    let is_anybody_away = replicas.any(|replica| running(cluster, replica.node).is_none());
    // A node that is down is awaited, unless it may never come back.
    let may_stay_away = cluster.wiped.get().is_some() || !cluster.nodes.iter().all(is_there);
    let is_due = match (&own.standing.quarantine, &own.healing) {
        (Some(_), Some(Healing::NeedsOperator(_))) => true,
        (Some(quarantine), Some(Healing::Waiting(_))) => match quarantine.order.and_then(|order| order.from) {
            Some(named) => !running(cluster, named).is_some_and(is_intact),
            None => is_anybody_away && may_stay_away,
        },
        (Some(_), _) => false,
        (None, _) => {
            view.mismatch.as_ref().is_some_and(|it| !it.has_majority)
                && (!is_anybody_away || may_stay_away)
                && view.group == FIRST_DATA_GROUP
                && odd_since(node)? != odd_since(source)?
        }
    };
    is_due.then_some(Rebuild { id, from })
}

/// The replica to copy from: an honest one. If snapshots have left none, any that is intact.
fn source<'a>(cluster: &'a Cluster, view: &ChainView) -> Option<(NodeId, &'a Node)> {
    let ids = view.replicas.iter().map(|replica| replica.node);
    let nodes = ids.filter_map(|id| Some((id, running(cluster, id)?)));
    let serves = |node: &Node| node.store().is_some_and(|it| !it.is_quarantined(view.group));
    let serving = nodes.filter(|(_, node)| serves(node));
    let is_kept = |node: &Node| cluster.plan.honest == Some(node.number);
    let best = serving.max_by_key(|(_, node)| (odd_since(node) == Some(None), is_kept(node)))?;
    // While the spared node is down, the right copy may be there alone.
    let honest = &cluster.nodes[cluster.plan.honest?];
    (odd_since(best.1) == Some(None) || honest.store().is_some()).then_some(best)
}

/// If the order is lost, the next look shows that.
fn order(cluster: &Cluster, node: &Node, group: GroupId, Rebuild { id, from }: Rebuild) {
    let name = node.name();
    let note = || format!("{group}: {name} is to be rebuilt from {from}");
    cluster.world.note(note);
    node.tampered.borrow_mut().has_order = true;
    let order = Order::Rebuild(RebuildOrder { from: cluster.plan.bft.is_none().then_some(from) });
    let _ = gateway::call(cluster, node.number, |call| ToConsensus::Chain {
        call,
        group,
        request: ChainCall::Order { node: id, order },
    });
}

/// The source that an order has named for a node's replica, while that is not rebuilt.
fn named_source(node: &Node, view: &ChainView) -> Option<NodeId> {
    let id = node.gateway.borrow().id()?;
    let own = view.replicas.iter().find(|replica| replica.node == id)?;
    own.standing.quarantine.as_ref()?.order?.from
}

/// TL-5: a replica whose log is too far behind needs a leader's snapshot, and takes none but that of the named source.
fn hand_leadership_to(cluster: &Cluster, source: NodeId) {
    cluster.world.note(|| format!("{source} is to lead"));
    for node in 0..cluster.nodes.len() {
        let _ = gateway::call(cluster, node, |call| ToConsensus::Admin {
            call,
            request: AdminRequest::TransferLeadership { to: Some(source) },
        });
    }
}

/// Stands in for the daily seal, while replicas differ in a way that only a seal shows and no node says so.
fn seal_if_needed(cluster: &Cluster) -> Option<()> {
    let leader = nemesis::leader(cluster).filter(|_| cluster.needs_seal.get())?;
    let members = cluster.members().into_iter().map(|it| &cluster.nodes[it]);
    let states: Vec<_> = members.filter(|it| is_intact(it)).filter_map(odd_since).collect();
    let mut views = cluster.nodes[leader].gateway.borrow().chains.clone();
    views.retain(|view| view.mismatch.is_some());
    if states.iter().all(|state| *state == states[0]) || !views.is_empty() {
        return None;
    }
    cluster.world.note(|| "a seal is asked for".into());
    let until = Until::after(cluster.world.up_us_of(leader), Duration::from_secs(1));
    let asked = gateway::call(cluster, leader, |call| ToConsensus::Propose {
        call,
        group: FIRST_DATA_GROUP,
        command: encode_command(&Command::Seal),
        until,
    });
    asked.map(drop)
}
