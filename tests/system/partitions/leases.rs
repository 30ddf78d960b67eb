//! Tests that a lease with keys in several partitions ends at one point for all of them.

use super::{client_at, run_ok};
use crate::support::{TIMEOUT, healthy, test_cluster};
use mareedb_client::prefix;
use mareedb_testbed::cluster::Node;
use tokio::time::timeout;

/// Grants a lease that nothing renews.
pub(super) fn grant(node: &Node, ttl: &str) -> String {
    run_ok(node, &["lease", "grant", ttl]).split_whitespace().find(|word| word.len() > 12).unwrap().to_owned()
}

/// Attaches a key to a lease, and returns the HTTP status.
pub(super) async fn put_with(node: &Node, key: &str, lease: &str) -> u16 {
    node.client().put(&format!("{key}?lease={lease}"), b"old").await.unwrap().status.as_u16()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_8_an_expired_holder_cannot_touch_the_key_of_its_successor() {
    let testbed = healthy(test_cluster(1, "")).await;
    let (node, client) = (&testbed.cluster.nodes[0], client_at(&testbed.cluster.nodes[0]));
    run_ok(node, &["partition", "split", "service/"]);
    let (successor, old) = (client.lease(TIMEOUT).await.unwrap(), grant(node, "3s"));
    for key in [&format!("leader/{old}"), "service/primary", "service/worker"] {
        assert_eq!(put_with(node, key, &old).await, 200);
    }
    let mut watch = client.watch(prefix("service/worker")).await.unwrap();

    let _lock = timeout(TIMEOUT, client.lock("leader", &successor)).await.unwrap().unwrap();
    client.put("service/primary", "new").lease(&successor).await.unwrap();
    assert_eq!(put_with(node, "service/primary", &old).await, 404, "LEASE-8");
    assert!(timeout(TIMEOUT, watch.changes()).await.unwrap().unwrap()[0].expired);
    assert_eq!(client.get("service/primary").await.unwrap().unwrap().value, "new");
}
