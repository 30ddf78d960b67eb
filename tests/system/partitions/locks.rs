//! Tests that locks work wherever the partition boundaries are.

use super::{are_stable, await_partitions, client_at, run_ok};
use crate::support::{TIMEOUT, healthy, healthy_three, test_cluster};
use futures::future::join_all;
use mareedb_client::prefix;
use std::cell::RefCell;
use std::time::Duration;
use tokio::time::timeout;

/// LEASE-5
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_whose_queue_spans_partitions_has_increasing_tokens_and_fences_writes() {
    let testbed = healthy_three().await;
    let nodes = &testbed.cluster.nodes;
    let (clients, mut leases) = (Vec::from_iter(nodes.iter().map(client_at)), Vec::new());
    for number in 0..6 {
        leases.push(clients[number % 3].lease(TIMEOUT).await.unwrap());
    }
    let held = clients[0].lock("job", &leases[0]).await.unwrap();
    let mut queue = clients[0].watch(prefix("job/")).await.unwrap();
    let split_during_the_wait = async {
        queue.changes().await.unwrap();
        let [second, fourth] = [2, 4].map(|at| format!("job/{}", leases[at].id()));
        run_ok(&nodes[1], &["partition", "split", &second, &fourth]);
        assert!(held.clone().release().await.unwrap());
    };
    let both = async { tokio::join!(clients[1].lock("job", &leases[5]), split_during_the_wait) };
    let waited = timeout(TIMEOUT, Box::pin(both)).await.expect("the lock request should return").0.unwrap();
    assert!(waited.token() > held.token());
    assert!(!clients[0].txn().when(held.is_held()).put("z", "fenced").await.unwrap().succeeded);
    assert!(waited.release().await.unwrap());

    let tokens = RefCell::new(Vec::new());
    let contend = async |number: usize| {
        let client = &clients[number % 3];
        for _ in 0..3 {
            let lock = client.lock("job", &leases[number]).await.unwrap();
            tokens.borrow_mut().push(lock.token());
            assert!(client.txn().when(lock.is_held()).put("z", "v").await.unwrap().succeeded);
            assert!(lock.release().await.unwrap());
        }
    };
    timeout(TIMEOUT, join_all((0..6).map(|number| Box::pin(contend(number))))).await.unwrap();
    let tokens = tokens.into_inner();
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    assert_eq!(clients[0].get("z").await.unwrap().unwrap().version, 18);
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
