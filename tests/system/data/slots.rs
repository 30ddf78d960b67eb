//! Tests that the limit on idempotency keys does not limit the Rust client's writes.

use super::cluster;

/// ONCE-3
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_client_makes_more_writes_than_the_cluster_retains_idempotency_keys() {
    let (_testbed, db) = cluster(1, "[limits]\nidempotency_keys_max = 16\n").await;
    let writer = async || {
        for _ in 0..20 {
            db.put("k", "put").await.unwrap();
            db.txn().put("k", "txn").await.unwrap();
            db.delete("other").await.unwrap();
            db.delete_range(mareedb_client::prefix("other/")).await.unwrap();
        }
    };
    tokio::join!(writer(), writer(), writer());
    assert_eq!(db.get("k").await.unwrap().unwrap().version, 120);
}
