//! Simulates the operators of the honest nodes, who add the spare node. In half of the runs, it replaces a faulty node.

use crate::cluster::Cluster;
use crate::gateway;
use mareedb_history::Random;
use mareedb_ipc::wire::gateway::ToConsensus;
use mareedb_ipc::wire::stable::members::{MembersAction, MembersRequest};
use mareedb_ipc::world::Timer;
use std::rc::Rc;
use std::time::Duration;

/// Repeats the approvals until the spare node is a member, because a restart discards an approval.
pub async fn run(cluster: Rc<Cluster>, seed: u64) {
    let (Some(faulty), true) = (&cluster.plan.bft, cluster.plan.spares > 0) else {
        return;
    };
    let (mut rng, spare) = (Random::of(seed, 21), cluster.plan.nodes);
    let replaced = rng.chance(500).then(|| cluster.nodes[faulty.any(&mut rng)].name());
    let action = MembersAction::Add {
        addr: cluster.nodes[spare].addr(),
        replaces: replaced.unwrap_or_default(),
        reads_only: false,
    };
    Timer::after(Duration::from_millis(rng.below(cluster.plan.faulty_s * 1_000))).await;
    cluster.power_on(spare);
    while cluster.nodes[spare].gateway.borrow().id().is_none() {
        for node in (0..spare).filter(|node| faulty.misbehaviour(*node).is_none()) {
            let request = MembersRequest { by: String::new(), wait_ms: 900, action: action.clone() };
            let _ = gateway::call(&cluster, node, |call| ToConsensus::Members { call, request });
        }
        Timer::after(Duration::from_secs(1)).await;
    }
}
