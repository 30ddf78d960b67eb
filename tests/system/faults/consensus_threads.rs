//! Tests nodes in which one of consensusd's threads has stopped.

use super::threads::while_stopped;
use crate::support::{TIMEOUT, TestCluster, await_json, healthy, put_ok, run_ok, test_cluster};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use std::fs;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::timeout;

/// Starts one node with two shards, and splits its keys at "m". Returns it with the id of its second consensus thread.
async fn node_with_two_shards(hang_limit_ms: u64) -> (TestCluster, Pid) {
    let testbed = test_cluster(1, "");
    testbed.cluster.nodes[0].add_setting("storage", "shards = 2").unwrap();
    testbed.cluster.nodes[0].add_setting("server", &format!("hang_limit_ms = {hang_limit_ms}")).unwrap();
    let testbed = healthy(testbed).await;
    let node = &testbed.cluster.nodes[0];
    run_ok(node, &["partition", "split", "m"]);
    // The thread of a sleeping partition holds no lock that the first thread needs.
    await_json(node, "/v1/cluster/partitions", |list| list["partitions"][1]["state"] == "asleep").await;
    let mut threads = fs::read_dir(format!("/proc/{}/task", node.daemon_pid("consensusd").unwrap())).unwrap().flatten();
    let second = threads.find(|it| fs::read_to_string(it.path().join("comm")).is_ok_and(|it| it == "groups-1\n"));
    (testbed, Pid::from_raw(second.unwrap().file_name().to_str().unwrap().parse().unwrap()))
}

/// RAFT-8
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_8_a_blocked_consensus_thread_delays_only_its_own_partitions() {
    let (testbed, thread) = node_with_two_shards(60_000).await;
    let (node, runtime) = (&testbed.cluster.nodes[0], Handle::current());
    let mut blocked = Box::pin(put_ok(node, "z", b"v"));
    while_stopped(&[thread], || {
        runtime.block_on(async {
            assert!(timeout(Duration::from_millis(300), &mut blocked).await.is_err(), "RAFT-8");
            put_ok(node, "a", b"v").await;
        });
    });
    blocked.await;
}

/// SUP-3
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sup_3_consensusd_is_restarted_if_one_of_its_threads_hangs() {
    let (testbed, thread) = node_with_two_shards(1_000).await;
    let node = &testbed.cluster.nodes[0];
    let pid = node.daemon_pid("consensusd").unwrap();
    await_json(node, "/v1/node", |status| status["daemons"].to_string().contains("groups-1")).await;
    let before = put_ok(node, "z", b"v").await;
    // The next event of the stopped thread is its death.
    while_stopped(&[thread], || assert!(waitpid(thread, Some(WaitPidFlag::__WALL)).is_ok()));
    node.await_restart("consensusd", pid, TIMEOUT).await.unwrap();
    assert!(put_ok(node, "z", b"v").await > before);
}
