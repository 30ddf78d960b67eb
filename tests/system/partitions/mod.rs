//! Partitions on real nodes: what clients see of them, and how they are split, spread and healed under load.

mod data;
mod locks;
mod older_clients;
mod recovery;
mod spread;
mod tamperlock;

use crate::support::PATIENCE;
use crate::support::{cli_at as cli, done};
use mareedb_api::v1::PartitionStatus;
use mareedb_client::{Client, Connection};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::tls;
use std::time::{Duration, Instant};

/// A client that asks this node alone.
fn client_at(node: &Node) -> Client {
    Client::from(Connection::secured(vec![node.grpc()], PATIENCE / 4, tls::security(node.rest())))
}

/// Waits until the partitions are so, as a node shows them. Nodes send no event of that.
async fn await_partitions(node: &Node, what: &str, is_so: impl Fn(&[PartitionStatus]) -> bool) -> Vec<PartitionStatus> {
    let end = Instant::now() + PATIENCE;
    loop {
        let list = node
            .get_json("/v1/cluster/partitions")
            .await
            .map(|list| serde_json::from_value::<Vec<PartitionStatus>>(list["partitions"].clone()));
        match list {
            Ok(Ok(list)) if is_so(&list) => return list,
            list => assert!(Instant::now() < end, "{what}: {list:?}\n{}", node.log_tail()),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Whether nothing is under way, and each partition is led by the node that is to lead it.
fn are_at_rest(all: &[PartitionStatus]) -> bool {
    all.iter().all(|it| ["serving", "asleep"].contains(&&*it.state) && it.leader == it.preferred_leader)
}
