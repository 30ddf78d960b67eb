//! BFT mode: the last two nodes lie in a way that follows from the seed, while faults hit any node. Clients ask only the others.

use crate::cluster::TestCluster;
use crate::fault::{Action, Fault};
use crate::judge::Finding;
use serde_json::Value;

/// The ways to lie, as `consensusd/src/bft/liar.rs` names them.
pub const LIES: [&str; 12] = [
    "silent", "twice", "withhold", "forge", "future", "garbage", "hijack", "squat", "replay", "flood", "behind",
    "ahead",
];
/// The file in a node's data directory that makes it lie.
pub const FILE: &str = "liar";
/// The key that liars write in the name of others.
pub const INVENTED: &str = "invented";
/// How many nodes lie.
pub(crate) const COUNT: usize = 2;

/// Whether a fault makes sense in BFT mode. The others play an operator of Raft mode.
pub(crate) fn fits(fault: &Fault) -> bool {
    use Action::{
        CopyData, EditTree, Join, KillDiscovering, KillForming, Move, OddOutcome, Raise, RemoveData, Replace,
        StopForming,
    };
    !matches!(
        fault.action,
        CopyData
            | EditTree
            | Join
            | KillDiscovering
            | KillForming
            | Move
            | OddOutcome
            | Raise
            | RemoveData
            | Replace
            | StopForming
    )
}

/// Has the liars lie until the cluster is healed, and returns how. `None`: there are none.
pub(crate) fn begin(cluster: &TestCluster, seed: u64) -> std::io::Result<Option<&'static str>> {
    let lie = LIES[usize::try_from(seed % LIES.len() as u64).expect("few")];
    for at in cluster.honest()..cluster.count() {
        std::fs::write(cluster.node(at).data.join(FILE), lie)?;
    }
    Ok(cluster.is_bft.then_some(lie))
}

/// Whether a status is degraded only by what the liars have done. That is shown long after it has ended.
pub(crate) fn explain(cluster: &TestCluster, status: &Value) -> bool {
    let liars = cluster.names().split_off(cluster.honest());
    let is_of_liar = |reason: &Value| {
        let codes = ["VALIDATOR_LIED", "VALIDATOR_FAULTY", "CLONED"];
        codes.iter().any(|code| reason["code"] == *code) && liars.iter().any(|name| reason["node"] == **name)
    };
    status["verdict"] == "degraded"
        && status["reasons"].as_array().is_some_and(|reasons| reasons.iter().all(is_of_liar))
}

/// BFT-10: no node has a write that a liar has made up.
pub(crate) async fn check_invented(cluster: &TestCluster) -> Vec<Finding> {
    let mut findings = Vec::new();
    for at in (0..cluster.count()).filter(|_| cluster.is_bft) {
        let page = cluster.get_json(at, &format!("/v1/kv?prefix={INVENTED}&consistency=stale")).await;
        if page.is_some_and(|page| !page["items"][0].is_null()) {
            findings.push(Finding::new("BFT-10", format!("node{} has the key '{INVENTED}'", at + 1)));
        }
    }
    findings
}
