//! Long-running kubectl processes that create and watch objects. Starting one for each object would take longer than
//! the stalls that are measured.

use super::apiserver::ApiServer;
use crate::output::to_text;
use crate::process::Background;
use serde_json::json;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

const OUTPUT_TIMEOUT: Duration = Duration::from_secs(60);

/// The name of an object or a watch event, and the time at which kubectl printed it.
type Line = (String, Instant);

/// A kubectl process that prints a line for each object or event.
pub(super) struct Kubectl {
    process: Background,
    lines: watch::Receiver<Vec<Line>>,
    log: PathBuf,
}

impl Kubectl {
    /// Starts a process that prints each event.
    pub(super) fn watch(server: &ApiServer) -> Result<Kubectl, String> {
        Kubectl::start(server, "get", &["configmaps", "--watch", "--output=name"])
    }

    /// Starts a process that prints each event of the watch at `path` as a line of JSON.
    pub(super) fn watch_raw(server: &ApiServer, path: &str) -> Result<Kubectl, String> {
        Kubectl::start(server, "get", &["--raw", path])
    }

    fn start(server: &ApiServer, verb: &str, arguments: &[&str]) -> Result<Kubectl, String> {
        let (mut command, log) = (server.kubectl(), server.dir.join(format!("kubectl-{verb}.log")));
        command.arg(verb).args(arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(File::create(&log).map_err(to_text)?);
        let mut process = Background::start(command)?;
        let output = BufReader::new(process.0.stdout.take().expect("the output is piped"));
        let (sender, lines) = watch::channel(Vec::new());
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                sender.send_modify(|lines| lines.push((line.replace("configmap/", ""), Instant::now())));
            }
        });
        Ok(Kubectl { process, lines, log })
    }

    /// Returns all lines that were printed so far.
    pub(super) fn lines(&self) -> Vec<String> {
        self.lines.borrow().iter().map(|(line, _)| line.clone()).collect()
    }

    /// Waits until the output satisfies `accept`.
    pub(super) async fn await_output(&mut self, accept: impl Fn(&[Line]) -> bool) -> Result<(), String> {
        match timeout(OUTPUT_TIMEOUT, self.lines.wait_for(|lines| accept(lines))).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(format!("kubectl has exited; see {}", self.log.display())),
            Err(_) => Err(format!("kubectl has stalled for {OUTPUT_TIMEOUT:?}; see {}", self.log.display())),
        }
    }

    /// Returns the longest time without output that overlaps a period. Waits for the first line after the period.
    pub(super) async fn longest_stall(&mut self, from: Instant, until: Instant) -> Result<Duration, String> {
        self.await_output(|lines| lines.last().is_some_and(|(_, at)| *at > until)).await?;
        Ok(longest_gap(&self.lines.borrow(), from, until))
    }
}

fn longest_gap(lines: &[Line], from: Instant, until: Instant) -> Duration {
    let gaps = lines.windows(2).map(|pair| (pair[0].1, pair[1].1));
    gaps.filter(|(start, end)| *end > from && *start <= until).map(|(start, end)| end - start).max().unwrap_or_default()
}

/// A `kubectl create` that reads objects from a pipe, creates them one at a time, and prints those that succeed.
pub(super) struct Creator {
    pub(super) kubectl: Kubectl,
    /// Dropping this sender ends the input.
    stop: mpsc::Sender<()>,
    submitted: JoinHandle<usize>,
}

impl Creator {
    /// Starts to submit one object per `interval`.
    pub(super) fn start(server: &ApiServer, interval: Duration) -> Result<Creator, String> {
        let mut kubectl = Kubectl::start(server, "create", &["--filename=-", "--validate=false", "--output=name"])?;
        let mut input = kubectl.process.0.stdin.take().expect("the input is piped");
        let (stop, stopped) = mpsc::channel();
        let submitted = tokio::task::spawn_blocking(move || {
            let mut count = 0;
            while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout)
                && input.write_all(config_map(count).as_bytes()).is_ok()
            {
                count += 1;
            }
            count
        });
        Ok(Creator { kubectl, stop, submitted })
    }

    /// Waits until kubectl has exited. Returns the number of submitted objects and the names of the acknowledged ones.
    pub(super) async fn finish(mut self) -> Result<(usize, Vec<String>), String> {
        drop(self.stop);
        let exit = async { while self.kubectl.lines.changed().await.is_ok() {} };
        timeout(OUTPUT_TIMEOUT, exit).await.map_err(|_| "kubectl did not exit at the end of its input")?;
        Ok((self.submitted.await.map_err(to_text)?, self.kubectl.lines()))
    }
}

fn config_map(number: usize) -> String {
    let (name, value) = (format!("object-{number:08}"), "v".repeat(1024));
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"key": value}}).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_counts_in_full_if_it_overlaps_the_period() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let lines = [0, 20, 23, 24, 31, 60].map(|seconds| (String::new(), at(seconds)));
        assert_eq!(longest_gap(&lines, at(21), at(23)).as_secs(), 3);
        assert_eq!(longest_gap(&lines, at(21), at(25)).as_secs(), 7);
    }
}
