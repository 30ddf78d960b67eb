//! Byzantine nodes for BFT mode. The last nodes misbehave in a way that the seed selects, while faults can hit any
//! node. Clients use only the honest nodes.

use crate::checks::{Finding, await_writes};
use crate::client::{Api, Client};
use crate::cluster::TestCluster;
use crate::fault::{Action, Fault};
use serde_json::Value;

/// The names of the Byzantine behaviours that consensusd can simulate.
pub const BEHAVIOURS: [&str; 12] = [
    "silent", "twice", "withhold", "forge", "future", "garbage", "hijack", "squat", "replay", "flood", "behind",
    "ahead",
];
/// The file in a node's data directory that selects its Byzantine behaviour.
pub const FILE: &str = "liar";
/// The key that Byzantine nodes write while impersonating other nodes.
pub const FORGED_KEY: &str = "invented";

/// Returns the number of Byzantine nodes, which is the most that a cluster of this size tolerates.
pub(crate) fn count(nodes: usize) -> usize {
    (nodes - 1) / 3
}

/// Returns whether a fault applies to BFT mode. The excluded faults rely on operator procedures for Raft mode.
pub(crate) fn supports(fault: &Fault) -> bool {
    use Action::{
        CopyData, Diverge, EditTree, Join, KillDiscovering, KillForming, Move, RemoveData, Replace, StopForming,
    };
    !matches!(
        fault.action,
        CopyData
            | EditTree
            | Join
            | KillDiscovering
            | KillForming
            | Move
            | Diverge
            | RemoveData
            | Replace
            | StopForming
    )
}

/// Makes the Byzantine nodes misbehave until the cluster is healed. Returns the behaviour, or `None` if there are no
/// Byzantine nodes.
pub(crate) fn start(cluster: &TestCluster, seed: u64) -> std::io::Result<Option<&'static str>> {
    let behaviour = BEHAVIOURS[usize::try_from(seed % BEHAVIOURS.len() as u64).expect("the index fits in usize")];
    for at in cluster.honest()..cluster.count() {
        std::fs::write(cluster.node(at).data.join(FILE), behaviour)?;
    }
    Ok(cluster.is_bft.then_some(behaviour))
}

/// Checks that each honest node acknowledges a write after the other faults have ended, while the Byzantine nodes still
/// misbehave (LIVE-4).
pub(crate) async fn check_progress(cluster: &TestCluster, label: &str) -> Result<(), Finding> {
    let mut clients = Client::for_each_node(Api::Rest, cluster.targets()[..cluster.honest()].to_vec());
    await_writes(&mut clients, label).await
}

/// Returns whether a status is degraded only because of the Byzantine nodes. Their misbehaviour is reported long after
/// it has stopped.
pub(crate) fn explains_status(cluster: &TestCluster, status: &Value) -> bool {
    let byzantine_nodes = cluster.names().split_off(cluster.honest());
    let is_byzantine = |reason: &Value| {
        let codes = ["VALIDATOR_LIED", "VALIDATOR_FAULTY", "CLONED"];
        codes.iter().any(|code| reason["code"] == *code) && byzantine_nodes.iter().any(|name| reason["node"] == **name)
    };
    status["verdict"] == "degraded"
        && status["reasons"].as_array().is_some_and(|reasons| reasons.iter().all(is_byzantine))
}

/// Checks that no node has applied a write forged by a Byzantine node (BFT-10).
pub(crate) async fn check_no_forged_writes(cluster: &TestCluster) -> Vec<Finding> {
    let mut findings = Vec::new();
    for at in (0..cluster.count()).filter(|_| cluster.is_bft) {
        let page = cluster.get_json_for_check(at, &format!("/v1/kv?prefix={FORGED_KEY}&consistency=stale")).await;
        if page.is_none() && at < cluster.honest() {
            findings
                .push(Finding::new("LIVE-4", format!("a read failed after healing: {}", cluster.last_response(at))));
        } else if page.is_some_and(|page| !page["items"][0].is_null()) {
            findings.push(Finding::new("BFT-10", format!("node{} has the forged key '{FORGED_KEY}'", at + 1)));
        }
    }
    findings
}
