//! Simulates the operator's role in repairs: ordering a rebuild when a node legitimately waits for one, and requesting
//! a seal to expose a silent divergence.
//!
//! The operator knows which replica is correct, but acts only on what the nodes report. A cluster that should repair
//! itself therefore gets no help.

use crate::cluster::Cluster;
use crate::node::Node;
use crate::run::SECOND;
use crate::tamper::{diverged_since, is_intact};
use crate::{gateway, nemesis};
use mareedb_history::Random;
use mareedb_ipc::wire::gateway::{AdminRequest, Deadline, ToConsensus};
use mareedb_ipc::wire::stable::command::{Command, encode_command};
use mareedb_ipc::wire::stable::tamperlock::{Healing, OperatorOrder, RebuildOrder};
use mareedb_ipc::wire::tamperlock::{ChainCall, ChainView};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, NodeId};
use mareedb_ipc::world::Timer;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

/// Mean interval between polls of the cluster.
const INTERVAL_MS: u64 = 2_000;

/// Monitors the replicas and orders repairs until the run ends.
pub async fn run(cluster: Rc<Cluster>, seed: u64) {
    if cluster.plan.honest.is_none() {
        return;
    }
    let mut rng = Random::of(seed, 17);
    let mut waiting = BTreeSet::new();
    loop {
        Timer::after(Duration::from_millis(rng.around(INTERVAL_MS))).await;
        let waited = std::mem::take(&mut waiting);
        for node in cluster.nodes.iter().filter(|node| is_usable(node)) {
            let views = node.gateway.borrow().chains.clone();
            for view in views {
                let rebuild = needed_rebuild(&cluster, node, &view);
                let source = named_source(node, &view);
                if rebuild.is_none() && source.is_none() {
                    continue;
                }
                // Act only on the second poll, so that the nodes have time to make their own decision, right or wrong.
                if !waited.contains(&(node.number, view.group)) {
                    waiting.insert((node.number, view.group));
                } else if let Some(rebuild) = rebuild {
                    order(&cluster, node, view.group, rebuild);
                } else if let Some(source) = source {
                    transfer_leadership_to(&cluster, source);
                }
            }
        }
        seal_if_needed(&cluster);
    }
}

/// Returns whether at least half of a group's voters are lost, quarantined or catching up over a slow link, and a
/// quarantined one waits for the operator or copies a snapshot over such a link. It stops accepting entries once its
/// log is full, so writes may fail until the rebuild. The nodes do not report a full log, so this does not check it.
pub fn majority_awaits_rebuild(cluster: &Cluster) -> bool {
    let is_lost = |id| may_stay_down(cluster) && running(cluster, id).is_none();
    let in_a_second = cluster.world.now_ns() + SECOND;
    let is_catching_up =
        |id| cluster.node_of(id).is_some_and(|it| cluster.network.borrow().has_backlog_for(it, in_a_second));
    let awaits_rebuild = |view: &ChainView| {
        let voters = || view.replicas.iter().filter(|it| it.is_voter);
        let has_lost = || voters().any(|it| is_lost(it.node));
        let waits = voters().any(|it| match (&it.healing, &it.integrity.quarantine) {
            (Some(Healing::NeedsOperator(_)), _) => true,
            (Some(Healing::Copying { .. }), _) => cluster.plan.byte_ns > 0,
            // The replica waits for a majority to confirm a source, and only the operator knows that it never will.
            (Some(Healing::Waiting(_)), Some(quarantine)) => quarantine.order.is_none() && has_lost(),
            _ => false,
        });
        let absent =
            voters().filter(|it| it.integrity.quarantine.is_some() || is_lost(it.node) || is_catching_up(it.node));
        waits && absent.count() * 2 >= voters().count()
    };
    cluster.nodes.iter().any(|node| node.gateway.borrow().chains.iter().any(awaits_rebuild))
}

/// Returns whether any node has a fault that outlasts the others.
fn may_stay_down(cluster: &Cluster) -> bool {
    cluster.wiped.get().is_some() || !cluster.nodes.iter().all(is_usable)
}

/// Returns whether a node is not a clone and has a working disk.
fn is_usable(node: &Node) -> bool {
    node.clone_of.get().is_none() && !node.lost.get() && !node.broken.get()
}

/// Returns the node with this id, if it is running and has a working disk.
fn running(cluster: &Cluster, id: NodeId) -> Option<&Node> {
    let node = &cluster.nodes[cluster.node_of(id)?];
    is_usable(node).then_some(node)
}

/// A replica to rebuild, and its source.
#[derive(Clone, Copy)]
struct Rebuild {
    id: NodeId,
    from: NodeId,
}

