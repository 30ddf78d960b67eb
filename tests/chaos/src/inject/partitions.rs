//! Splits and moves partitions (PART-1 to PART-7) while daemons or nodes are killed.

use super::ActiveFault;
use crate::checks::HEAL_TIMEOUT;
use crate::cluster::{TestCluster, describe};
use crate::partitions::is_settled;
use bytes::Bytes;
use http::Method;
use mareedb_api::v1::PartitionStatus;
use mareedb_testbed::cluster::DAEMONS;
use mareedb_testbed::http::percent_encode;
use std::time::{Duration, Instant};

const REQUEST_TIMEOUT: Duration = Duration::from_millis(2500);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Time allowed for the response to a request that has timed out on the node.
const RESPONSE_MARGIN: Duration = Duration::from_millis(500);

/// Requests a partition change. Returns whether the node reports it as started or complete.
async fn request_change(cluster: &TestCluster, at: usize, request: &str) -> bool {
    let mut client = cluster.node(at).client();
    let path = format!("/v1/cluster/partitions/{request}&timeout_ms={}", REQUEST_TIMEOUT.as_millis());
    let result = client.request(Method::POST, &path, &[], Bytes::new(), REQUEST_TIMEOUT + RESPONSE_MARGIN).await;
    let is_accepted = result.as_ref().is_ok_and(|response| response.status == 200);
    if !is_accepted {
        cluster.record_response(at, &format!("POST {path}"), &describe(&result));
    }
    is_accepted
}

fn split(boundary: &str) -> String {
    format!("split?key={}", percent_encode(boundary))
}

/// Returns whether two lists of the partitions show that a move or another split was in progress between them.
fn was_changing(before: &[PartitionStatus], after: &[PartitionStatus]) -> bool {
    let has_moved = before.iter().any(|old| after.iter().any(|new| new.id == old.id && new.voters != old.voters));
    has_moved || !before.iter().chain(after).all(is_settled)
}

/// Splits a partition of a healthy cluster before a round. The split may take longer than [`REQUEST_TIMEOUT`] only for
/// as long as the partitions are seen to change.
pub(crate) async fn split_at(cluster: &TestCluster, boundary: &str) -> Result<(), String> {
    let mut settled_at = Instant::now();
    let mut deadline = cluster.copy_deadline(settled_at + HEAL_TIMEOUT);
    loop {
        let before = cluster.partitions(0).await.unwrap_or_default();
        if request_change(cluster, 0, &split(boundary)).await {
            return Ok(());
        }
        let (response, after) = (cluster.last_response(0), cluster.partitions(0).await.unwrap_or_default());
        if was_changing(&before, &after) {
            settled_at = Instant::now();
        }
        if settled_at.elapsed() >= REQUEST_TIMEOUT || deadline.has_passed(cluster) {
            return Err(format!("cannot split a healthy cluster: {response}; the partitions are {after:?}"));
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

impl ActiveFault<'_> {
    /// Requests a partition change through a node other than the fault's target.
    async fn request_change(&self, request: &str) -> bool {
        request_change(self.cluster, (self.node + 1) % self.cluster.count(), request).await
    }

    /// Requests a partition change. After the fault's duration, may kill the target node or one of its daemons.
    async fn request_change_and_kill(&mut self, request: &str) -> Option<u64> {
        let (roll, daemon) = (self.random.below(100), *self.random.pick(&DAEMONS));
        let killed = async {
            self.wait_for_end().await;
            match roll {
                0..35 => self.kill(daemon).await,
                35..50 => self.kill_nodes(&[self.node]).await,
                _ => None,
            }
        };
        let (is_done, victims) = tokio::join!(self.request_change(request), killed);
        victims.or(is_done.then_some(0))
    }

    async fn pick_partition(&mut self) -> Option<PartitionStatus> {
        let all = self.cluster.partitions(self.node).await?;
        let serving: Vec<_> = all.into_iter().filter(|it| !it.voters.is_empty()).collect();
        (!serving.is_empty()).then(|| self.random.pick(&serving).clone())
    }

    pub(super) async fn split_partition(&mut self) -> Option<u64> {
        let boundary = self.workload.pick_boundary(&mut self.random);
        self.request_change_and_kill(&split(&boundary)).await
    }

    pub(super) async fn move_replica(&mut self) -> Option<u64> {
        let PartitionStatus { id, voters, .. } = self.pick_partition().await?;
        let to = self.cluster.names().into_iter().find(|name| !voters.contains(name))?;
        let from = self.random.pick(&voters);
        self.request_change_and_kill(&format!("move?id={id}&from={from}&to={to}")).await
    }

    pub(super) async fn move_leader(&mut self) -> Option<u64> {
        let PartitionStatus { id, voters, .. } = self.pick_partition().await?;
        let leader = self.random.pick(&voters);
        self.request_change(&format!("move?id={id}&leader={leader}")).await.then_some(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_of_the_partitions_excuses_a_slow_split() {
        let list = |state: &str, third: &str| {
            let voters = ["node1", "node2", third].map(String::from).into();
            [PartitionStatus { state: state.into(), voters, failures_tolerated: 1, ..PartitionStatus::default() }]
        };
        assert!(!was_changing(&list("asleep", "node3"), &list("serving", "node3")));
        assert!(!was_changing(&[], &[]));
        assert!(was_changing(&list("serving", "node3"), &list("moving", "node3")));
        assert!(was_changing(&list("serving", "node3"), &list("serving", "node4")));
    }
}
