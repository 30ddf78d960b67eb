//! Tests partitions on real nodes: their effect on clients, and how they are split, spread and healed under load.

mod contention;
mod data;
mod differential;
mod leaders;
mod leases;
mod locks;
pub mod order;
mod outage;
mod recovery;
mod restore;
mod retention;
mod shards;
mod spread;
mod tamperlock;
mod transactions;

use crate::support::TIMEOUT;
use crate::support::{cli_at as cli, run_ok};
use mareedb_api::v1::PartitionStatus;
use mareedb_client::{Client, Connection};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::tls;
use std::time::{Duration, Instant};

/// Returns a client that connects only to `node`.
pub fn client_at(node: &Node) -> Client {
    Client::from(Connection::secured(vec![node.grpc()], TIMEOUT / 4, tls::security(node.rest())))
}

/// Polls a node until its partition list satisfies `predicate`, and returns the list. Nodes send no event for these
/// changes.
async fn await_partitions(
    node: &Node,
    description: &str,
    predicate: impl Fn(&[PartitionStatus]) -> bool,
) -> Vec<PartitionStatus> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let list = node
            .get_json("/v1/cluster/partitions")
            .await
            .map(|list| serde_json::from_value::<Vec<PartitionStatus>>(list["partitions"].clone()));
        match list {
            Ok(Ok(list)) if predicate(&list) => return list,
            list => assert!(Instant::now() < deadline, "{description}: {list:?}\n{}", node.log_tail()),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns whether no change is in progress and every partition is led by its preferred leader.
fn are_stable(all: &[PartitionStatus]) -> bool {
    all.iter().all(|it| ["serving", "asleep"].contains(&&*it.state) && it.leader == it.preferred_leader)
}
