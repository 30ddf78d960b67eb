//! Tests nodes with several storage shards, and the isolation of groups that share a shard.

use super::{await_partitions, client_at};
use crate::etcd::{EtcdClient, serving_etcd};
use crate::support::{
    TIMEOUT, await_healthy, healthy, kill_and_await_daemons, put_ok, recover, run_ok, stop, test_cluster, verify,
};
use mareedb_api::etcd as pb;
use mareedb_testbed::cluster::Node;
use nix::sched::sched_getaffinity;
use nix::unistd::Pid;
use std::fs;
use std::time::{Duration, Instant};

/// One key for each partition.
const KEYS: [&str; 4] = ["a", "b", "c", "d"];

/// Returns the shards that have a log.
fn logs(node: &Node) -> Vec<u16> {
    (0..8).filter(|shard| node.data.join(format!("log/shard-{shard}")).exists()).collect()
}

fn set_shards(node: &Node, shards: u32) {
    let text = fs::read_to_string(&node.config).unwrap();
    let others: Vec<&str> = text.lines().filter(|line| !line.starts_with("shards = ")).collect();
    fs::write(&node.config, others.join("\n") + "\n").unwrap();
    node.add_setting("storage", &format!("shards = {shards}")).unwrap();
}

async fn split(node: &Node, key: &str, partitions: usize) {
    run_ok(node, &["partition", "split", key]);
    await_partitions(node, "the split", |all| all.len() == partitions && super::are_stable(all)).await;
}

/// Checks that each key has the value `round`, and increments it.
async fn check_and_write(node: &Node, round: u8) {
    let client = client_at(node);
    for key in KEYS {
        assert_eq!(client.get(key).await.unwrap().unwrap().value[..], [round], "{key}");
        client.put(key, [round + 1]).await.unwrap();
    }
}

