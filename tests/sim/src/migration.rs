//! Upgrades a cluster that has run at format level 0, while the nemesis injects faults, and checks its migration.
//!
//! An old node runs today's code with a minimum level of 0. It announces release 0.1.0, and sends no node reports, so
//! its cluster never raises the level.

use crate::cluster::Cluster;
use bytes::Bytes;
use mareedb_consensusd::rpc::frame::Frame;
use mareedb_history::Random;
use mareedb_ipc::wire::decode_record;
use mareedb_ipc::world::Timer;
use std::rc::Rc;
use std::time::Duration;

/// Mean time for which the old cluster serves.
const OLD_MS: u64 = 3_000;
/// Mean time between the upgrades of two nodes.
const STEP_MS: u64 = 300;
/// Mean time for which the late nodes are stopped, and then run the old release beside the upgraded ones.
const MISSING_MS: u64 = 2_000;

/// Returns whether a node still runs the old release.
pub fn is_old(cluster: &Cluster, node: usize) -> bool {
    cluster.world.old_nodes.borrow().contains(&node)
}

/// Returns whether an old node would not have sent this frame.
pub fn is_unknown_frame(cluster: &Cluster, from: usize, frame: &Bytes) -> bool {
    is_old(cluster, from) && matches!(decode_record(frame), Ok(Frame::Report(_)))
}

/// Checks the highest format level that a node has applied.
pub fn check_level(cluster: &Cluster, node: usize, level: u32) {
    let upgraded = (0..cluster.plan.nodes).filter(|member| !is_old(cluster, *member)).count();
    if level > 0 && upgraded <= cluster.plan.nodes / 2 && cluster.plan.joins_ns.is_none() {
        cluster.report_violation("MIG-1", format!("node{} has migrated without a quorum", node + 1));
    }
    if level > 0 && is_old(cluster, node) {
        cluster.report_violation("MIG-2", format!("node{} has applied a level that it does not support", node + 1));
    }
}

/// Upgrades the nodes one at a time. The late ones are stopped first, and return with the old release. The others
/// migrate meanwhile if they are a quorum.
pub async fn upgrade(cluster: &Rc<Cluster>, mut rng: Random) {
    let Some(is_late) = &cluster.plan.migration else { return };
    let (late, early): (Vec<usize>, Vec<usize>) =
        (0..cluster.nodes.len()).partition(|node| is_late.get(*node) == Some(&true));
    let mut pause = |mean_ms| Timer::after(Duration::from_millis(rng.around(mean_ms) + 1));
    let upgrade_node = |node: usize| {
        cluster.world.note(|| format!("node{} is upgraded", node + 1));
        cluster.kill_node(node, false);
        cluster.world.old_nodes.borrow_mut().remove(&node);
        cluster.power_on(node);
        cluster.count_fault();
    };
    pause(OLD_MS).await;
    for node in early {
        upgrade_node(node);
        pause(STEP_MS).await;
    }
    for node in &late {
        cluster.kill_node(*node, false);
    }
    pause(MISSING_MS).await;
    late.iter().for_each(|node| cluster.power_on(*node));
    pause(MISSING_MS).await;
    for node in late {
        upgrade_node(node);
        pause(STEP_MS).await;
    }
}