/// Returns the rebuild to order for a node's replica, if the node's own view of the group requires one.
fn needed_rebuild(cluster: &Cluster, node: &Node, view: &ChainView) -> Option<Rebuild> {
    let id = node.gateway.borrow().id()?;
    let own = view.replicas.iter().find(|replica| replica.node == id)?;
    let (from, source) = source(cluster, view).filter(|(from, _)| *from != id)?;
    let mut replicas = view.replicas.iter();
    let is_any_down = replicas.any(|replica| running(cluster, replica.node).is_none());
    // Wait for a node that is down, unless it may never return.
    let may_stay_down = may_stay_down(cluster);
    let is_due = match (&own.integrity.quarantine, &own.healing) {
        (Some(_), Some(Healing::NeedsOperator(_))) => true,
        (Some(quarantine), Some(Healing::Waiting(_))) => match quarantine.order.and_then(|order| order.from) {
            Some(named) => !running(cluster, named).is_some_and(is_intact),
            None => is_any_down && may_stay_down,
        },
        (Some(_), _) => false,
        (None, _) => {
            view.mismatch.as_ref().is_some_and(|it| !it.has_majority)
                && (!is_any_down || may_stay_down)
                && view.group == FIRST_DATA_GROUP
                && diverged_since(node)? != diverged_since(source)?
        }
    };
    is_due.then_some(Rebuild { id, from })
}

/// Selects the source of a rebuild: an honest replica or, if snapshots have overwritten all of those, any intact one.
fn source<'a>(cluster: &'a Cluster, view: &ChainView) -> Option<(NodeId, &'a Node)> {
    let ids = view.replicas.iter().map(|replica| replica.node);
    let nodes = ids.filter_map(|id| Some((id, running(cluster, id)?)));
    let serves = |node: &Node| node.store().is_some_and(|it| !it.is_quarantined(view.group));
    let serving = nodes.filter(|(_, node)| serves(node));
    let is_spared = |node: &Node| cluster.plan.honest == Some(node.number);
    let best = serving.max_by_key(|(_, node)| (diverged_since(node) == Some(None), is_spared(node)))?;
    // Wait while the untampered node is down, because it may hold the only correct replica.
    let honest = &cluster.nodes[cluster.plan.honest?];
    (diverged_since(best.1) == Some(None) || honest.store().is_some()).then_some(best)
}

/// Orders a rebuild. If the order is lost, the next poll detects that.
fn order(cluster: &Cluster, node: &Node, group: GroupId, Rebuild { id, from }: Rebuild) {
    let name = node.name();
    let note = || format!("{group}: the operator orders a rebuild of {name} from {from}");
    cluster.world.note(note);
    node.tampered.borrow_mut().has_order = true;
    let order = OperatorOrder::Rebuild(RebuildOrder { from: cluster.plan.bft.is_none().then_some(from) });
    let _ = gateway::call(cluster, node.number, |call| ToConsensus::Chain {
        call,
        group,
        request: ChainCall::Order { node: id, order },
    });
}

/// Returns the source named in the pending rebuild order for a node's replica.
fn named_source(node: &Node, view: &ChainView) -> Option<NodeId> {
    let id = node.gateway.borrow().id()?;
    let own = view.replicas.iter().find(|replica| replica.node == id)?;
    own.integrity.quarantine.as_ref()?.order?.from
}

/// Transfers leadership to the source of a rebuild. TL-5: a replica whose log is too far behind needs a snapshot from
/// the leader, and accepts one only from the named source.
fn transfer_leadership_to(cluster: &Cluster, source: NodeId) {
    cluster.world.note(|| format!("the operator transfers leadership to {source}"));
    for node in 0..cluster.nodes.len() {
        let _ = gateway::call(cluster, node, |call| ToConsensus::Admin {
            call,
            request: AdminRequest::TransferLeadership { to: Some(source) },
        });
    }
}

/// Requests a seal, in place of the daily one, if replicas have diverged in a way that only a seal detects and no node
/// reports it.
fn seal_if_needed(cluster: &Cluster) -> Option<()> {
    let leader = nemesis::leader(cluster).filter(|_| cluster.needs_seal.get())?;
    let members = cluster.members().into_iter().map(|it| &cluster.nodes[it]);
    let states: Vec<_> = members.filter(|it| is_intact(it)).filter_map(diverged_since).collect();
    let mut views = cluster.nodes[leader].gateway.borrow().chains.clone();
    views.retain(|view| view.mismatch.is_some());
    if states.iter().all(|state| *state == states[0]) || !views.is_empty() {
        return None;
    }
    cluster.world.note(|| "the operator requests a seal".into());
    let until = Deadline::after(cluster.world.up_us_of(leader), Duration::from_secs(1));
    let reply = gateway::call(cluster, leader, |call| ToConsensus::Propose {
        call,
        group: FIRST_DATA_GROUP,
        command: encode_command(&Command::Seal),
        deadline: until,
    });
    reply.map(drop)
}
