//! Tests that the logs of real nodes show where a slow write spent its time.

use super::replicas::make_leader;
use crate::support::{healthy, metric, poll_until, test_cluster};
use mareedb_testbed::cluster::Node;
use mareedb_testbed::http::json_u64;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::time::Duration;

/// How long a follower stays stopped after the leader has persisted the write.
const PAUSE: Duration = Duration::from_millis(400);
/// The size of the write. It is far larger than the entries that the leader appends by itself.
const VALUE_BYTES: usize = 256 << 10;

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
    poll_until(async || {
        let log = fs::read_to_string(&node.log).expect("the log file should exist");
        let line = log.lines().find(|line| words.iter().all(|word| line.contains(word)));
        line.map(str::to_owned).ok_or_else(|| format!("no line with {words:?}: {}", node.log_tail()))
    })
    .await
}

/// Returns the number of bytes that a node has submitted to its log.
async fn log_bytes(node: &Node) -> u64 {
    metric(node, "mareedb_log_written_bytes_total").await
}

/// Waits until a leader without a quorum has persisted the large write. `before` is its earlier [`log_bytes`].
async fn await_persisted(leader: &Node, before: u64) {
    let index = async |name: &str| metric(leader, &format!("mareedb_raft_{name}_index{{group=\"1\"}}")).await;
    poll_until(async || {
        let submitted = log_bytes(leader).await - before;
        let is_persisted = submitted >= VALUE_BYTES as u64 && index("durable").await > index("commit").await;
        is_persisted.then_some(()).ok_or(format!("the write is not on disk; {submitted} bytes were submitted"))
    })
    .await;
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
        // Raise the timeouts so that neither the paused daemons nor a slow disk cause a leader change.
        for (section, line) in [
            ("server", "hang_limit_ms = 600000"),
            ("storage", "stall_limit_ms = 600000"),
            ("cluster", "election_timeout_min_ms = 10000"),
            ("cluster", "election_timeout_max_ms = 20000"),
        ] {
            node.add_setting(section, line).expect("the configuration file should be accessible");
        }
    }
    let testbed = healthy(testbed).await;
    let [leader, awaited, other] = &testbed.cluster.nodes[..] else { unreachable!() };
    // With these timeouts, groups that elected different leaders would take 40 s to settle on one.
    make_leader(&testbed.cluster, &leader.name).await;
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
    let before = log_bytes(leader).await;
    let _stopped = Stopped::consensusd_of(other);
    let stopped = Stopped::consensusd_of(awaited);
    let resume = async {
        // The leader's disk may be slower than any fixed pause, so the pause starts when it has finished.
        await_persisted(leader, before).await;
        tokio::time::sleep(PAUSE).await;
        drop(stopped);
    };
    let value = vec![b'v'; VALUE_BYTES];
    let (put, ()) = tokio::join!(client.put("steps%2F1", &value), resume);
    assert_eq!(put.expect("the node should respond").status, 200);

    let threshold = Some(PAUSE.as_secs_f64());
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
    let disk = |node: &Node| step_seconds(&leader_line, &format!("disk/n{}", id(node)));
    assert!(disk(leader).is_some() && disk(leader) < disk(awaited), "{leader_line}");
    assert_eq!(disk(other), None, "{leader_line}");
}
