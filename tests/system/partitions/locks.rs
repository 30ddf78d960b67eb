//! Tests that locks work in any partition, and are rejected if a partition boundary would let two holders get the same
//! token.

use super::{are_stable, await_partitions, client_at, run_ok};
use crate::support::{TIMEOUT, healthy, healthy_three, test_cluster};
use mareedb_api::ErrorCode;
use mareedb_client::prefix;
use std::time::Duration;
use tokio::time::timeout;

/// LEASE-5
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_whose_queue_spans_partitions_is_rejected() {
    let testbed = healthy_three().await;
    let nodes = &testbed.cluster.nodes;
    let (client, other) = (client_at(&nodes[0]), client_at(&nodes[1]));
    let first = client.lease(Duration::from_secs(60)).await.unwrap();
    let second = other.lease(Duration::from_secs(60)).await.unwrap();
    let held = client.lock("job", &first).await.unwrap();
    let mut queue = client.watch(prefix("job/")).await.unwrap();

    let split_during_the_wait = async {
        queue.changes().await.unwrap();
        run_ok(&nodes[1], &["partition", "split", "job/5"]);
        assert!(held.release().await.unwrap());
    };
    let both = async { tokio::join!(other.lock("job", &second), split_during_the_wait) };
    let (waited, ()) = timeout(TIMEOUT, both).await.expect("the lock request should return");
    let rejected = waited.map(|lock| lock.token()).unwrap_err();
    assert_eq!(rejected.code(), Some(ErrorCode::TxnSpansPartitions), "{rejected}");
    second.revoke().await.unwrap();

    let rejected = other.lock("job", &first).await.map(|lock| lock.token()).unwrap_err();
    assert!(rejected.to_string().contains("cannot be used as a lock name"), "{rejected}");
    assert_eq!(other.count(prefix("job/")).await.unwrap(), 0, "a rejected request should not be queued");

    for name in ["before", "later"] {
        let lock = other.lock(name, &first).await.unwrap();
        let token = lock.token();
        assert!(lock.release().await.unwrap());
        assert!(client.lock(name, &first).await.unwrap().token() > token);
    }
}

/// LEASE-5
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_by_size_keeps_the_queue_of_a_lock_together() {
    let testbed = test_cluster(1, "");
    testbed.cluster.nodes[0].add_setting("cluster", "split_bytes = 100000").unwrap();
    let testbed = healthy(testbed).await;
    let node = &testbed.cluster.nodes[0];
    assert!(crate::support::run(node, &["partition", "split", "g", ""], 1).contains("nothing was split"));
    let (client, mut leases) = (client_at(node), Vec::new());
    // The middle of the data lies between the second and the third key of the queue.
    for _ in 0..3 {
        let lease = client.lease(Duration::from_secs(60)).await.unwrap();
        let put = node.client().put(&format!("job/{0}?lease={0}", lease.id()), &[7; 30_000]).await;
        assert_eq!(put.unwrap().status, 200);
        leases.push(lease);
    }
    client.put("later", vec![7; 20_000]).await.unwrap();
    await_partitions(node, "a split", |all| all.len() == 2 && are_stable(all)).await;
    // The last key can also be split off if it holds most of the bytes.
    client.put("z", vec![7; 90_000]).await.unwrap();
    await_partitions(node, "another split", |all| all.len() == 3 && all[2].start == "z").await;
    client.lock("job", &leases[0]).await.unwrap();
}
