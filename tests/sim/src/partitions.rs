//! `cargo sim --partitions`: an operator splits and moves partitions and chooses their leaders, concurrently with
//! faults and membership changes.

use crate::cluster::Cluster;
use crate::nemesis;
use crate::node::Node;
use crate::operator::Operator;
use crate::plan::{Kind, Plan};
use bytes::Bytes;
use mareedb_config::{Config, Placement};
use mareedb_history::Random;
use mareedb_ipc::wire::stable::members::MembersAction;
use mareedb_ipc::wire::stable::partition::PartitionAction;
use mareedb_ipc::wire::view::{ClusterView, GroupView};
use mareedb_ipc::wire::{ETCD_GROUP, GroupId, NodeId};
use std::rc::Rc;

/// Mean time between actions.
const INTERVAL_MS: u64 = 3_000;
/// Split points before, between and within the clients' keys. `bank.c` spreads the bank over two partitions.
const BOUNDARIES: [&str; 9] = ["bank.c", "bank.c", "counter", "k0", "k1", "k3", "once.", "once.1", "probe"];
/// The split point that a run about transactions uses at once.
pub const FIRST_BOUNDARY: &str = "job.2";
/// The interval and the split points in such a run.
const TRANSACTIONS_INTERVAL_MS: u64 = 1_000;
const TRANSACTIONS_BOUNDARIES: [&str; 6] = [FIRST_BOUNDARY, FIRST_BOUNDARY, "bank.c", "k1", "moved.2", "p"];
/// Number of replicas per partition with `spread` placement.
const REPLICAS: usize = 3;

/// The settings of a run with partitions.
#[derive(Clone, Copy, Debug)]
pub struct Partitioned {
    /// Whether `cluster.placement` is `spread`.
    pub spreads: bool,
    /// `storage.shards`.
    pub shards: u16,
    /// `cluster.split_bytes`.
    split_bytes: u64,
    /// `cluster.heal_after_ms`.
    heal_after_ms: u64,
    /// `etcd.enabled`.
    pub has_etcd: bool,
    /// Whether the operator splits and moves partitions.
    has_operator: bool,
    /// Whether the clients mostly run transactions across partitions.
    pub is_about_transactions: bool,
    /// Whether the hazards of those transactions are staged before the random faults.
    pub stages_hazards: bool,
    /// Whether a node misses a split before the random faults.
    pub stages_missed_split: bool,
}

impl Partitioned {
    /// Applies the settings to a node's configuration.
    pub fn configure(self, config: &mut Config) {
        if self.spreads {
            config.cluster.placement = Placement::Spread;
        }
        config.storage.shards = self.shards.into();
        config.cluster.split_bytes = self.split_bytes;
        config.cluster.heal_after_ms = self.heal_after_ms;
        config.etcd.enabled = self.has_etcd;
    }
}

/// Generates the plan with partitions for a seed.
pub fn plan(seed: u64) -> Plan {
    let (mut rng, mut plan) = (Random::of(seed, 21), Plan::of(seed));
    let spreads = rng.chance(if plan.machines() > REPLICAS { 800 } else { 300 });
    if spreads && plan.nodes > REPLICAS {
        // Three replicas cannot tolerate the loss of two disks.
        plan.kinds.retain(|kind| !matches!(kind, Kind::DiskFailure | Kind::BitRot));
        plan.kinds.push(Kind::Node);
    }
    if plan.spares == 0 {
        // Without spares, no operator runs to upgrade old nodes.
        plan.migration = None;
    }
    let by_size = plan.value_bytes == 2_000 && rng.chance(500);
    Plan {
        // Disable tampering. A child partition would inherit it from its parent, which the chain checks do not track.
        honest: None,
        faulty_s: plan.faulty_s.min(45),
        partitions: Some(Partitioned {
            spreads,
            shards: *Random::of(seed, 62).pick(&[1, 2, 3, 3]),
            split_bytes: if by_size { 16 << 10 } else { 0 },
            heal_after_ms: *rng.pick(&[2_000, 6_000, 600_000]),
            has_etcd: false,
            has_operator: true,
            is_about_transactions: false,
            stages_hazards: false,
            stages_missed_split: seed % 8 == 5 && plan.machines() == REPLICAS && plan.byte_ns == 0 && !plan.fault_free,
        }),
        ..plan
    }
}

