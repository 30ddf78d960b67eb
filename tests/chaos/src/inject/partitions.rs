//! Splits and moves partitions (PART-1 to PART-7) while daemons or nodes are killed.

use super::ActiveFault;
use crate::cluster::TestCluster;
use bytes::Bytes;
use http::Method;
use mareedb_api::v1::PartitionStatus;
use mareedb_testbed::cluster::DAEMONS;
use mareedb_testbed::http::percent_encode;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_millis(2500);
/// Time allowed for a split before a round. It may have to wait for a move, which includes a snapshot and a seal.
const SETUP_TIMEOUT: Duration = Duration::from_secs(15);
/// Time allowed for the response to a request that has timed out on the node.
const RESPONSE_MARGIN: Duration = Duration::from_millis(500);

/// Requests a partition change. Succeeds if the node reports it as started or complete.
async fn request_change(cluster: &TestCluster, at: usize, request: &str, timeout: Duration) -> Result<(), String> {
    let mut client = cluster.node(at).client();
    let path = format!("/v1/cluster/partitions/{request}&timeout_ms={}", timeout.as_millis());
    let response = client.request(Method::POST, &path, &[], Bytes::new(), timeout + RESPONSE_MARGIN);
    match response.await {
        Ok(response) if response.status == 200 => Ok(()),
        Ok(response) => Err(format!("{} {}", response.status, String::from_utf8_lossy(&response.body))),
        Err(error) => Err(format!("{error:?}")),
    }
}

fn split(boundary: &str) -> String {
    format!("split?key={}", percent_encode(boundary))
}

/// Splits a partition of a healthy cluster before a round.
pub(crate) async fn split_at(cluster: &TestCluster, boundary: &str) -> Result<(), String> {
    let mut errors = Vec::new();
    for at in 0..cluster.count() {
        match request_change(cluster, at, &split(boundary), SETUP_TIMEOUT).await {
            Ok(()) => return Ok(()),
            Err(error) => errors.push(error),
        }
    }
    Err(format!("no node accepted the split at {boundary}:\n{}", errors.join("\n")))
}

impl ActiveFault<'_> {
    /// Requests a partition change through a node other than the fault's target.
    async fn request_change(&self, request: &str) -> bool {
        request_change(self.cluster, (self.node + 1) % self.cluster.count(), request, REQUEST_TIMEOUT).await.is_ok()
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
