//! Tests that a lease with keys in several partitions ends at one point for all of them.

use super::{client_at, run_ok};
use crate::support::{TIMEOUT, healthy, test_cluster};
use mareedb_client::prefix;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::json_u64;
use std::time::Duration;
use tokio::time::{interval, timeout};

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

/// Revokes a lease, and returns whether it had adopters. Only then does its key `a/LEASE` outlast the first entry.
async fn revoke_had_adopters(node: &Node, lease: &str) -> bool {
    let (mut client, path) = (node.client(), format!("/v1/leases/{lease}"));
    let revoked = client.request(http::Method::DELETE, &path, &[], Default::default(), TIMEOUT).await.unwrap();
    let path = format!("/v1/kv/a/{lease}?revision={}", json_u64(&revoked.json()["revision"]).unwrap());
    let read = client.request(http::Method::GET, &path, &[], Default::default(), TIMEOUT).await.unwrap();
    assert!(read.status == 200 || read.status == 404, "{read:?}");
    read.status == 200
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn lease_10_an_adopter_is_dropped_only_while_it_has_no_keys() {
    let testbed = healthy(test_cluster(1, "")).await;
    let (node, client) = (&testbed.cluster.nodes[0], client_at(&testbed.cluster.nodes[0]));
    run_ok(node, &["partition", "split", "m"]);
    let leases = [(); 24].map(|()| grant(node, "10m"));
    let [kept, reused, early, probes @ ..] = &leases;
    for lease in &leases {
        assert_eq!(put_with(node, &format!("a/{lease}"), lease).await, 200);
        assert_eq!(put_with(node, &format!("x/{lease}"), lease).await, 200);
        if lease == early {
            assert!(revoke_had_adopters(node, early).await);
        } else if lease != kept {
            assert!(client.delete(format!("x/{lease}")).await.unwrap());
        }
    }

    // Only its revocation shows the adopters of a lease, so each poll consumes one.
    let (mut probes, mut polls) = (probes.iter(), interval(Duration::from_secs(3)));
    while revoke_had_adopters(node, probes.next().expect("the adopter should have been dropped")).await {
        polls.tick().await;
    }
    assert_eq!(put_with(node, "x/again", reused).await, 200);
    for lease in [kept, reused] {
        assert!(revoke_had_adopters(node, lease).await, "LEASE-10");
    }
    assert_eq!(client.count(prefix("x/")).await.unwrap(), 0, "LEASE-11");
}
