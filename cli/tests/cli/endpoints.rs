//! Tests failover between endpoints. Unresponsive nodes are skipped within `--timeout`, and a request is retried only
//! if that is safe.

use crate::fake::{Fake, KEYS, Mode, REVISION, cli, stopped};
use std::process::Output;
use std::time::{Duration, Instant};

/// Tolerance on top of `--timeout` for a busy machine.
const SLACK: Duration = Duration::from_secs(2);

fn run(endpoints: &[&str], arguments: &[&str]) -> (Output, Duration) {
    let started = Instant::now();
    let output = cli(endpoints, arguments).output().unwrap();
    (output, started.elapsed())
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn unresponsive_node_is_skipped() {
    let (_open, silent) = stopped();
    let live = Fake::start(Mode::Normal);
    for (arguments, expected) in [
        (&["get", "k1"][..], "value"),
        (&["put", "k1", "v"], "OK revision 4711"),
        (&["scan"], "k4\tvalue"),
        (&["cluster", "elections"], "REASON"),
    ] {
        let endpoints = [silent.as_str(), &live.endpoint];
        let arguments = [&["--timeout", "3s"], arguments].concat();
        let (output, elapsed) = run(&endpoints, &arguments);
        assert_eq!(output.status.code(), Some(0), "{arguments:?}: {output:?}");
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains(expected), "{arguments:?}: {text}");
        assert!(elapsed < Duration::from_secs(3), "{arguments:?}: {elapsed:?}");
    }
}

#[test]
fn a_node_without_a_quorum_or_with_broken_connections_is_skipped() {
    let live = Fake::start(Mode::Normal);
    for mode in [Mode::NoQuorum, Mode::Disconnects, Mode::Hangs] {
        let faulty = Fake::start(mode);
        let endpoints = [faulty.endpoint.as_str(), &live.endpoint];
        let (output, _) = run(&endpoints, &["--timeout", "2s", "put", "k", "v"]);
        assert_eq!(output.status.code(), Some(0), "{mode:?}: {output:?}");
        // ONCE-1: both requests have the same idempotency key.
        let (first, second) = (&faulty.puts.lock().unwrap()[0], live.puts.lock().unwrap().pop());
        let second = second.unwrap();
        assert_eq!(first.idempotency_key, second.idempotency_key);
        assert!(first.timeout_ms < 1_000, "the first endpoint should get only part of the timeout: {first:?}");
    }
}

#[test]
fn read_without_response_exits_with_2_within_timeout() {
    let (_open, one) = stopped();
    let (_other, two) = stopped();
    let endpoints = [one.as_str(), &two];
    for arguments in [&["get", "k"][..], &["scan"], &["cluster", "status"]] {
        let arguments = [&["--timeout", "1s"], arguments].concat();
        let (output, elapsed) = run(&endpoints, &arguments);
        let text = stderr(&output);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {text}");
        assert!(!text.contains("OUTCOME_UNKNOWN"), "{text}");
        assert!(text.contains(&one) && text.contains(&two), "{text}");
        assert!(elapsed < Duration::from_secs(1) + SLACK, "{elapsed:?}");
    }
}

#[test]
fn monitor_continues_when_no_node_responds() {
    // Nothing listens on port 1.
    let monitor = ["cluster", "monitor", "--interval", "1ms", "--count", "3"];
    for (format, in_stdout, in_stderr) in [("table", 3, 0), ("json", 0, 3)] {
        let arguments = [&monitor[..], &["-o", format]].concat();
        let (output, _) = run(&["127.0.0.1:1"], &arguments);
        assert_eq!(output.status.code(), Some(2), "{format}: {output:?}");
        let count = |text: &[u8]| {
            let text = String::from_utf8_lossy(text);
            text.matches("error: no node responded\n").count()
        };
        assert_eq!(count(&output.stdout), in_stdout, "{format}: {output:?}");
        assert_eq!(count(&output.stderr), in_stderr, "{format}: {output:?}");
    }
}

