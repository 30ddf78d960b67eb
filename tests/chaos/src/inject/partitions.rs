//! Splits and moves partitions (PART-1 to PART-7) while daemons or nodes are killed.

use super::ActiveFault;
use crate::cluster::TestCluster;
use bytes::Bytes;
use http::Method;
use mareedb_api::v1::PartitionStatus;
use mareedb_testbed::cluster::DAEMONS;
use mareedb_testbed::http::percent_encode;
use std::time::Duration;

const REQUEST_LIMIT: Duration = Duration::from_secs(3);

/// Requests a partition change. Returns whether the node reported it as started or complete.
async fn ask(cluster: &TestCluster, at: usize, request: &str) -> bool {
    let mut client = cluster.node(at).client();
    let path = format!("/v1/cluster/partitions/{request}&timeout_ms=2500");
    let answer = client.request(Method::POST, &path, &[], Bytes::new(), REQUEST_LIMIT);
    answer.await.is_ok_and(|answer| answer.status == 200)
}

fn split(border: &str) -> String {
    format!("split?key={}", percent_encode(border))
}

/// Splits a partition of a healthy cluster before a round.
pub(crate) async fn split_at(cluster: &TestCluster, border: &str) -> Result<(), String> {
    for at in 0..cluster.count() {
        if ask(cluster, at, &split(border)).await {
            return Ok(());
        }
    }
    Err(format!("no node accepted the split at {border}"))
}

impl ActiveFault<'_> {
    /// Requests a partition change through a node other than the fault's target.
    async fn ask(&self, request: &str) -> bool {
        ask(self.cluster, (self.node + 1) % self.cluster.count(), request).await
    }

    /// Requests a partition change. After the fault's duration, may kill the target node or one of its daemons.
    async fn ask_and_kill(&mut self, request: &str) -> Option<u64> {
        let (draw, daemon) = (self.random.below(100), *self.random.pick(&DAEMONS));
        let killed = async {
            self.wait_for_end().await;
            match draw {
                0..35 => self.kill(daemon).await,
                35..50 => self.kill_nodes(&[self.node]).await,
                _ => None,
            }
        };
        let (is_done, victims) = tokio::join!(self.ask(request), killed);
        victims.or(is_done.then_some(0))
    }

    async fn draw_partition(&mut self) -> Option<PartitionStatus> {
        let all = self.cluster.partitions(self.node).await?;
        let serving: Vec<_> = all.into_iter().filter(|it| !it.voters.is_empty()).collect();
        (!serving.is_empty()).then(|| self.random.pick(&serving).clone())
    }

    pub(super) async fn split_partition(&mut self) -> Option<u64> {
        let border = self.workload.draw_border(&mut self.random);
        self.ask_and_kill(&split(&border)).await
    }

    pub(super) async fn move_replica(&mut self) -> Option<u64> {
        let PartitionStatus { id, voters, .. } = self.draw_partition().await?;
        let to = self.cluster.names().into_iter().find(|name| !voters.contains(name))?;
        let from = self.random.pick(&voters);
        self.ask_and_kill(&format!("move?id={id}&from={from}&to={to}")).await
    }

    pub(super) async fn move_leader(&mut self) -> Option<u64> {
        let PartitionStatus { id, voters, .. } = self.draw_partition().await?;
        let leader = self.random.pick(&voters);
        self.ask(&format!("move?id={id}&leader={leader}")).await.then_some(0)
    }
}