/// Generates the plan with the etcd group for a seed. With an even seed, the native keys stay unpartitioned.
pub fn plan_with_etcd(seed: u64) -> Plan {
    let mut plan = plan(seed);
    if let Some(settings) = &mut plan.partitions {
        (settings.has_etcd, settings.stages_missed_split) = (true, false);
        if seed.is_multiple_of(2) {
            (settings.spreads, settings.split_bytes, settings.has_operator) = (false, 0, false);
        }
    }
    plan
}

/// Generates the plan of a short run with many transactions across partitions, and without membership changes.
pub fn plan_with_transactions(seed: u64) -> Plan {
    let mut rng = Random::of(seed, 27);
    let mut plans = std::iter::repeat_with(|| plan(rng.next_u64()));
    let plan = plans.find(|plan| plan.spares == 0 && plan.byte_ns == 0).expect("the plans do not end");
    // The scripts assume that a step is much shorter than a hold. The other runs first split under load.
    let stages_hazards = seed.is_multiple_of(2) && !plan.fault_free && plan.delay_us <= 1_000 && plan.write_us <= 2_000;
    Plan {
        faulty_s: 10,
        gap_ms: *rng.pick(&[700, 1_500, 3_000]),
        clients: 5,
        // The transactions of different clients must often overlap.
        think_ms: (plan.delay_us + plan.write_us) / 500 + 20,
        // With padding, the result of a transaction may be too large for its commit.
        value_bytes: *rng.pick(&[0, 400]),
        loss: None,
        joins_ns: None,
        partitions: plan.partitions.map(|it| Partitioned {
            split_bytes: 0,
            is_about_transactions: true,
            stages_hazards,
            stages_missed_split: false,
            ..it
        }),
        ..plan
    }
}

/// Returns the view of the node that leads the first partition.
pub fn view(cluster: &Cluster) -> Option<ClusterView> {
    let node = &cluster.nodes[nemesis::leader(cluster)?];
    node.gateway.borrow().view.clone()
}

/// Returns the nodes that vote in a group.
pub fn voters(group: &GroupView) -> impl Iterator<Item = NodeId> {
    let voters = group.replicas.iter().filter(|(.., votes)| *votes);
    voters.map(|(_, node, _)| *node)
}

