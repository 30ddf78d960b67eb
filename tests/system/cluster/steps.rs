//! Tests that the logs of real nodes show where a slow write spent its time.

use crate::support::{PATIENCE, await_one_leader, bed, healthy};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::json_u64;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::time::Duration;

/// How long a follower is stopped while the write waits for it.
const STOP: Duration = Duration::from_millis(400);

/// A guard that keeps a daemon stopped (SIGSTOP) until it is dropped.
struct Stopped(Pid);

impl Stopped {
    fn consensusd_of(node: &Node) -> Stopped {
        let pid = node.signal_daemon("consensusd", Signal::SIGSTOP);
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
async fn line(node: &Node, words: &[&str]) -> String {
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
    let found = tokio::time::timeout(PATIENCE, found).await;
    found.unwrap_or_else(|_| panic!("no line with {words:?}: {}", node.log_tail()))
}

/// Returns the duration of a slow request's step in seconds, or `None` if the line has no such step.
fn took(line: &str, step: &str) -> Option<f64> {
    let mut words = line.split_whitespace();
    let times = words.find_map(|word| word.strip_prefix(step)?.strip_prefix('='))?;
    times.split_once('+')?.1.parse().ok()
}

/// Both followers are paused and one is resumed, so the quorum waits for the resumed follower. The write is sent to the
/// other follower, whose gateway logs the forwarding time. The leader logs each node's disk time under the same write
/// id.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_steps_of_a_slow_write_name_the_follower_that_it_waited_for() {
    let bed = bed(3, "[log]\nlevel = \"mareedb_gatewayd=debug\"\n");
    for node in &bed.cluster.nodes {
        // Raise the timeouts so that the paused daemons are not considered dead.
        for (section, line) in [
            ("server", "hang_limit_ms = 600000"),
            ("cluster", "election_timeout_min_ms = 10000"),
            ("cluster", "election_timeout_max_ms = 20000"),
        ] {
            node.add_setting(section, line).expect("the configuration file should be accessible");
        }
    }
    let bed = healthy(bed).await;
    await_one_leader(&bed).await;
    let nodes = &bed.cluster.nodes;
    let at = bed.cluster.leader().await.expect("the cluster should have a leader");
    let (leader, awaited, other) = (&nodes[at], &nodes[(at + 1) % 3], &nodes[(at + 2) % 3]);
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
    let goes_on = async {
        tokio::time::sleep(STOP).await;
        drop(stopped);
    };
    let (put, ()) = tokio::join!(client.put("steps%2F1", b"v"), goes_on);
    assert_eq!(put.expect("the node should respond").status, 200);

    // Part of the pause elapses before the write reaches the log.
    let long = Some(STOP.as_secs_f64() / 2.0);
    let asked = line(other, &["part=put steps/ "]).await;
    let forward = took(&asked, &format!("forward/n{}", id(leader)));
    assert!(forward >= long, "{asked}");
    let words = asked.split_whitespace();
    let write = words.skip_while(|word| *word != "steps/").nth(1);
    let led = line(leader, &["part=led", write.expect("the line should have a write id")]).await;
    for step in ["disk", "quorum"] {
        let waited = took(&led, &format!("{step}/n{}", id(awaited)));
        assert!(waited >= long, "{step}: {led}");
    }
    assert!(took(&led, &format!("disk/n{}", id(leader))) < long, "{led}");
    assert_eq!(took(&led, &format!("disk/n{}", id(other))), None, "{led}");
}