/// LOG-14
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_opens_with_any_number_of_shards_but_not_without_one_of_its_logs() {
    let testbed = test_cluster(1, "");
    set_shards(&testbed.cluster.nodes[0], 3);
    let mut testbed = healthy(testbed).await;
    let node = &testbed.cluster.nodes[0];
    for key in KEYS {
        put_ok(node, key, &[0]).await;
    }
    assert_eq!(logs(node), [0]);
    split(node, "b", 2).await;
    split(node, "c", 3).await;
    assert_eq!(logs(node), [0, 1, 2]);
    check_and_write(node, 0).await;
    for (round, shards) in [(1, 1), (2, 5)] {
        let node = &mut testbed.cluster.nodes[0];
        kill_and_await_daemons(node);
        set_shards(node, shards);
        node.start().unwrap();
        await_healthy(&testbed).await;
        check_and_write(&testbed.cluster.nodes[0], round).await;
    }
    let node = &mut testbed.cluster.nodes[0];
    split(node, "d", 4).await;
    assert_eq!(logs(node), [0, 1, 2, 3]);
    check_and_write(node, 3).await;
    stop(node);
    let (code, text) = verify(node);
    assert_eq!((code, text.matches("state up to entry").count()), (0, 5), "{text}");
    assert!(!text.contains("; 0 log entries match"), "each group should be compared with its own log: {text}");

    set_shards(node, 1);
    let (log, elsewhere) = (node.data.join("log/shard-3"), node.data.join("moved"));
    fs::rename(&log, &elsewhere).unwrap();
    let (code, text) = verify(node);
    assert!(code == 81 && text.contains("the log of shard 3 is missing"), "{code}: {text}");
    node.start().unwrap();
    assert_eq!(node.await_exit(TIMEOUT).unwrap(), Some(81), "{}", node.log_tail());
    fs::rename(&elsewhere, &log).unwrap();
    recover(node);
    await_healthy(&testbed).await;
    check_and_write(&testbed.cluster.nodes[0], 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_are_pinned_to_their_cores() {
    let allowed = |thread: Pid| {
        let cores = sched_getaffinity(thread).unwrap();
        (0..nix::sched::CpuSet::count()).filter(|core| cores.is_set(*core).unwrap()).collect::<Vec<_>>()
    };
    let all = allowed(Pid::from_raw(0));
    let (first, last) = (all[0], all[all.len() - 1]);
    let testbed = test_cluster(1, "");
    testbed.cluster.nodes[0].add_setting("storage", &format!("shard_cores = [{last}, {first}]")).unwrap();
    let mut testbed = healthy(testbed).await;
    let node = &mut testbed.cluster.nodes[0];
    let cores_of = |name: &str| {
        let threads = fs::read_dir(format!("/proc/{}/task", node.daemon_pid("storaged").unwrap())).unwrap();
        let is_named = |it: &fs::DirEntry| fs::read_to_string(it.path().join("comm")).is_ok_and(|it| it.trim() == name);
        let thread = threads.flatten().find(is_named).unwrap_or_else(|| panic!("no thread is named {name}"));
        allowed(Pid::from_raw(thread.file_name().to_str().unwrap().parse().unwrap()))
    };
    assert_eq!(["shard-0", "merge", "shard-1", "reader-0"].map(cores_of), [vec![last], vec![last], vec![first], all]);

    stop(node);
    let text = fs::read_to_string(&node.config).unwrap();
    fs::write(&node.config, text.replace(&format!("shard_cores = [{last},"), "shard_cores = [100000,")).unwrap();
    node.start().unwrap();
    assert_eq!(node.await_exit(TIMEOUT).unwrap(), Some(78));
    assert!(node.log_tail().contains("CPU 100000"), "{}", node.log_tail());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_and_the_log_show_the_shards() {
    let testbed = test_cluster(1, "");
    set_shards(&testbed.cluster.nodes[0], 2);
    let testbed = serving_etcd(testbed).await;
    let node = &testbed.cluster.nodes[0];
    // The first two groups share shard 0, and the group of the etcd API is the third.
    crate::support::await_json(node, "/v1/node", |status| {
        status["groups"][0]["shard"] == 0 && status["groups"][2]["shard"] == 1
    })
    .await;
    let log = fs::read_to_string(&node.log).unwrap();
    let is_choice = |line: &str| line.contains("chose the numbers of threads") && line.contains("storage.shards");
    assert!(log.lines().any(is_choice), "{log}");
    assert_eq!(log.matches("received the stored state").count(), 2, "{log}");
}

/// LIVE-14
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_delete_does_not_delay_another_group_of_the_same_shard() {
    const TRANSACTIONS: i64 = 400;
    const KEYS_EACH: i64 = 128;
    let testbed = test_cluster(1, "");
    set_shards(&testbed.cluster.nodes[0], 1);
    let testbed = serving_etcd(testbed).await;
    let node = &testbed.cluster.nodes[0];
    let (mut etcd, native) = (EtcdClient::new(node.etcd()).kv(), client_at(node));
    for transaction in 0..TRANSACTIONS {
        let put = |number: i64| {
            let put = pb::PutRequest { key: format!("a/{transaction:04}{number:04}").into(), ..Default::default() };
            pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
        };
        etcd.txn(pb::TxnRequest { success: (0..KEYS_EACH).map(put).collect(), ..Default::default() }).await.unwrap();
    }
    native.put("bystander", "").await.unwrap();
    let (started, mut longest) = (Instant::now(), Duration::ZERO);
    let delete = tokio::spawn(async move {
        etcd.delete_range(pb::DeleteRangeRequest { key: "a/".into(), range_end: "a0".into(), prev_kv: false }).await
    });
    while !delete.is_finished() {
        let sent = Instant::now();
        native.put("bystander", "").await.unwrap();
        longest = longest.max(sent.elapsed());
    }
    let took = started.elapsed();
    assert_eq!(delete.await.unwrap().unwrap().into_inner().deleted, TRANSACTIONS * KEYS_EACH);
    // A busy machine stretches both durations, but a write that waits for the delete takes nearly as long as it.
    assert!(longest < Duration::from_millis(200).max(took / 2), "a write took {longest:?}, and the delete {took:?}");
}