#[test]
fn a_write_of_unknown_outcome_reports_its_idempotency_key() {
    let hangs = Fake::start(Mode::Hangs);
    let (output, _) = run(&[&hangs.endpoint], &["--timeout", "1s", "put", "k", "v"]);
    let text = stderr(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("OUTCOME_UNKNOWN"), "{text}");
    let sent = hangs.puts.lock().unwrap()[0].idempotency_key.clone();
    assert!(sent.starts_with("cli-"), "{sent}");
    let option = format!("--idempotency-key {sent}\n");
    assert!(text.contains(&option), "{text}");

    // The retry that the error suggests succeeds. A user-supplied idempotency key is also reported.
    let live = Fake::start(Mode::Normal);
    let again = ["put", "k", "v", "--idempotency-key", &sent];
    let (output, _) = run(&[&live.endpoint], &again);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert_eq!(live.puts.lock().unwrap()[0].idempotency_key, sent);
    for write in [&["del", "k"][..], &["txn", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cli/fake/txn.json")]] {
        let given = ["--timeout", "500ms", "--idempotency-key", "order-17"];
        let (output, _) = run(&[&hangs.endpoint], &[write, &given].concat());
        let text = stderr(&output);
        assert!(text.contains("--idempotency-key order-17\n"), "{text}");
    }
}

#[test]
fn administrative_change_without_response_has_an_unknown_outcome() {
    let (_open, silent) = stopped();
    for change in
        [&["licence", "install", "/dev/null"][..], &["partition", "split", "m"], &["partition", "move", "2", "--unpin"]]
    {
        let (output, _) = run(&[&silent], &[&["--timeout", "200ms"], change].concat());
        let text = stderr(&output);
        assert!(text.contains("OUTCOME_UNKNOWN") && text.contains("safe to retry"), "{change:?}: {text}");
    }
}

#[test]
fn failed_retry_does_not_mask_unknown_outcome() {
    let hangs = Fake::start(Mode::Hangs);
    let no_quorum = Fake::start(Mode::NoQuorum);
    let endpoints = [hangs.endpoint.as_str(), &no_quorum.endpoint];
    let (output, _) = run(&endpoints, &["--timeout", "1s", "put", "k", "v"]);
    let text = stderr(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("OUTCOME_UNKNOWN"), "{text}");
    assert!(text.contains("NO_QUORUM: two are down"), "{text}");
}

#[test]
fn leadership_transfer_without_response_is_not_retried() {
    let live = Fake::start(Mode::Normal);
    for mode in [Mode::Disconnects, Mode::Hangs] {
        let faulty = Fake::start(mode);
        let endpoints = [faulty.endpoint.as_str(), &live.endpoint];
        let transfer = ["--timeout", "1s", "cluster", "transfer-leadership"];
        let (output, _) = run(&endpoints, &transfer);
        let text = stderr(&output);
        assert_eq!(output.status.code(), Some(1), "{mode:?}: {text}");
        assert!(text.contains("OUTCOME_UNKNOWN"), "{mode:?}: {text}");
        assert!(!text.contains("idempotency"), "{mode:?}: {text}");
        assert_eq!(faulty.transfers.lock().unwrap().len(), 1, "{mode:?}");
        assert_eq!(live.transfers.lock().unwrap().len(), 0, "{mode:?}");
    }
    // A refused connection is safe to retry at the next endpoint.
    let endpoints = ["127.0.0.1:1", live.endpoint.as_str()];
    let (output, _) = run(&endpoints, &["cluster", "transfer-leadership"]);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert_eq!(live.transfers.lock().unwrap().len(), 1);
}

#[test]
fn stalled_scan_resumes_at_next_node() {
    let hangs = Fake::start(Mode::Hangs);
    let live = Fake::start(Mode::Normal);
    let endpoints = [hangs.endpoint.as_str(), &live.endpoint];
    let scan = ["--timeout", "1s", "scan", "k", "--keys-only"];
    let (output, elapsed) = run(&endpoints, &scan);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(text.lines().collect::<Vec<_>>(), KEYS);
    let request = &live.ranges.lock().unwrap()[0];
    assert_eq!(&request.start[..], b"k2\0");
    assert_eq!(&request.end[..], b"l");
    assert_eq!(request.revision, REVISION, "the scan should resume at the same revision");
    assert!(elapsed < Duration::from_secs(2) + SLACK, "{elapsed:?}");
}
