//! Checks idle partitions at the end of a run. No client request wakes them, so they must make progress on their own.

use crate::cluster::Cluster;
use crate::executor::Panicked;
use crate::operator::Operator;
use crate::partitions::{self, view, voters};
use crate::run::{CONVERGE_TIMEOUT_NS, RECOVERY_TIMEOUT_NS, SECOND};
use bytes::Bytes;
use mareedb_consensusd::messages::tamperlock::ChainReport;
use mareedb_consensusd::rpc::frame::Frame;
use mareedb_history::Random;
use mareedb_ipc::wire::stable::members::MembersAction;
use mareedb_ipc::wire::stable::partition::PartitionAction;
use mareedb_ipc::wire::view::GroupView;
use mareedb_ipc::wire::{GroupId, NodeId, decode_record};
use std::rc::Rc;

/// Time allowed for an idle partition to go to sleep.
const SLEEP_DELAY_NS: u64 = 4 * SECOND;
/// How long a new replica's chain reports are lost. Its partition has time to go idle and to stop repeating reports.
const REPORT_LOSS_NS: u64 = 12 * SECOND;
/// How long all heartbeats are late. A pause that doubled meanwhile would exceed [`RECOVERY_TIMEOUT_NS`].
const LATE_HEARTBEATS_NS: u64 = 40 * SECOND;
/// The share of moves that meet late heartbeats, in thousandths.
const LATE_HEARTBEATS_SHARE: u64 = 150;

/// Moves a follower's replica of a sleeping partition to another node, and straight back.
pub fn check_moves(cluster: &Rc<Cluster>, seed: u64) -> Result<(), Panicked> {
    let Some((group, _)) = await_sleeping(cluster)? else {
        return Ok(());
    };
    // A member that was emptied and not replaced blocks the moves of its replicas.
    let Some((from, to)) = possible_move(cluster, group).filter(|_| cluster.wiped.get().is_none()) else {
        return Ok(());
    };
    let mut rng = Random::of(seed, 26);
    check_move(cluster, group, (from, to), seed, rng.chance(LATE_HEARTBEATS_SHARE))?;
    // The leader still has a recent report from the node's previous replica.
    check_move(cluster, group, (to, from), seed, rng.chance(LATE_HEARTBEATS_SHARE))
}

/// Moves a replica, and drops the new replica's first chain reports. It must not vote without them (TL-3), and the move
/// must finish once they arrive (LIVE-9). With `has_late_heartbeats`, the leader then rejects its own seal proposals
/// for a while, and the replica must vote soon afterwards (LIVE-10).
fn check_move(
    cluster: &Rc<Cluster>,
    group: GroupId,
    (from, to): (NodeId, NodeId),
    seed: u64,
    has_late_heartbeats: bool,
) -> Result<(), Panicked> {
    let world = &cluster.world;
    if cluster.is_violated() {
        return Ok(());
    }
    if request_move(cluster, group, (from, to), seed).is_none() {
        cluster.report_violation("LIVE-9", format!("{from} or {to} is no longer a member"));
    }
    // While the new replica replays the log, its node may list its previous replica as a voter. Replica ids increase.
    let newest = view(cluster).and_then(|view| view.group(group)?.replicas.iter().map(|(id, ..)| *id).max());
    let has_new_voter =
        |it: &GroupView| it.replicas.iter().any(|(id, node, votes)| *votes && *node == to && Some(*id) > newest);
    let new_replica_votes = || group_matches(cluster, group, has_new_voter);
    cluster.loses_chain_reports.set(cluster.node_of(to).map(|node| (node, group)));
    world.run(REPORT_LOSS_NS, &|| cluster.is_violated() || new_replica_votes())?;
    cluster.loses_chain_reports.set(None);
    if new_replica_votes() {
        cluster.report_violation("TL-3", format!("the replica of {group} on {to} votes before it is confirmed"));
    }
    if has_late_heartbeats {
        let is_over = || cluster.is_violated() || new_replica_votes();
        world.note(|| "a round trip takes longer than the heartbeat interval".into());
        let heartbeat_ns = cluster.nodes[0].initial_config.cluster.heartbeat_interval_ms() * 1_000_000;
        cluster.network.borrow_mut().fixed_delay_ns = heartbeat_ns * 3 / 5;
        world.run(LATE_HEARTBEATS_NS, &is_over)?;
        cluster.network.borrow_mut().fixed_delay_ns = 0;
        world.run(RECOVERY_TIMEOUT_NS * cluster.plan.timeout_factor(), &is_over)?;
        if !is_over() {
            cluster.report_violation("LIVE-10", format!("the replica of {group} on {to} still waits for a seal"));
        }
    }
    let has_left = |group: &GroupView| {
        group.replicas.iter().all(|(_, node, _)| *node != from)
            && group.partition.as_ref().is_some_and(|it| it.arriving.is_empty() && it.leaving.is_empty())
    };
    let is_over = || cluster.is_violated() || (new_replica_votes() && group_matches(cluster, group, has_left));
    world.run(CONVERGE_TIMEOUT_NS * cluster.plan.timeout_factor(), &is_over)?;
    if !is_over() {
        cluster.report_violation("LIVE-9", format!("the move of {group} from {from} to {to} did not finish"));
    }
    Ok(())
}

