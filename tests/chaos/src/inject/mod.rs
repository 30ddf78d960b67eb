//! Injects faults when they are due, and undoes them.

mod copy;
mod data;
mod disk;
mod forming;
mod members;
mod memory;
mod move_deadline;
mod net;
mod partitions;
mod process;
mod requested;
mod ring;
pub(crate) mod rolling_upgrade;
mod tampering;

pub(crate) use partitions::split_at;
pub(crate) use requested::reset_clock;

use crate::cluster::TestCluster;
use crate::fault::{Action, Requirement};
use crate::gaps::InjectedFault;
use crate::schedule::{Injection, NodeSelector};
use crate::workload::Workload;
use mareedb_history::Random;
use requested::LogFault;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A fault that is being injected. The injection methods return the bit set of nodes that may be unavailable to
/// clients, or `None` if the fault did not occur.
pub(crate) struct ActiveFault<'a> {
    cluster: &'a TestCluster,
    /// The index of the target node.
    node: usize,
    duration: Duration,
    random: Random,
    /// The round's workload.
    workload: &'a Workload,
}

impl ActiveFault<'_> {
    fn node_bit(at: usize) -> u64 {
        1 << at
    }

    async fn wait_for_end(&self) {
        tokio::time::sleep(self.duration).await;
    }
}

/// Returns the index of the node that a selector currently refers to.
fn resolve(cluster: &TestCluster, selector: NodeSelector) -> usize {
    let count = cluster.count();
    match selector {
        NodeSelector::Leader => cluster.leader(),
        NodeSelector::Follower(number) => (cluster.leader() + 1 + number) % count,
        NodeSelector::Node(number) => number % count,
    }
}

/// Returns whether this machine and this executable support the fault.
pub fn is_possible(cluster: &TestCluster, injection: &Injection) -> bool {
    if cluster.is_bft && !crate::byzantine::supports(injection.fault) {
        return false;
    }
    // This fault expects every node to have a replica of its key.
    if cluster.has_partitions && injection.fault.action == Action::Diverge {
        return false;
    }
    match injection.fault.requirement {
        Requirement::Partitions => cluster.has_partitions,
        Requirement::Nothing => true,
        Requirement::Network => cluster.network.is_some(),
        Requirement::Disk => cluster.disk(0).is_some(),
        Requirement::ControlGroups => memory::is_available(),
        Requirement::InjectableFaults => cluster.injects_faults,
    }
}

/// Injects a fault at its scheduled time. Returns `None` if the fault did not occur, for example because the target
/// daemon was not running.
pub async fn inject(
    cluster: Arc<TestCluster>,
    workload: Arc<Workload>,
    injection: Injection,
    started: Instant,
) -> Option<InjectedFault> {
    tokio::time::sleep_until((started + Duration::from_millis(injection.at_ms)).into()).await;
    let now_ms = || u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    let node = resolve(&cluster, injection.place);
    let mut fault = ActiveFault {
        cluster: &cluster,
        node,
        duration: Duration::from_millis(injection.for_ms),
        random: Random::new(injection.salt),
        workload: &workload,
    };
    let started_ms = now_ms();
    let victims = match injection.fault.action {
        Action::Kill(daemon) => fault.kill(daemon).await,
        Action::KillDaemons => fault.kill_daemons().await,
        Action::Stop(daemon) => fault.stop(daemon).await,
        Action::CrashLoop(daemon) => fault.crash_loop(daemon).await,
        Action::StopSupervisor => fault.stop_supervisor().await,
        Action::KillNode => fault.kill_nodes(&[fault.node]).await,
        Action::RestartNode => fault.restart().await,
        Action::StopNode => fault.stop_node().await,
        Action::KillAll => {
            let all: Vec<usize> = (0..cluster.count()).collect();
            fault.kill_nodes(&all).await
        }
        Action::KillMajority => {
            let some: Vec<usize> =
                (0..=cluster.count() / 2).map(|step| (fault.node + step) % cluster.count()).collect();
            // Without a quorum no node can serve.
            fault.kill_nodes(&some).await.map(|_| u64::MAX)
        }
        Action::StallDisk => fault.stall_disk().await,
        Action::StutterDisk => fault.stutter_disk().await,
        Action::FillDisk => fault.fill_disk().await,
        Action::SlowWrites => fault.inject_log_fault(LogFault::SlowWrites).await,
        Action::FailCreate => fault.inject_log_fault(LogFault::NoSegment).await,
        Action::FailWrite => fault.fail_write().await,
        Action::TearWrite => fault.kill_at_write("tear").await,
        Action::LoseWrite => fault.kill_at_write("lose").await,
        Action::StallApply => fault.stall_apply().await,
        Action::FreezeApply => fault.block_applies(&Vec::from_iter(0..cluster.count()), "all").await,
        Action::JumpClock => fault.jump_clock().await,
        Action::CorruptRing => fault.corrupt_ring().await,
        Action::FillRing => fault.fill_ring().await,
        Action::LimitMemory => fault.limit_memory().await,
        Action::RemoveData => fault.remove_data().await,
        Action::CopyData => fault.copy_data().await,
        Action::EditTree => fault.edit_tree().await,
        Action::Diverge => fault.diverge().await,
        Action::KillForming => fault.lose_while_forming(true, false).await,
        Action::KillDiscovering => fault.lose_while_forming(true, true).await,
        Action::StopForming => fault.lose_while_forming(false, false).await,
        Action::Join => fault.join_and_leave(false).await,
        Action::Move => fault.join_and_leave(true).await,
        Action::Replace => fault.replace().await,
        Action::SplitPartition => fault.split_partition().await,
        Action::MoveReplica => fault.move_replica().await,
        Action::MoveLeader => fault.move_leader().await,
        action => match &cluster.network {
            Some(network) => fault.inject_network_fault(&network.switch, action).await,
            None => None,
        },
    }?;
    Some(InjectedFault { kind: injection.fault.name, node, victims, started_ms, ended_ms: now_ms() })
}
