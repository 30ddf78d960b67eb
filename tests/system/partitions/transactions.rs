//! Tests each kind of request across partition boundaries, also under contention and while its gateway is killed.

use super::{client_at, run_ok};
use crate::support::{
    TIMEOUT, TestCluster, healthy, healthy_three, poll_until, put_file, server_with_faults, test_cluster,
    test_cluster_of,
};
use futures::future::join_all;
use mareedb_api::v1::op::Op;
use mareedb_api::v1::op_result::Result as OpResult;
use mareedb_api::{ErrorCode, v1};
use mareedb_client::{Client, Watch, compare, prefix};
use mareedb_testbed::tls::Protection;
use nix::sys::signal::Signal;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::timeout;

/// Starts the nodes, and splits the keys at `boundaries`.
async fn split_at(testbed: TestCluster, boundaries: &[&str]) -> TestCluster {
    let testbed = healthy(testbed).await;
    run_ok(&testbed.cluster.nodes[0], &[&["partition", "split"][..], boundaries].concat());
    testbed
}

fn get(key: &'static str) -> Op {
    Op::Get(v1::op::Get { key: key.into(), ..Default::default() })
}

fn results(response: v1::TxnResponse) -> Vec<OpResult> {
    response.results.into_iter().filter_map(|result| result.result).collect()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

async fn all_keys(client: &Client) -> Vec<String> {
    client.list(prefix("")).await.unwrap().items.iter().map(|item| text(&item.key)).collect()
}

/// Returns the changes of the next revision, with `+` before a key that was put and `-` before one that was deleted.
async fn next_changes(watch: &mut Watch) -> (Vec<String>, v1::Change) {
    let changes = timeout(TIMEOUT, watch.changes()).await.expect("a key should change").unwrap();
    assert!(changes.iter().all(|it| (it.revision, it.expired) == (changes[0].revision, changes[0].expired)));
    let name = |it: &v1::Change| format!("{}{}", if it.item.is_some() { '+' } else { '-' }, text(&it.key));
    (changes.iter().map(name).collect::<BTreeSet<_>>().into_iter().collect(), changes[0].clone())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn txn_1_comparisons_branches_and_ranges_span_partitions_at_one_revision() {
    let testbed = split_at(test_cluster(1, "").protected_by(Protection::Users), &["m", "t"]).await;
    let client = client_at(&testbed.cluster.nodes[0]);
    let mut watch = client.watch(prefix("")).await.unwrap();
    let create = || client.txn().when(compare::absent("x")).put("a", "1").put("n", "2").put("x", "3");
    let created = create().then(get("n")).await.unwrap();
    let (changed, change) = next_changes(&mut watch).await;
    assert_eq!((changed, change.revision), (["+a", "+n", "+x"].map(String::from).to_vec(), created.revision));
    let items = client.list(prefix("")).await.unwrap().items;
    assert_eq!(results(created)[3], OpResult::Get(v1::op_result::Get { item: Some(items[1].clone()) }));

    let last_two = v1::op::Range { limit: 2, order: v1::Order::KeyDescending.into(), ..Default::default() };
    let failed = create().otherwise(Op::Range(last_two)).otherwise(Op::Count(prefix(""))).await.unwrap();
    assert!(!failed.succeeded);
    let range = v1::op_result::Range { items: vec![items[2].clone(), items[1].clone()], more: true };
    assert_eq!(results(failed), [OpResult::Range(range), OpResult::Count(v1::op_result::Count { count: 3 })]);

    // A rejection in one partition leaves the others unchanged.
    let unknown_lease = v1::op::Put { key: "y".into(), lease: 5, ..Default::default() };
    let rejected = client.txn().delete("a").then(Op::Put(unknown_lease)).await.unwrap_err();
    assert_eq!(rejected.code(), Some(ErrorCode::NotFound), "{rejected}");

    let range = v1::KeyRange { start: "a".into(), end: "z".into(), ..Default::default() };
    assert_eq!(client.delete_range(range).await.unwrap(), 3);
    assert_eq!(next_changes(&mut watch).await.0, ["-a", "-n", "-x"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn once_1_a_retry_across_partitions_returns_the_first_result_whatever_its_size() {
    let testbed = split_at(test_cluster(1, ""), &["m"]).await;
    let (node, client) = (&testbed.cluster.nodes[0], client_at(&testbed.cluster.nodes[0]));
    for (bytes, boundary) in [(1, "b"), (5_000, "c"), (1_200_000, "d")] {
        let request = v1::TxnRequest { idempotency_key: format!("key-{bytes}"), ..Default::default() };
        let send = |value: u8| client.txn_by(request.clone()).put("e", vec![value; bytes]).put("x", "v").then(get("e"));
        let first = send(7).await.unwrap();
        run_ok(node, &["partition", "split", boundary]);
        assert!(send(7).await.unwrap() == first);
        assert_eq!(send(8).await.unwrap_err().code(), Some(ErrorCode::IdempotencyKeyReused));
    }
    assert_eq!(client.get("x").await.unwrap().unwrap().version, 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_and_taken_values_do_not_count_towards_the_size_of_a_request() {
    let limits = "[limits]\nrequest_bytes_max = 131072\nvalue_bytes_max = 65536\n";
    let testbed = split_at(test_cluster(1, limits), &["m"]).await;
    let client = client_at(&testbed.cluster.nodes[0]);
    let jobs = ["a/1", "a/2", "a/3"];
    for job in jobs {
        client.put(job, vec![7_u8; 65_000]).await.unwrap();
    }
    let take = Op::Take(v1::op::Take { prefix: "a/".into(), to: Some("x/".into()), ..Default::default() });
    let request = v1::TxnRequest { idempotency_key: "once".into(), ..Default::default() };
    let send = || jobs.iter().fold(client.txn_by(request.clone()), |txn, _| txn.then(take.clone()));
    let first = send().await.unwrap();
    assert!(send().await.unwrap() == first);
    assert_eq!(all_keys(&client).await, ["x/1", "x/2", "x/3"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn txn_6_contended_transfers_keep_their_total_and_are_visible_at_once() {
    const ACCOUNTS: [&str; 3] = ["a", "n", "x"];
    let testbed = healthy_three().await;
    let nodes = &testbed.cluster.nodes;
    run_ok(&nodes[0], &["partition", "split", "m", "t"]);
    let clients: Vec<Client> = nodes.iter().map(client_at).collect();
    ACCOUNTS.iter().fold(clients[0].txn(), |txn, key| txn.put(key, "100")).await.unwrap();
    let balance = |item: &v1::Item| text(&item.value).parse::<i64>().unwrap();
    let transfer = async |number: usize| {
        let (client, other) = (&clients[number % 3], &clients[(number + 1) % 3]);
        let mut done = 0;
        while done < 5 {
            let (mut txn, keys) = (client.txn(), [ACCOUNTS[number % 3], ACCOUNTS[(number + 1 + number / 3) % 3]]);
            for (key, amount) in keys.into_iter().zip([-1, 1]) {
                let item = client.get(key).await.unwrap().unwrap();
                txn =
                    txn.when(compare::modified(key, item.mod_revision)).put(key, (balance(&item) + amount).to_string());
            }
            let response = txn.await.unwrap();
            if response.succeeded {
                done += 1;
                assert!(other.get(keys[1]).await.unwrap().unwrap().mod_revision >= response.revision, "TXN-6");
            }
            let items = other.list(prefix("")).await.unwrap().items;
            assert_eq!(items.iter().map(balance).sum::<i64>(), 300);
        }
    };
    timeout(TIMEOUT, join_all((0..6).map(|number| Box::pin(transfer(number))))).await.unwrap();
    let versions: u64 = clients[0].list(prefix("")).await.unwrap().items.iter().map(|item| item.version).sum();
    assert_eq!(versions, 3 + 6 * 5 * 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitions_split_under_a_steady_load_of_transactions() {
    let testbed = split_at(test_cluster(1, ""), &["m"]).await;
    let (node, client) = (&testbed.cluster.nodes[0], client_at(&testbed.cluster.nodes[0]));
    let (runtime, is_done) = (tokio::runtime::Handle::current(), AtomicBool::new(false));
    let load = || {
        let write = async |number: usize| {
            let keys = [format!("a/{number}"), format!("x/{number}")];
            while !is_done.load(Ordering::Relaxed) {
                client.txn().put(&keys[0], "v").put(&keys[1], "v").await.unwrap();
            }
        };
        let writers = async { timeout(TIMEOUT, join_all((0..8).map(|number| Box::pin(write(number))))).await };
        runtime.block_on(writers).expect("the splits should end while the load lasts");
    };
    std::thread::scope(|scope| {
        scope.spawn(load);
        for boundary in ["c", "t", "x/4"] {
            run_ok(node, &["partition", "split", boundary]);
        }
        is_done.store(true, Ordering::Relaxed);
    });
    assert_eq!(all_keys(&client).await.len(), 16);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_takes_get_each_job_of_a_split_queue_once() {
    let testbed = split_at(test_cluster(1, ""), &["ready/3", "running/"]).await;
    let client = client_at(&testbed.cluster.nodes[0]);
    let lease = client.lease(TIMEOUT).await.unwrap();
    let (to, order) = (Some("running/".into()), v1::Order::Oldest.into());
    let take = Op::Take(v1::op::Take { prefix: "ready/".into(), order, to, lease: lease.id(), ..Default::default() });
    let moved = |response| -> Vec<String> {
        let key = |result| if let OpResult::Take(take) = result { take.moved_to } else { None };
        results(response).into_iter().filter_map(key).map(|key| text(&key)).collect()
    };
    for job in ["ready/5", "ready/1"] {
        client.put(job, "v").await.unwrap();
    }
    let three = client.txn().then(take.clone()).then(take.clone()).then(take.clone());
    assert_eq!(moved(three.await.unwrap()), ["running/5", "running/1"]);

    // The workers keep the range held, which must not starve the producer.
    let taken = RefCell::new(Vec::new());
    let work = async || {
        while taken.borrow().len() < 12 {
            let jobs = moved(client.txn().then(take.clone()).await.unwrap());
            taken.borrow_mut().extend(jobs);
        }
    };
    let produce = async {
        for job in 0..12 {
            client.put(format!("ready/{}-{job}", job % 6), "v").await.unwrap();
        }
    };
    let workers = join_all((0..6).map(|_| Box::pin(work())));
    timeout(TIMEOUT, Box::pin(futures::future::join(workers, produce))).await.unwrap();
    assert_eq!(BTreeSet::from_iter(taken.into_inner()).len(), 12);
    assert_eq!(client.count(prefix("running/")).await.unwrap(), 14);

    lease.revoke().await.unwrap();
    assert!(all_keys(&client).await.is_empty());
    assert_eq!(client.txn().then(take).await.unwrap_err().code(), Some(ErrorCode::NotFound));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_on_expiry_put_reaches_another_partition_at_the_revision_of_the_expiry() {
    let testbed = split_at(test_cluster(1, ""), &["m"]).await;
    let (node, client) = (&testbed.cluster.nodes[0], client_at(&testbed.cluster.nodes[0]));
    let mut watch = client.watch(prefix("")).await.unwrap();
    client.put("a", "job").ttl(Duration::from_secs(1)).on_expiry("x", None).await.unwrap();
    assert_eq!(next_changes(&mut watch).await.0, ["+a"]);
    let (changed, change) = next_changes(&mut watch).await;
    assert!(changed == ["+x", "-a"] && change.expired, "{changed:?}");
    assert_eq!(client.get("x").await.unwrap().unwrap().value, "job");

    // The key is in the first partition, in an adopter, and on the other side of a later split.
    for (key, target, boundary) in [("b", "y", None), ("z", "c", None), ("d", "f", Some("e"))] {
        let lease = client.lease(TIMEOUT).await.unwrap();
        client.put(key, "job").lease(&lease).on_expiry(target, Some(&b"back"[..])).await.unwrap();
        next_changes(&mut watch).await;
        if let Some(boundary) = boundary {
            run_ok(node, &["partition", "split", boundary]);
        }
        lease.revoke().await.unwrap();
        assert_eq!(client.get(target).await.unwrap().unwrap().value, "back");
        let (changed, change) = next_changes(&mut watch).await;
        assert!(changed == [format!("+{target}"), format!("-{key}")] && !change.expired, "{changed:?}");
    }

    // A take that puts its job back, with a lease that expires.
    client.put("a/1", "job").await.unwrap();
    let lease = super::leases::grant(node, "3s").parse().unwrap();
    let take = v1::op::Take { prefix: "a/".into(), to: Some("w/".into()), lease, put_back: true, ..Default::default() };
    next_changes(&mut watch).await;
    client.txn().then(Op::Take(take)).await.unwrap();
    assert_eq!(next_changes(&mut watch).await.0, ["+w/1", "-a/1"]);
    let (changed, change) = next_changes(&mut watch).await;
    assert!(changed == ["+a/1", "-w/1"] && change.expired, "{changed:?}");
}

/// Queues three jobs under one name while the earlier ones are running, and returns the keys and jobs that result.
async fn requeue_namesakes(client: &Client, ready: &str, running: &str, with_ttl: bool) -> BTreeSet<(String, String)> {
    let (name, lease) = (format!("{ready}job"), client.lease(TIMEOUT).await.unwrap());
    let (ttl_ms, id) = if with_ttl { (4_000, 0) } else { (0, lease.id()) };
    let (prefix_of_jobs, to) = (ready.to_owned().into(), Some(running.to_owned().into()));
    let take = v1::op::Take { prefix: prefix_of_jobs, to, ttl_ms, lease: id, put_back: true, ..Default::default() };
    for job in ["first", "second"] {
        client.put(&name, job).await.unwrap();
        let taken = results(client.txn().then(Op::Take(take.clone())).await.unwrap());
        let [OpResult::Take(v1::op_result::Take { moved_to: Some(key), .. })] = &taken[..] else { panic!("{taken:?}") };
        assert_eq!(client.get(key).await.unwrap().unwrap().value, job);
    }
    client.put(&name, "third").await.unwrap();
    lease.revoke().await.unwrap();
    poll_until(async || (client.count(prefix(running)).await.unwrap() == 0).then_some(()).ok_or(running.to_owned()))
        .await;
    let jobs = client.list(prefix(ready)).await.unwrap().items;
    let without_revision = |key: &[u8]| text(&key[ready.len()..]).trim_end_matches(char::is_numeric).to_owned();
    jobs.iter().map(|job| (without_revision(&job.key), text(&job.value))).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn take_1_jobs_with_the_same_name_do_not_overwrite_each_other() {
    // In the last two queues, a boundary separates a name from its renamed forms.
    let testbed = split_at(test_cluster(1, ""), &["e/job0", "f/job0", "m"]).await;
    let client = client_at(&testbed.cluster.nodes[0]);
    let queues = [("a/", "A/"), ("b/", "B/"), ("c/", "w/"), ("d/", "x/"), ("e/", "E/"), ("f/", "F/")];
    let runs =
        queues.iter().enumerate().map(|(at, (ready, running))| requeue_namesakes(&client, ready, running, at % 2 == 0));
    let expected = [("job", "third"), ("job~", "first"), ("job~", "second")].map(|(key, job)| (key.into(), job.into()));
    for (queue, jobs) in queues.iter().zip(join_all(runs).await) {
        assert_eq!(jobs, BTreeSet::from(expected.clone()), "TAKE-1: {queue:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn part_9_a_waiting_on_expiry_put_delays_no_other_expiry() {
    let testbed = split_at(test_cluster_of(server_with_faults(), 1, ""), &["m"]).await;
    let (node, client) = (&testbed.cluster.nodes[0], client_at(&testbed.cluster.nodes[0]));
    let (file, ttl) = ("transactions-stall-before-commit", Duration::from_millis(100));
    put_file(node, file, "");
    client.put("a", "job").ttl(ttl).on_expiry("x", None).await.unwrap();
    poll_until(async || node.log_tail().contains(file).then_some(()).ok_or_else(|| node.log_tail())).await;
    let mut watch = client.watch(prefix("b")).await.unwrap();
    client.put("b", "v").ttl(ttl).await.unwrap();
    assert_eq!(next_changes(&mut watch).await.0, ["+b"]);
    assert_eq!(next_changes(&mut watch).await.0, ["-b"], "PART-9");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn txn_10_a_transaction_applies_once_or_not_at_all_if_its_gateway_is_killed() {
    let testbed = split_at(test_cluster_of(server_with_faults(), 1, ""), &["m"]).await;
    let (node, client) = (&testbed.cluster.nodes[0], client_at(&testbed.cluster.nodes[0]));
    for (step, is_applied) in [("before-commit", false), ("after-commit", true)] {
        let (file, keys) = (format!("transactions-stall-{step}"), ["a", "x"].map(|key| format!("{key}/{step}")));
        let put = |key: &String| serde_json::json!({ "put": { "key": key, "value": "v" } });
        let body = serde_json::json!({ "success": [put(&keys[0]), put(&keys[1])] }).to_string();
        let send = async || {
            let (mut rest, headers) = (node.client(), [("Idempotency-Key", step)]);
            rest.request(http::Method::POST, "/v1/txn?encoding=utf8", &headers, body.clone().into(), TIMEOUT).await
        };
        let kill = async {
            poll_until(async || node.log_tail().contains(&file).then_some(()).ok_or_else(|| node.log_tail())).await;
            std::fs::remove_file(node.data.join(&file)).unwrap();
            let killed = node.signal_daemon("gatewayd", Signal::SIGKILL).unwrap();
            node.await_restart("gatewayd", killed, TIMEOUT).await.unwrap();
        };
        put_file(node, &file, "");
        assert!(Box::pin(futures::future::join(send(), kill)).await.0.is_err());
        for key in &keys {
            assert_eq!(client.get(key).await.unwrap().is_some(), is_applied, "{key}");
        }
        // The retry waits until the abandoned holds have expired.
        assert_eq!(Box::pin(send()).await.unwrap().status, 200);
        for key in &keys {
            assert_eq!(client.get(key).await.unwrap().unwrap().version, 1, "{key}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs in ./test --long"]
async fn a_transaction_spans_up_to_64_partitions_and_a_range_deletion_any_number() {
    let keys: Vec<String> = (0..=64).map(|number| format!("k/{number:02}")).collect();
    let testbed = split_at(test_cluster(1, ""), &Vec::from_iter(keys[1..].iter().map(String::as_str))).await;
    let client = client_at(&testbed.cluster.nodes[0]);
    let put_all = |keys: &[String]| keys.iter().fold(client.txn(), |txn, key| txn.put(key, "v"));
    let rejected = put_all(&keys).await.unwrap_err();
    assert!(rejected.code() == Some(ErrorCode::TxnSpansPartitions) && rejected.to_string().contains("65 partitions"));
    assert!(all_keys(&client).await.is_empty());
    put_all(&keys[1..]).await.unwrap();
    client.put(&keys[0], "v").await.unwrap();
    assert_eq!(client.delete_range(prefix("k/")).await.unwrap(), 65);
}
