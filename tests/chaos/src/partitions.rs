//! Support for `cargo chaos --partitions`, which splits and moves partitions with three replicas each.

use crate::checks::{Finding, HEAL_TIMEOUT};
use crate::cluster::TestCluster;
use mareedb_api::v1::PartitionStatus;
use std::time::{Duration, Instant};

/// Settings for the `[cluster]` section. `heal_after_ms` is short enough that replicas are recreated elsewhere while a
/// fault keeps their node down.
pub(crate) const SETTINGS: [&str; 2] = ["placement = \"spread\"", "heal_after_ms = 2000"];
/// Number of replicas per partition.
pub(crate) const REPLICAS: usize = 3;
/// Number of rounds before the cluster is replaced. Each round adds partitions, and they are never merged.
pub(crate) const ROUNDS: u64 = 5;
/// Number of groups for which a node reports digests. The other groups are compared by seals.
pub(crate) const DIGESTS_SHOWN: usize = 32;

impl TestCluster {
    /// Returns the partitions as reported by one node.
    pub(crate) async fn partitions(&self, at: usize) -> Option<Vec<PartitionStatus>> {
        let mut list = self.get_json(at, "/v1/cluster/partitions").await?;
        serde_json::from_value(list["partitions"].take()).ok()
    }

    /// Waits until no partition is being split or moved, and each has all its replicas on current members (LIVE-4).
    pub(crate) async fn await_partitions_settled(&self) -> Result<(), Finding> {
        let (deadline, names) = (self.deadline_after_faults(HEAL_TIMEOUT), self.names());
        let is_settled = |it: &PartitionStatus| {
            ["serving", "asleep"].contains(&&*it.state)
                && it.voters.len() == REPLICAS
                && it.failures_tolerated == 1
                && it.voters.iter().all(|voter| names.contains(voter))
        };
        if !self.has_partitions {
            return Ok(());
        }
        loop {
            let all = self.partitions(0).await;
            let busy = all.as_ref().map(|all| all.iter().find(|it| !is_settled(it)));
            if busy == Some(None) {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(Finding::new("LIVE-4", format!("timed out waiting for a partition to settle: {busy:?}")));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}
