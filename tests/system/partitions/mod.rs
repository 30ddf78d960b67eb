//! Tests partitions on real nodes: their effect on clients, and how they are split, spread and healed under load.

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

/// Returns a client that connects only to `node`.
fn client_at(node: &Node) -> Client {
    Client::from(Connection::secured(vec![node.grpc()], PATIENCE / 4, tls::security(node.rest())))
}

/// Polls a node until its partition list satisfies `predicate`, and returns the list. Nodes send no event for these
/// changes.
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

/// Returns whether no change is in progress and every partition is led by its preferred leader.
fn are_at_rest(all: &[PartitionStatus]) -> bool {
    all.iter().all(|it| ["serving", "asleep"].contains(&&*it.state) && it.leader == it.preferred_leader)
}
