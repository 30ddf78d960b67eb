//! TamperLock checks for every round. Each chain head observed on a node must be part of the final chain, and no honest
//! node may be quarantined.

use crate::checks::{Finding, HEAL_TIMEOUT};
use crate::cluster::TestCluster;
use crate::fault::{self, Action};
use crate::gaps::InjectedFault;
use futures::future::try_join_all;
use mareedb_testbed::http::json_u64;
use serde_json::Value;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Part of the message that storaged logs when it quarantines a replica.
pub(crate) const QUARANTINE: &str = "goes into quarantine: ";

/// A chain head observed on a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Head {
    group: u64,
    size: u64,
    root: String,
}

/// The chain heads observed during a round.
#[derive(Debug, Default)]
pub struct Heads(BTreeSet<Head>);

impl Heads {
    /// Samples each node's chain heads once a second for the given time. Samples are discarded while a fault has made a
    /// state machine diverge.
    pub async fn watch(cluster: &TestCluster, time: Duration) -> Heads {
        let (mut heads, deadline) = (Heads::default(), Instant::now() + time);
        while Instant::now() < deadline {
            for at in 0..cluster.count() {
                let is_diverged = || cluster.has_diverged.load(Ordering::Relaxed);
                let was_diverged = is_diverged();
                let status = cluster.get_json(at, "/v1/tamperlock").await;
                heads.add(&status.filter(|_| !was_diverged && !is_diverged()).unwrap_or_default());
            }
            tokio::time::sleep(POLL_INTERVAL.min(deadline.saturating_duration_since(Instant::now()))).await;
        }
        heads
    }

    /// Adds the heads from one node's TamperLock status.
    fn add(&mut self, status: &Value) {
        let chains = status["groups"].as_array().into_iter().flatten();
        self.0.extend(chains.filter_map(|chain| {
            Some(Head {
                group: json_u64(&chain["group"])?,
                size: json_u64(&chain["size"]).filter(|size| *size > 0)?,
                // A gatewayd that has yet to read the policy hides the root from other machines.
                root: chain["root"].as_str().filter(|root| !root.is_empty())?.to_owned(),
            })
        }));
    }

    /// Checks that the chains of every node in the healed cluster contain all observed heads (TL-1).
    ///
    /// # Errors
    /// Returns a finding if a node has a different root at a head's size, or returns no root within [`HEAL_TIMEOUT`].
    pub async fn check(&self, cluster: &TestCluster) -> Result<(), Finding> {
        for head @ Head { group, size, .. } in &self.0 {
            let path = format!("/v1/tamperlock/{group}/consistency?from={size}&to={size}");
            let roots = try_join_all((0..cluster.count()).map(|at| await_root(cluster, at, &path))).await?;
            for (at, root) in roots.into_iter().enumerate() {
                if root != head.root {
                    let reason = format!("observed {head:?}, but node{} has root {root} at that size", at + 1);
                    return Err(Finding::new("TL-1", reason));
                }
            }
        }
        Ok(())
    }
}

async fn await_root(cluster: &TestCluster, at: usize, path: &str) -> Result<String, Finding> {
    let deadline = Instant::now() + HEAL_TIMEOUT;
    while Instant::now() < deadline {
        let proof = cluster.get_json_for_check(at, path).await.unwrap_or_default();
        if let Some(root) = proof["from_root"].as_str() {
            return Ok(root.to_owned());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let reason = format!("no proof after the cluster was healed: {}", cluster.last_response(at));
    Err(Finding::new("LIVE-4", reason))
}

/// Returns a finding for each quarantine in a node's log, unless a fault tampered with that node. Unlike polling, the
/// log also reveals short quarantines.
pub(crate) fn false_alarms(text: &str, node: usize, injected_faults: &[InjectedFault]) -> Vec<Finding> {
    let is_explained = injected_faults.iter().any(|injected| {
        let action = fault::by_name(injected.kind).map(|fault| fault.action);
        matches!(action, Some(Action::EditTree | Action::Diverge)) && injected.victims & (1 << node) != 0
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
        let text = "a line\nERROR this node's replica goes into quarantine: its files are damaged\n";
        let found = |kind, node| {
            let injected = InjectedFault { kind, node, victims: 1 << node, started_ms: 0, ended_ms: 1 };
            false_alarms(text, 1, &[injected]).len()
        };
        assert_eq!((found("tree-edited", 1), found("odd-outcome", 1)), (0, 0));
        assert_eq!((found("tree-edited", 0), found("node-kill", 1)), (1, 1));
    }
}
