//! Tests that the logs of real nodes show where a slow write spent its time.

use crate::support::{TIMEOUT, await_one_leader, healthy, test_cluster};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::json_u64;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::time::Duration;

/// How long a follower is stopped while the write waits for it.
const PAUSE: Duration = Duration::from_millis(400);

/// A guard that keeps a daemon stopped (SIGSTOP) until it is dropped.
struct Stopped(Pid);

impl Stopped {
    fn consensusd_of(node: &Node) -> Stopped {
        let pid = node.suspend_daemon("consensusd");
        Stopped(Pid::from_raw(pid.expect("the process should be running").cast_signed()))
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        // The node may already have exited.
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

/// Waits for a line in a node's log that contains all of `words`, and returns it.
async fn await_log_line(node: &Node, words: &[&str]) -> String {
    let found = async {
        loop {
            let log = fs::read_to_string(&node.log).expect("the log file should exist");
            let mut lines = log.lines();
            if let Some(line) = lines.find(|line| words.iter().all(|word| line.contains(word))) {
                return line.to_owned();
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let found = tokio::time::timeout(TIMEOUT, found).await;
    found.unwrap_or_else(|_| panic!("no line with {words:?}: {}", node.log_tail()))
}

/// Returns the duration of a slow request's step in seconds, or `None` if the line has no such step.
fn step_seconds(line: &str, step: &str) -> Option<f64> {
    let mut words = line.split_whitespace();
    let times = words.find_map(|word| word.strip_prefix(step)?.strip_prefix('='))?;
    times.split_once('+')?.1.parse().ok()
}

/// Both followers are paused and one is resumed, so the quorum waits for the resumed follower. The write is sent to the
/// other follower, whose gateway logs the forwarding time. The leader logs each node's disk time under the same write
/// id.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_steps_of_a_slow_write_name_the_follower_that_it_waited_for() {
    let testbed = test_cluster(3, "[log]\nlevel = \"mareedb_gatewayd=debug\"\n");
    for node in &testbed.cluster.nodes {
        // Raise the timeouts so that the paused daemons are not considered dead.
        for (section, line) in [
            ("server", "hang_limit_ms = 600000"),
            ("cluster", "election_timeout_min_ms = 10000"),
            ("cluster", "election_timeout_max_ms = 20000"),
        ] {
            node.add_setting(section, line).expect("the configuration file should be accessible");
        }
    }
    let testbed = healthy(testbed).await;
    await_one_leader(&testbed).await;
    let nodes = &testbed.cluster.nodes;
    let index = testbed.cluster.leader().await.expect("the cluster should have a leader");
    let (leader, awaited, other) = (&nodes[index], &nodes[(index + 1) % 3], &nodes[(index + 2) % 3]);
    let status = leader.get_json("/v1/cluster").await.expect("the node should return its status");
    let id = |node: &Node| {
        let members = status["members"].as_array().expect("the status should list the members");
        let mut members = members.iter();
        let member = members.find(|member| member["name"] == node.name.as_str());
        json_u64(&member.expect("the node should be a member")["id"]).expect("the member should have an id")
    };

    // The first write opens the gateway's session.
    let mut client = other.client();
    assert_eq!(client.put("first", b"v").await.expect("the node should respond").status, 200);
    let _stopped = Stopped::consensusd_of(other);
    let stopped = Stopped::consensusd_of(awaited);
    let resume = async {
        tokio::time::sleep(PAUSE).await;
        drop(stopped);
    };
    let (put, ()) = tokio::join!(client.put("steps%2F1", b"v"), resume);
    assert_eq!(put.expect("the node should respond").status, 200);

    // Part of the pause elapses before the write reaches the log.
    let threshold = Some(PAUSE.as_secs_f64() / 2.0);
    let gateway_line = await_log_line(other, &["part=put steps/ "]).await;
    let forward = step_seconds(&gateway_line, &format!("forward/n{}", id(leader)));
    assert!(forward >= threshold, "{gateway_line}");
    let words = gateway_line.split_whitespace();
    let write = words.skip_while(|word| *word != "steps/").nth(1);
    let leader_line = await_log_line(leader, &["part=led", write.expect("the line should have a write id")]).await;
    for step in ["disk", "quorum"] {
        let waited = step_seconds(&leader_line, &format!("{step}/n{}", id(awaited)));
        assert!(waited >= threshold, "{step}: {leader_line}");
    }
    assert!(step_seconds(&leader_line, &format!("disk/n{}", id(leader))) < threshold, "{leader_line}");
    assert_eq!(step_seconds(&leader_line, &format!("disk/n{}", id(other))), None, "{leader_line}");
}
