//! Support for `cargo chaos --partitions`, which splits and moves partitions with three replicas each.

use crate::checks::{Finding, HEAL_TIMEOUT};
use crate::cluster::TestCluster;
use mareedb_api::v1::PartitionStatus;
use std::time::{Duration, Instant};

/// Number of replicas per partition.
pub(crate) const REPLICAS: usize = 3;
/// Number of rounds before the cluster is replaced. Each round adds partitions, and they are never merged.
pub(crate) const ROUNDS: u64 = 5;
/// Number of groups for which a node reports digests. The others are compared by the last round's seal.
pub(crate) const DIGESTS_SHOWN: usize = 32;

/// Returns the settings for the `[cluster]` section. Replicas are recreated elsewhere while a fault keeps their node
/// down. With much data, only the longest faults cause that, or the cluster would do little else.
pub(crate) fn settings(fill_mb: u32) -> String {
    format!("placement = \"spread\"\nheal_after_ms = {}", (u64::from(fill_mb) * 8).max(2000))
}

/// Returns whether a partition is neither being split nor moved, and has all its replicas.
pub(crate) fn is_settled(partition: &PartitionStatus) -> bool {
    ["serving", "asleep"].contains(&&*partition.state)
        && partition.voters.len() == REPLICAS
        && partition.failures_tolerated == 1
}

impl TestCluster {
    /// Returns the partitions as reported by one node.
    pub(crate) async fn partitions(&self, at: usize) -> Option<Vec<PartitionStatus>> {
        let mut list = self.get_json_for_check(at, "/v1/cluster/partitions").await?;
        serde_json::from_value(list["partitions"].take()).ok()
    }

    /// Waits until no partition is being split or moved, and each has all its replicas on current members (LIVE-4).
    pub(crate) async fn await_partitions_settled(&self) -> Result<(), Finding> {
        let (mut deadline, names) = (self.copy_deadline(self.deadline_after_faults(HEAL_TIMEOUT)), self.names());
        let is_placed = |it: &PartitionStatus| is_settled(it) && it.voters.iter().all(|voter| names.contains(voter));
        if !self.has_partitions {
            return Ok(());
        }
        loop {
            let all = self.partitions(0).await;
            let busy = all.as_ref().map(|all| all.iter().find(|it| !is_placed(it)));
            if busy == Some(None) {
                return Ok(());
            }
            if let Some(all) = all.as_ref().filter(|_| self.is_filled()) {
                deadline.observe_unsettled(all.iter().filter(|it| !is_placed(it)).count(), Instant::now());
            }
            if deadline.has_passed(self) {
                let last = busy.map_or_else(|| self.last_response(0), |busy| format!("{busy:?}"));
                return Err(Finding::new("LIVE-4", format!("timed out waiting for a partition to settle: {last}")));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}
