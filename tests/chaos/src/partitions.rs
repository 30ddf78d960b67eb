//! `cargo chaos --partitions`: a cluster whose partitions have three replicas each, and are split and moved.

use crate::cluster::TestCluster;
use crate::judge::{Finding, HEAL_LIMIT};
use mareedb_api::v1::PartitionStatus;
use std::time::{Duration, Instant};

/// Lines for `[cluster]`. Nodes that a fault keeps down are away for so long that their replicas are made anew.
pub(crate) const SETTINGS: [&str; 2] = ["placement = \"spread\"", "heal_after_ms = 2000"];
/// Replicas of each partition.
pub(crate) const REPLICAS: usize = 3;
/// A cluster serves for so many rounds: each adds partitions, and none are merged.
pub(crate) const ROUNDS: u64 = 5;
/// A node shows the digests of so many groups. Seals compare the others.
pub(crate) const DIGESTS_SHOWN: usize = 32;

impl TestCluster {
    /// The partitions as a node shows them.
    pub(crate) async fn partitions(&self, at: usize) -> Option<Vec<PartitionStatus>> {
        let mut list = self.get_json(at, "/v1/cluster/partitions").await?;
        serde_json::from_value(list["partitions"].take()).ok()
    }

    /// LIVE-4: waits until no partition is being split or moved, and each has its replicas on members.
    pub(crate) async fn await_partitions_at_rest(&self) -> Result<(), Finding> {
        let (end, names) = (Instant::now() + HEAL_LIMIT, self.names());
        let is_at_rest = |it: &PartitionStatus| {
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
            let busy = all.as_ref().map(|all| all.iter().find(|it| !is_at_rest(it)));
            if busy == Some(None) {
                return Ok(());
            }
            if Instant::now() > end {
                return Err(Finding::new("LIVE-4", format!("a partition does not come to rest: {busy:?}")));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}
