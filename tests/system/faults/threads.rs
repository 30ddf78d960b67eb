//! Tests nodes in which single threads have stopped.

use crate::support::{TIMEOUT, await_json, healthy, healthy_three, put_ok, test_cluster};
use mareedb_testbed::cluster::Node;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use std::fs;
use std::time::Duration;

/// Returns the ids of a daemon's threads whose names start with `prefix`.
fn threads(node: &Node, daemon: &str, prefix: &str) -> Vec<Pid> {
    let all = fs::read_dir(format!("/proc/{}/task", node.daemon_pid(daemon).unwrap())).unwrap().flatten();
    let named = all.filter(|it| fs::read_to_string(it.path().join("comm")).is_ok_and(|it| it.starts_with(prefix)));
    named.map(|it| Pid::from_raw(it.file_name().to_str().unwrap().parse().unwrap())).collect()
}

fn workers(node: &Node) -> Vec<Pid> {
    threads(node, "gatewayd", "worker-")
}

/// Stops threads while `work` runs. They are traced by a thread of their own, and resume when it exits.
pub(super) fn while_stopped(threads: &[Pid], work: impl FnOnce() + Send) {
    let trace = || {
        for thread in threads {
            for request in [libc::PTRACE_SEIZE, libc::PTRACE_INTERRUPT] {
                // SAFETY: neither request accesses memory.
                assert_eq!(unsafe { libc::ptrace(request, thread.as_raw(), 0_usize, 0_usize) }, 0);
            }
            waitpid(*thread, Some(WaitPidFlag::__WALL)).unwrap();
        }
        work();
    };
    std::thread::scope(|scope| scope.spawn(trace).join().unwrap());
}

/// LIVE-13
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn live_13_a_leader_keeps_its_term_while_all_of_its_workers_are_blocked() {
    let testbed = test_cluster(3, "");
    for node in &testbed.cluster.nodes {
        node.add_setting("server", "hang_limit_ms = 60000").unwrap();
    }
    let testbed = healthy(testbed).await;
    let leader = testbed.cluster.leader().await.unwrap();
    let (leader, follower) = (&testbed.cluster.nodes[leader], &testbed.cluster.nodes[(leader + 1) % 3]);
    let term = async || follower.get_json("/v1/cluster").await.unwrap()["term"].clone();
    let (before, workers) = (term().await, workers(leader));
    assert!(!before.is_null() && !workers.is_empty());
    // This is three times the longest election timeout.
    while_stopped(&workers, || std::thread::sleep(Duration::from_secs(3)));
    put_ok(follower, "k", b"v").await;
    assert_eq!(term().await, before, "{}", follower.log_tail());
}

/// SUP-3
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sup_3_gatewayd_is_restarted_if_one_of_its_workers_hangs() {
    let testbed = healthy_three().await;
    let node = &testbed.cluster.nodes[0];
    let (pid, workers) = (node.daemon_pid("gatewayd").unwrap(), workers(node));
    assert_eq!(workers.len(), 4);
    await_json(node, "/v1/node", |status| status["daemons"].to_string().contains("worker-3")).await;
    // The next event of the stopped thread is its death.
    while_stopped(&workers[3..], || assert!(waitpid(workers[3], Some(WaitPidFlag::__WALL)).is_ok()));
    node.await_restart("gatewayd", pid, TIMEOUT).await.unwrap();
    put_ok(node, "k", b"v").await;
}

/// SUP-3
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sup_3_storaged_is_restarted_if_one_of_its_shards_or_readers_hangs() {
    for name in ["shard-3", "reader-3"] {
        let testbed = healthy(test_cluster(1, "")).await;
        let node = &testbed.cluster.nodes[0];
        let (pid, hung) = (node.daemon_pid("storaged").unwrap(), threads(node, "storaged", name));
        while_stopped(&hung, || assert!(waitpid(hung[0], Some(WaitPidFlag::__WALL)).is_ok()));
        node.await_restart("storaged", pid, TIMEOUT).await.unwrap();
        put_ok(node, "k", b"v").await;
    }
}