/// Generates a random operator request, which may or may not be feasible.
fn random_action(view: &ClusterView, boundaries: &[&'static str], rng: &mut Random) -> Option<PartitionAction> {
    let name = |node: NodeId| Some(view.member(node)?.name.clone());
    let all = view.data_groups();
    let partition = all.get(rng.index(all.len().max(1)))?;
    let own: Vec<NodeId> = voters(partition).collect();
    let members = view.members.iter().map(|member| member.id);
    let others: Vec<NodeId> = members.filter(|node| !own.contains(node)).collect();
    let (group, voter) = (partition.id, *own.get(rng.index(own.len().max(1)))?);
    Some(match rng.below(10) {
        0..3 if !others.is_empty() => {
            PartitionAction::Move { group, from: name(voter)?, to: name(*rng.pick(&others))? }
        }
        3 => PartitionAction::Lead { group, node: name(voter)? },
        4 => PartitionAction::Unpin { group },
        _ => PartitionAction::Split { at: Bytes::from_static(rng.pick(boundaries).as_bytes()) },
    })
}

/// Changes the partitions until the fault phase ends.
pub async fn operate(cluster: Rc<Cluster>, seed: u64) {
    if !cluster.plan.partitions.is_some_and(|settings| settings.has_operator) {
        return;
    }
    let end = cluster.world.now_ns() + cluster.plan.faulty_s * 1_000_000_000;
    let mut rng = Random::of(seed, 22);
    let mut operator = Operator::new(cluster.clone(), Random::of(seed, 23));
    let (mut interval_ms, mut boundaries) = (INTERVAL_MS, &BOUNDARIES[..]);
    if cluster.plan.is_about_transactions() {
        (interval_ms, boundaries) = (TRANSACTIONS_INTERVAL_MS, &TRANSACTIONS_BOUNDARIES[..]);
        operator.submit(MembersAction::Partition(PartitionAction::Split { at: FIRST_BOUNDARY.into() })).await;
    }
    loop {
        operator.pause(interval_ms).await;
        if cluster.world.now_ns() > end {
            return;
        }
        let Some(action) = view(&cluster).and_then(|view| random_action(&view, boundaries, &mut rng)) else {
            continue;
        };
        cluster.world.note(|| format!("the operator asks to {action}"));
        if !cluster.plan.fault_free && rng.chance(interval_ms / 10) {
            // A split lasts only a few round trips and writes, so other faults rarely hit it. This happens equally
            // often with any interval.
            let step_ns = (cluster.plan.delay_us + cluster.plan.write_us) * 1_000;
            let after = rng.below(15 * step_ns + 50_000_000);
            let (cluster, mut rng) = (cluster.clone(), Random::of(rng.next_u64(), 24));
            cluster.world.clone().after(after, move || {
                if cluster.world.now_ns() < end {
                    nemesis::kill_most(&cluster, &mut rng);
                }
            });
        }
        operator.submit(MembersAction::Partition(action)).await;
    }
}

/// Returns whether every partition would keep a majority if one more disk were lost.
pub fn tolerate_disk_loss(cluster: &Cluster) -> bool {
    let tolerates = |view: &ClusterView, group: &GroupView| {
        let is_member = |node: &NodeId| view.member(*node).is_some_and(|it| !it.leaving);
        voters(group).count() >= REPLICAS && voters(group).all(|node| is_member(&node))
    };
    cluster.plan.partitions.is_none()
        || view(cluster).is_some_and(|view| view.data_groups().iter().all(|it| tolerates(&view, it)))
}

/// Returns whether a node should have a replica of the group.
pub fn is_assigned(cluster: &Cluster, group: GroupId, node: &Node) -> bool {
    if cluster.plan.partitions.is_none() || group.is_meta() {
        return true;
    }
    let gateway = node.gateway.borrow();
    let group = gateway.view.as_ref().and_then(|view| view.group(group));
    group.is_some_and(|group| group.replicas.iter().any(|(_, on, _)| Some(*on) == gateway.id()))
}

/// Returns whether a partition's leader has to leave while the clocks of all remaining replicas are reported as ahead.
/// Such nodes do not take over leadership, and clock faults last until the operator corrects them.
pub fn move_awaits_clocks(cluster: &Cluster) -> bool {
    let Some(leader) = nemesis::leader(cluster) else { return false };
    let gateway = cluster.nodes[leader].gateway.borrow();
    let Some(view) = &gateway.view else { return false };
    let is_ahead = |node| view.member(node).is_some_and(|member| member.clock_ahead);
    view.data_groups().iter().any(|group| {
        let leaves = |node| group.partition.as_ref().is_some_and(|it| it.leaving.contains(&node));
        let mut remaining = group.replicas.iter().map(|(_, node, _)| *node).filter(|node| !leaves(*node)).peekable();
        group.leader.is_some_and(leaves) && remaining.peek().is_some() && remaining.all(is_ahead)
    })
}

/// Describes a partition change that is still in progress, or returns `None` if all partitions have settled.
pub fn unfinished(cluster: &Cluster) -> Option<String> {
    let settings = cluster.plan.partitions?;
    let Some(leader) = nemesis::leader(cluster) else {
        return Some("the first partition has no leader".into());
    };
    let gateway = cluster.nodes[leader].gateway.borrow();
    let view = gateway.view.as_ref()?;
    // A replica move may be blocked by a node that has lost its disk. The operator's request to replace an emptied
    // member fails if the leader cannot reach it at that moment.
    let unreplaced = cluster.wiped.get().map(|(_, member)| member).filter(|member| view.member(*member).is_some());
    let all_disks_work = cluster.nodes.iter().all(|node| !node.lost.get() && !node.broken.get());
    let is_settled = |group: &&GroupView| {
        group.leader.is_some()
            && group.partition.as_ref().is_none_or(|it| {
                let moves = !it.arriving.is_empty() || !it.leaving.is_empty();
                let others = voters(group).filter(|node| Some(*node) != unreplaced).count();
                let can_move = all_disks_work
                    && others > voters(group).count() / 2
                    && it.arriving.iter().all(|node| Some(*node) != unreplaced);
                !(it.is_splitting || it.is_sweeping || moves && can_move)
            })
    };
    if settings.has_etcd && view.level > 0 && view.group(ETCD_GROUP).is_none() {
        return Some("the etcd group was not created".into());
    }
    let busy = view.data_groups().iter().find(|it| !is_settled(it))?;
    Some(format!("a partition did not settle: {busy:?}"))
}