/// LIVE-8: checks that a sleeping partition elects a new leader, even without client requests or refused connections.
pub fn check_failover(cluster: &Rc<Cluster>) -> Result<(), Panicked> {
    let Some((group, id)) = await_sleeping(cluster)? else {
        return Ok(());
    };
    let Some(number) = cluster.node_of(id) else {
        return Ok(());
    };
    cluster.world.note(|| format!("node{}, which leads {group}, stops", number + 1));
    cluster.kill_node(number, true);
    let is_replaced = || {
        cluster.nodes.iter().any(|node| {
            let gateway = node.gateway.borrow();
            let leader = gateway.view.as_ref().and_then(|view| view.group(group)?.leader);
            leader.is_some_and(|leader| leader != id)
        })
    };
    let timeout_ns = RECOVERY_TIMEOUT_NS * cluster.plan.timeout_factor();
    cluster.world.run(timeout_ns, &|| cluster.is_violated() || is_replaced())?;
    if !is_replaced() {
        cluster.report_violation("LIVE-8", format!("{group} did not elect a new leader"));
    }
    Ok(())
}

/// Returns whether a frame is one of the reports that [`check_move`] drops.
pub fn is_lost_report(cluster: &Cluster, from: usize, frame: &Bytes) -> bool {
    let Some((_, group)) = cluster.loses_chain_reports.get().filter(|(node, _)| *node == from) else {
        return false;
    };
    let Ok(Frame::Chain(report)) = decode_record(frame) else {
        return false;
    };
    ChainReport::decode(&report).is_ok_and(|report| report.group == group)
}

/// Waits for idle partitions to sleep, and returns one with its leader. Returns `None` if the cluster could not
/// tolerate another fault.
fn await_sleeping(cluster: &Cluster) -> Result<Option<(GroupId, NodeId)>, Panicked> {
    let all_disks_work = cluster.nodes.iter().all(|node| !node.lost.get() && !node.broken.get());
    if cluster.plan.partitions.is_none()
        || cluster.is_violated()
        || !all_disks_work
        || !partitions::tolerate_disk_loss(cluster)
    {
        return Ok(None);
    }
    cluster.world.run(SLEEP_DELAY_NS, &|| cluster.is_violated())?;
    Ok(sleeping(cluster))
}

/// Returns a sleeping partition whose voters are all online, and its leader. A voter can be offline if it lost its disk
/// and was never replaced.
fn sleeping(cluster: &Cluster) -> Option<(GroupId, NodeId)> {
    let view = view(cluster)?;
    let mut all = view.data_groups().iter();
    let is_online = |node| view.member(node).is_some_and(|it| it.online);
    let group =
        all.find(|group| group.partition.as_ref().is_some_and(|it| it.is_asleep) && voters(group).all(is_online))?;
    Some((group.id, group.leader?))
}

/// Returns an available follower of the group and an available node without a replica, if both exist.
fn possible_move(cluster: &Cluster, group: GroupId) -> Option<(NodeId, NodeId)> {
    let view = view(cluster)?;
    let partition = view.group(group)?;
    let available = || view.members.iter().filter(|it| it.online && !(it.joining || it.leaving || it.draining));
    let from = available().find(|it| Some(it.id) != partition.leader && voters(partition).any(|node| node == it.id))?;
    let to = available().find(|member| partition.replicas.iter().all(|(_, on, _)| *on != member.id))?;
    Some((from.id, to.id))
}

/// Lets the operator request a move. Returns `None` if one of the nodes is unknown.
fn request_move(cluster: &Rc<Cluster>, group: GroupId, (from, to): (NodeId, NodeId), seed: u64) -> Option<()> {
    let view = view(cluster)?;
    let action =
        PartitionAction::Move { group, from: view.member(from)?.name.clone(), to: view.member(to)?.name.clone() };
    cluster.world.note(|| format!("the operator asks to {action}, and the new replica's chain reports are lost"));
    let mut operator = Operator::new(cluster.clone(), Random::of(seed, 25));
    cluster.world.spawn(None, async move {
        operator.submit(MembersAction::Partition(action)).await;
    });
    Some(())
}

fn group_matches(cluster: &Cluster, group: GroupId, predicate: impl Fn(&GroupView) -> bool) -> bool {
    view(cluster).is_some_and(|view| view.group(group).is_some_and(predicate))
}
