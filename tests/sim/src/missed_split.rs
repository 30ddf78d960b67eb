//! Stages a split that one of three nodes misses, and the loss of another node before the metadata records that the
//! split has finished. The new partition can then elect a leader only with the vote of an empty replica (LIVE-4).

use crate::cluster::Cluster;
use crate::executor::Panicked;
use crate::operator::Operator;
use crate::partitions;
use crate::run::{CONVERGE_TIMEOUT_NS, RECOVERY_TIMEOUT_NS, SECOND};
use bytes::Bytes;
use mareedb_consensusd::rpc::frame::Frame;
use mareedb_history::Random;
use mareedb_ipc::wire::partition::PartitionState;
use mareedb_ipc::wire::stable::members::MembersAction;
use mareedb_ipc::wire::stable::partition::PartitionAction;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, META_GROUP, decode_record};
use std::rc::Rc;

const BOUNDARY: &str = "k1";
/// Time limit for storaged to discard a clone that consensusd has not claimed, which it does after a minute.
const DISCARD_TIMEOUT_NS: u64 = 90 * SECOND;

/// Runs the scenario on a cluster that has just formed, and then heals it. An unexpected election can spoil the
/// scenario, which is not a violation. The planted fault `FinishedSplitIgnored` shows that it is reached.
pub fn check(cluster: &Rc<Cluster>, seed: u64) -> Result<(), Panicked> {
    let Some([leader, holder, absent]) = roles(cluster) else { return Ok(()) };
    let is_staged = stage(cluster, seed, [leader, holder, absent])?;
    cluster.without_meta_group.borrow_mut().clear();
    // Only a leader of the new partition can send the snapshot.
    if is_staged && !run_until(cluster, CONVERGE_TIMEOUT_NS, || has_child(cluster, absent))? {
        let message = format!("node{} missed a split, and the new partition did not elect a leader", absent + 1);
        cluster.report_violation("LIVE", message);
    }
    cluster.power_on(leader);
    Ok(())
}

/// Returns whether a frame is dropped because it carries a request of the meta group from or to an excluded node.
pub fn is_lost(cluster: &Cluster, from: usize, to: &str, frame: &Bytes) -> bool {
    let excluded = cluster.without_meta_group.borrow();
    excluded.iter().any(|node| *node == from || cluster.nodes[*node].addr() == to)
        && matches!(decode_record(frame), Ok(Frame::Request { route, .. }) if route.group.is_meta())
}

/// Returns the leader of the meta group, a second node, and a node that leads nothing.
fn roles(cluster: &Cluster) -> Option<[usize; 3]> {
    let view = partitions::view(cluster)?;
    let leader_of = |group| cluster.node_of(view.group(group)?.leader?);
    let leaders = [leader_of(META_GROUP)?, leader_of(FIRST_DATA_GROUP)?];
    let absent = (0..3).find(|node| !leaders.contains(node))?;
    let holder = (0..3).find(|node| ![leaders[0], absent].contains(node))?;
    Some([leaders[0], holder, absent])
}

/// Returns whether every step has happened.
fn stage(cluster: &Rc<Cluster>, seed: u64, [leader, holder, absent]: [usize; 3]) -> Result<bool, Panicked> {
    cluster.world.note(|| format!("node{} does not learn of the next split from the metadata", absent + 1));
    cluster.without_meta_group.replace(vec![absent]);
    let mut operator = Operator::new(cluster.clone(), Random::of(seed, 63));
    cluster.world.spawn(None, async move {
        operator.submit(MembersAction::Partition(PartitionAction::Split { at: BOUNDARY.into() })).await;
    });
    if !run_until(cluster, RECOVERY_TIMEOUT_NS, || has_child(cluster, leader) && has_child(cluster, holder))? {
        return Ok(false);
    }
    // The child cannot have had a leader yet, so its record stays pending.
    cluster.without_meta_group.replace(vec![leader, holder, absent]);
    let has_finished = |it: &PartitionState| it.last_split.is_some() && !it.is_splitting;
    let is_finished = || has_state(cluster, holder, has_finished) && has_state(cluster, absent, has_finished);
    if !run_until(cluster, RECOVERY_TIMEOUT_NS, is_finished)? {
        return Ok(false);
    }
    cluster.world.note(|| format!("node{} stops before it has recorded the end of the split", leader + 1));
    cluster.kill_node(leader, false);
    cluster.count_fault();
    run_until(cluster, DISCARD_TIMEOUT_NS, || !has_state(cluster, absent, |it| !it.cloneable_children.is_empty()))
}

/// Runs until `condition` holds, and returns whether it does.
fn run_until(cluster: &Cluster, limit_ns: u64, condition: impl Fn() -> bool) -> Result<bool, Panicked> {
    cluster.world.run(limit_ns, &|| cluster.is_violated() || condition())?;
    Ok(condition())
}

fn has_child(cluster: &Cluster, node: usize) -> bool {
    has_state(cluster, node, |it| it.group != FIRST_DATA_GROUP)
}

/// Returns whether the node has the state of a partition that satisfies `predicate`.
fn has_state(cluster: &Cluster, node: usize, predicate: impl Fn(&PartitionState) -> bool) -> bool {
    cluster.nodes[node].store().is_some_and(|store| store.partitions().iter().any(predicate))
}
