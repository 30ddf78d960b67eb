//! Tests that transactions which contend for keys across a boundary neither fail nor starve (TXN-13).

use super::{are_stable, await_partitions, client_at, run_ok};
use crate::support::{TIMEOUT, TestCluster, healthy_three};
use futures::future::{join, join_all};
use http::Method;
use mareedb_client::prefix;
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::{Client, json_u64};
use serde_json::{Value, json};
use std::cell::Cell;
use std::collections::BTreeSet;
use tokio::time::timeout;

/// Returns three nodes with a boundary between "ready/" and "running/".
async fn split_cluster() -> TestCluster {
    let testbed = healthy_three().await;
    let node = &testbed.cluster.nodes[0];
    run_ok(node, &["partition", "split", "running/"]);
    await_partitions(node, "the split", |all| all.len() == 2 && are_stable(all)).await;
    testbed
}

/// Sends a transaction once. The Rust client would hide a failure by retrying.
async fn transact(client: &mut Client, txn: &Value) -> Value {
    // Large transactions run one after another, so on a busy machine the last one waits for seconds.
    let response =
        client.request(Method::POST, "/v1/txn?encoding=utf8&timeout_ms=30000", &[], txn.to_string().into(), TIMEOUT);
    let response = response.await.unwrap();
    assert_eq!(response.status, 200, "TXN-13: {}", response.json());
    response.json()
}

fn take(from: &str, to: &str) -> Value {
    json!({"success": [{"take": {"prefix": from, "to": to, "ttl_ms": 600_000, "put_back": true}}]})
}

/// Runs 4 producers and 32 workers until `jobs` are done. Returns each worker's jobs with the revisions of their takes.
async fn run_queue(nodes: &[Node], jobs: usize) -> Vec<Vec<(String, u64)>> {
    let done = Cell::new(0);
    let produce = async |number: usize| {
        let mut client = nodes[number % 3].client();
        for batch in 0..jobs / 16 {
            let put = |job| json!({"put": {"key": format!("ready/{batch:06}-{number}-{job}"), "value": "job"}});
            transact(&mut client, &json!({"success": Vec::from_iter((0..4).map(put))})).await;
        }
    };
    let work = async |number: usize| {
        let (mut client, mut taken) = (nodes[number % 3].client(), Vec::new());
        while done.get() < jobs {
            let response = transact(&mut client, &take("ready/", "running/")).await;
            let Some(key) = response["results"][0]["take"]["moved_to"].as_str() else { continue };
            let deleted = transact(&mut client, &json!({"success": [{"delete": {"key": key}}]})).await;
            assert_eq!(deleted["results"][0]["delete"]["deleted"], true);
            taken.push((key.to_owned(), json_u64(&response["revision"]).unwrap()));
            done.set(done.get() + 1);
        }
        taken
    };
    let all = join(join_all((0..4).map(|it| Box::pin(produce(it)))), join_all((0..32).map(|it| Box::pin(work(it)))));
    timeout(2 * TIMEOUT, all).await.expect("each job should be taken").1
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn txn_13_the_workers_of_a_queue_share_their_commits_and_get_each_job_once() {
    const JOBS: usize = 320;
    let testbed = split_cluster().await;
    let workers = run_queue(&testbed.cluster.nodes, JOBS).await;
    assert!(workers.iter().all(|taken| !taken.is_empty()), "TXN-13: a worker has starved: {workers:?}");
    let (jobs, revisions): (BTreeSet<String>, BTreeSet<u64>) = workers.into_iter().flatten().unzip();
    assert_eq!((jobs.len(), revisions.len()), (JOBS, JOBS));
    // The members of a series have consecutive revisions.
    let commits = revisions.iter().filter(|revision| !revisions.contains(&(*revision - 1))).count();
    assert!(commits <= JOBS / 3, "{commits}");
    assert_eq!(client_at(&testbed.cluster.nodes[0]).count(prefix("")).await.unwrap(), 0);
    run_ok(&testbed.cluster.nodes[1], &["tamperlock", "verify"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn txn_13_no_kind_of_contender_starves() {
    const ROUNDS: usize = 3;
    let testbed = split_cluster().await;
    let (nodes, client) = (&testbed.cluster.nodes, client_at(&testbed.cluster.nodes[0]));
    for job in ["ready/1", "ready/2", "running/3"] {
        client.put(job, "job").await.unwrap();
    }
    // A series has no capacity for this job, or for the large write.
    let large = "v".repeat(130_000);
    client.put("running/4", large.clone()).await.unwrap();
    let put = |key, value: &str| json!({"put": {"key": key, "value": value}});
    let (exists, count) = (
        json!({"key": "z", "target": "version", "op": ">", "value": 0}),
        |prefix| json!({"count": {"prefix": prefix}}),
    );
    let kinds = [
        json!({"success": [{"take": {"prefix": "ready/", "to": "running/", "order": "oldest"}}]}),
        json!({"success": [{"take": {"prefix": "running/", "to": "ready/", "order": "oldest"}}]}),
        json!({"success": [put("a", "1"), put("z", "1")]}),
        json!({"compare": [exists], "success": [put("z", "2"), put("a", "2")], "failure": [count("r")]}),
        json!({"success": [put("a", &large), put("z", "3")]}),
        json!({"success": [count("")]}),
        json!({"success": [put("z", "4")]}),
    ];
    // Every client keeps contending until the slowest has had its turns.
    let (clients, finished) = (2 * kinds.len(), Cell::new(0));
    let contend = async |number: usize| {
        let (mut client, mut rounds) = (nodes[number % 3].client(), 0);
        while finished.get() < clients {
            transact(&mut client, &kinds[number % kinds.len()]).await;
            rounds += 1;
            finished.set(finished.get() + usize::from(rounds == ROUNDS));
        }
    };
    timeout(TIMEOUT, join_all((0..clients).map(|number| Box::pin(contend(number))))).await.expect("TXN-13");
    assert_eq!(client.count(prefix("r")).await.unwrap(), 4);
}
