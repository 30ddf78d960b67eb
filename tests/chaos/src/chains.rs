//! Checks of TamperLock in every round: the heads that nodes had are in the chain that all end with, and no honest node goes into quarantine.

use crate::cluster::TestCluster;
use crate::fault::{self, Action};
use crate::gaps::InjectedFault;
use crate::judge::{Finding, HEAL_LIMIT};
use mareedb_testbed::http::json_u64;
use serde_json::Value;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

const LOOK_PAUSE: Duration = Duration::from_secs(1);
/// What storaged logs when a quarantine begins.
pub(crate) const QUARANTINE: &str = "copy goes into quarantine";

/// A head that a node had.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Head {
    group: u64,
    size: u64,
    root: String,
}

/// The heads that nodes had during a round.
#[derive(Debug, Default)]
pub struct Heads(BTreeSet<Head>);

impl Heads {
    /// Takes each node's heads once a second, for so long. Not while a state machine is made to differ.
    pub async fn watch(cluster: &TestCluster, time: Duration) -> Heads {
        let (mut heads, end) = (Heads::default(), Instant::now() + time);
        while Instant::now() < end {
            for at in 0..cluster.count() {
                let is_odd = || cluster.has_odd_outcome.load(Ordering::Relaxed);
                let was_odd = is_odd();
                let status = cluster.get_json(at, "/v1/tamperlock").await;
                heads.add(&status.filter(|_| !was_odd && !is_odd()).unwrap_or_default());
            }
            tokio::time::sleep(LOOK_PAUSE.min(end.saturating_duration_since(Instant::now()))).await;
        }
        heads
    }

    /// Adds the heads of the node that has given this status.
    fn add(&mut self, status: &Value) {
        let chains = status["groups"].as_array().into_iter().flatten();
        self.0.extend(chains.filter_map(|chain| {
            Some(Head {
                group: json_u64(&chain["group"])?,
                size: json_u64(&chain["size"]).filter(|size| *size > 0)?,
                root: chain["root"].as_str()?.to_owned(),
            })
        }));
    }

    /// TL-1: each node of a healed cluster has each of the heads in its chain.
    ///
    /// # Errors
    /// One has another root for that size, or gives none within [`HEAL_LIMIT`].
    pub async fn check(&self, cluster: &TestCluster) -> Result<(), Finding> {
        for head @ Head { group, size, .. } in &self.0 {
            let path = format!("/v1/tamperlock/{group}/consistency?from={size}&to={size}");
            for at in 0..cluster.count() {
                let root = await_root(cluster, at, &path).await?;
                if root != head.root {
                    let why = format!("a node had {head:?}, node{} has {root} there", at + 1);
                    return Err(Finding::new("TL-1", why));
                }
            }
        }
        Ok(())
    }
}

async fn await_root(cluster: &TestCluster, at: usize, path: &str) -> Result<String, Finding> {
    let end = Instant::now() + HEAL_LIMIT;
    while Instant::now() < end {
        let proof = cluster.get_json(at, path).await.unwrap_or_default();
        if let Some(root) = proof["from_root"].as_str() {
            return Ok(root.to_owned());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let why = format!("node{} of a healed cluster does not answer {path}", at + 1);
    Err(Finding::new("LIVE-4", why))
}

/// The quarantines in the text of a node's log, unless a fault has tampered with that node. The log also has those that were too short to be seen.
pub(crate) fn false_alarms(text: &str, node: usize, happened: &[InjectedFault]) -> Vec<Finding> {
    let is_explained = happened.iter().any(|injected| {
        let action = fault::by_name(injected.kind).map(|fault| fault.action);
        matches!(action, Some(Action::EditTree | Action::OddOutcome)) && injected.victims & (1 << node) != 0
    });
    let alarms = text.lines().filter(|line| !is_explained && line.contains(QUARANTINE));
    let finding = |line| Finding::new("ALARM", format!("node{}: {line}", node + 1));
    alarms.map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quarantine_is_a_finding_unless_that_node_was_tampered_with() {
        let text = "a line\nERROR this node's copy goes into quarantine: its files are damaged\n";
        let found = |kind, node| {
            let injected = InjectedFault { kind, node, victims: 1 << node, began_ms: 0, ended_ms: 1 };
            false_alarms(text, 1, &[injected]).len()
        };
        assert_eq!((found("tree-edited", 1), found("odd-outcome", 1)), (0, 0));
        assert_eq!((found("tree-edited", 0), found("node-kill", 1)), (1, 1));
    }
}
