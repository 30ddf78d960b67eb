//! Tests nodes in which single threads have stopped.

use crate::support::{
    TIMEOUT, await_json, healthy, healthy_three, poll_until, put_file, put_ok, server_with_faults, test_cluster,
    test_cluster_of,
};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::tls::Protection;
use nix::sys::stat::Mode;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use std::fs;
use std::os::unix::fs::OpenOptionsExt;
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

/// LIVE-13: stopped threads stand for a storm of handshakes that never ends.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn live_13_waiting_handshakes_delay_neither_connected_clients_nor_other_nodes() {
    let testbed = test_cluster(3, "").protected_by(Protection::Tls);
    for node in &testbed.cluster.nodes {
        node.add_setting("server", "hang_limit_ms = 60000").unwrap();
    }
    let testbed = healthy(testbed).await;
    let leader = testbed.cluster.leader().await.unwrap();
    let (leader, follower) = (&testbed.cluster.nodes[leader], &testbed.cluster.nodes[(leader + 1) % 3]);
    let (mut connected, runtime) = (leader.client(), tokio::runtime::Handle::current());
    assert_eq!(connected.put("k", b"v").await.unwrap().status, 200);
    let (mut new, mut other) = (leader.client(), follower.client());
    let writes = async {
        let waited = tokio::time::timeout(Duration::from_secs(1), new.put("k", b"v")).await;
        assert!(waited.is_err(), "the key exchange ran on another thread");
        assert_eq!(connected.put("k", b"v").await.unwrap().status, 200);
        assert_eq!(other.put("k", b"v").await.unwrap().status, 200);
    };
    while_stopped(&threads(leader, "gatewayd", "tls-clients"), || runtime.block_on(writes));
    put_ok(leader, "k", b"v").await;
}

fn assert_named_once(node: &Node, thread: &str) {
    let log = fs::read_to_string(&node.log).unwrap();
    assert_eq!(log.matches(&format!("the thread {thread} does not respond")).count(), 1, "{log}");
}

/// SUP-3
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sup_3_gatewayd_is_restarted_if_no_thread_starts_a_waiting_key_exchange() {
    let testbed = healthy(test_cluster(1, "").protected_by(Protection::Tls)).await;
    let node = &testbed.cluster.nodes[0];
    let (pid, hung) = (node.daemon_pid("gatewayd").unwrap(), threads(node, "gatewayd", "tls-clients"));
    let (mut client, runtime) = (node.client(), tokio::runtime::Handle::current());
    while_stopped(&hung, || {
        runtime.spawn(async move { drop(client.put("k", b"v").await) });
        assert!(waitpid(hung[0], Some(WaitPidFlag::__WALL)).is_ok());
    });
    node.await_restart("gatewayd", pid, TIMEOUT).await.unwrap();
    assert_named_once(node, "tls-clients");
    put_ok(node, "k", b"v").await;
}

/// SUP-3
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sup_3_gatewayd_is_restarted_if_one_of_its_workers_hangs() {
    let testbed = healthy_three().await;
    let node = &testbed.cluster.nodes[0];
    let (pid, workers) = (node.daemon_pid("gatewayd").unwrap(), workers(node));
    assert_eq!(workers.len(), 6);
    await_json(node, "/v1/node", |status| status["daemons"].to_string().contains("worker-5")).await;
    // The next event of the stopped thread is its death.
    while_stopped(&workers[5..], || assert!(waitpid(workers[5], Some(WaitPidFlag::__WALL)).is_ok()));
    node.await_restart("gatewayd", pid, TIMEOUT).await.unwrap();
    assert_named_once(node, "worker-5");
    put_ok(node, "k", b"v").await;
}

/// SUP-3
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sup_3_a_daemon_is_restarted_if_a_shard_a_reader_or_a_consensus_thread_hangs() {
    for (daemon, name) in [("storaged", "shard-3"), ("storaged", "reader-3"), ("consensusd", "groups-2")] {
        let testbed = healthy(test_cluster(1, "")).await;
        let node = &testbed.cluster.nodes[0];
        let (pid, hung) = (node.daemon_pid(daemon).unwrap(), threads(node, daemon, name));
        while_stopped(&hung, || assert!(waitpid(hung[0], Some(WaitPidFlag::__WALL)).is_ok()));
        node.await_restart(daemon, pid, TIMEOUT).await.unwrap();
        assert_named_once(node, name);
        put_ok(node, "k", b"v").await;
    }
}

/// Makes a job of storaged hang (see storaged/src/hangs/injected.rs). A write and a read provide the job.
async fn inject_hang(node: &Node, hang: &str) {
    put_file(node, "hang", hang);
    let is_taken = || !node.data.join("hang").exists();
    poll_until(async || is_taken().then_some(()).ok_or("storaged has not read the file".into())).await;
    let mut client = node.client();
    tokio::spawn(async move { drop((client.put("job", b"v").await, client.get("/v1/kv/job").await)) });
}

async fn assert_restarts_after(action: &str) {
    let testbed = healthy(test_cluster_of(server_with_faults(), 1, "")).await;
    let node = &testbed.cluster.nodes[0];
    for thread in ["apply", "reader"] {
        let pid = node.daemon_pid("storaged").unwrap();
        inject_hang(node, &format!("{thread} {action}")).await;
        node.await_restart("storaged", pid, TIMEOUT).await.unwrap();
        let log = fs::read_to_string(&node.log).unwrap().to_lowercase();
        let is_report = |line: &str| ["makes no progress", thread, action].iter().all(|word| line.contains(word));
        assert!(log.lines().any(is_report), "{log}");
        put_ok(node, "k", b"v").await;
    }
}

/// SUP-4
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sup_4_storaged_is_restarted_if_a_read_or_an_apply_is_deadlocked() {
    if !fs::exists("/proc/self/wchan").unwrap() {
        return eprintln!("SKIPPED: the kernel does not report what a thread waits for");
    }
    assert_restarts_after("deadlock").await;
}

/// SUP-4
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sup_4_storaged_is_restarted_if_a_read_or_an_apply_spins() {
    assert_restarts_after("spin").await;
}

/// SUP-4
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sup_4_storaged_keeps_running_while_an_apply_waits_for_the_disk() {
    let testbed = healthy(test_cluster_of(server_with_faults(), 1, "")).await;
    let node = &testbed.cluster.nodes[0];
    let (pid, disk) = (node.daemon_pid("storaged"), node.data.join("disk"));
    nix::unistd::mkfifo(&disk, Mode::S_IRUSR | Mode::S_IWUSR).unwrap();
    inject_hang(node, "apply disk").await;
    // This is twice the time after which a deadlock ends in a restart.
    tokio::time::sleep(Duration::from_secs(5)).await;
    // This ends the wait, and fails unless the apply is still waiting.
    let opened = fs::File::options().write(true).custom_flags(libc::O_NONBLOCK).open(&disk).map(drop);
    assert!(opened.is_ok(), "{opened:?}\n{}", node.log_tail());
    put_ok(node, "k", b"v").await;
    assert_eq!(node.daemon_pid("storaged"), pid);
}
