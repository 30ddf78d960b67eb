//! Tests that a command exits promptly when its output pipe is closed.

use crate::fake::{Fake, Mode, cli};
use std::io::{BufRead, BufReader};
use std::process::ExitStatus;
use std::time::{Duration, Instant};

/// Maximum wait for a command to exit. Allows for busy machines.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Reads one line and closes the pipe, like `head -1`. Then waits for the command to exit.
fn head(endpoint: &str, arguments: &[&str]) -> (String, ExitStatus) {
    let mut child = cli(&[endpoint], arguments).spawn().unwrap();
    let mut line = String::new();
    let mut output = BufReader::with_capacity(16, child.stdout.take().unwrap());
    output.read_line(&mut line).unwrap();
    drop(output);
    let started = Instant::now();
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            return (line, status);
        }
        if started.elapsed() > EXIT_TIMEOUT {
            child.kill().unwrap();
            panic!("{arguments:?} is still running after its output pipe was closed");
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn scan_and_monitor_exit_when_pipe_closes() {
    let node = Fake::start(Mode::Endless);
    let (line, status) = head(&node.endpoint, &["scan"]);
    assert_eq!((&*line, status.code()), ("k1\tvalue\n", Some(0)));
    // The monitor exits at its next refresh, or earlier if the interval is long.
    for interval in ["1ms", "60s"] {
        let monitor = ["cluster", "monitor", "--interval", interval];
        let (line, status) = head(&node.endpoint, &monitor);
        assert!(line.starts_with('┌'), "{line}");
        assert_eq!(status.code(), Some(0));
    }
}

#[test]
fn exit_code_reflects_verdict_when_pipe_is_closed() {
    let node = Fake::start(Mode::Normal);
    let mut child = cli(&[&node.endpoint], &["cluster", "status"]).spawn().unwrap();
    drop(child.stdout.take());
    assert_eq!(child.wait().unwrap().code(), Some(10));
}
