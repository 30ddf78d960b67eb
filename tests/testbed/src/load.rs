//! Generates a constant write load, and verifies that no acknowledged write was lost or applied twice.
//!
//! Each client writes its own keys, once each, at a fixed rate. The load is an open loop: a slow write does not shift
//! the schedule of later writes, so stalls are measured at their full length. Clients retry only after a broken
//! connection, with the same Idempotency-Key. Any status other than 200 is a failure. A key's version counts its
//! writes, so a version above 1 means that a write was applied twice.

use crate::http::{Client, RequestError, json_u64, percent_encode};
use bytes::Bytes;
use hdrhistogram::Histogram;
use http::Method;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// Parameters of a load.
#[derive(Clone, Debug)]
pub struct Plan {
    /// REST addresses; clients are spread over them evenly.
    pub targets: Vec<SocketAddr>,
    /// Number of clients, which write concurrently.
    pub clients: usize,
    /// Total writes per second across all clients. Must be at least 1.
    pub rate: u32,
    /// Size of each value.
    pub value_bytes: usize,
    /// Prefix of every key.
    pub prefix: String,
}

/// A load that runs until it is stopped.
pub struct Load {
    plan: Plan,
    started: Instant,
    shared: Arc<Shared>,
    tasks: Vec<JoinHandle<u64>>,
}

struct Shared {
    stop: AtomicBool,
    acknowledged: AtomicU64,
    retried: AtomicU64,
    failures: Mutex<Vec<String>>,
    clients: Vec<Progress>,
    latency_us: Mutex<Histogram<u64>>,
}

/// Value of [`Progress::due_us`] for a client that has stopped writing.
const STOPPED: u64 = u64::MAX;

/// Progress of one client. Times are relative to the start of the load.
#[derive(Default)]
struct Progress {
    /// Scheduled time of the first unacknowledged write.
    due_us: AtomicU64,
    acknowledged: AtomicU64,
    /// Longest delay of an acknowledged write since the last [`Progress::take_longest_delay`].
    longest_us: AtomicU64,
}

impl Progress {
    /// Sets the scheduled time of the next write, which may be in the past.
    fn set_due(&self, due: Duration) {
        self.due_us.store(micros(due), Ordering::Release);
    }

    /// Records the delay of a completed write. The caller must then call [`Progress::set_due`] or
    /// [`Progress::mark_stopped`].
    fn record_delay(&self, delay_us: u64) {
        self.longest_us.fetch_max(delay_us, Ordering::Relaxed);
    }

    /// Marks the client as having stopped writing.
    fn mark_stopped(&self) {
        self.due_us.store(STOPPED, Ordering::Release);
    }

    /// Returns the longest delay since the last call. A pending write counts with its delay so far.
    fn take_longest_delay(&self, now: Duration) -> Duration {
        // Read `due_us` first, so that a write that completes between the two reads is included in `longest_us`.
        let age = micros(now).saturating_sub(self.due_us.load(Ordering::Acquire));
        Duration::from_micros(age.max(self.longest_us.swap(0, Ordering::Relaxed)))
    }

    /// Returns the number of acknowledged writes, or `None` if the client has stopped.
    fn acknowledged(&self) -> Option<u64> {
        let stopped = self.due_us.load(Ordering::Acquire) == STOPPED;
        (!stopped).then(|| self.acknowledged.load(Ordering::Relaxed))
    }
}

/// Totals of a finished load.
#[derive(Debug)]
pub struct Summary {
    /// Acknowledged writes.
    pub acknowledged: u64,
    /// Retries after a broken connection.
    pub retried: u64,
    /// The error of each failed request.
    pub failures: Vec<String>,
    /// Acknowledged writes of each client, whose keys are numbered from 0.
    pub acknowledged_by_client: Vec<u64>,
    /// Time from each write's scheduled start to its response.
    pub latency_us: Histogram<u64>,
}

/// Result of [`check`].
#[derive(Debug, Default)]
pub struct Verdict {
    /// Number of acknowledged keys that hold the expected value.
    pub found: u64,
    /// Acknowledged keys that are missing or hold a different value.
    pub lost: Vec<String>,
    /// Keys whose version shows that they were written more than once.
    pub twice: Vec<String>,
}

impl Load {
    /// Starts the clients.
    pub fn start(plan: Plan) -> Load {
        let shared = Arc::new(Shared {
            stop: AtomicBool::new(false),
            acknowledged: AtomicU64::new(0),
            retried: AtomicU64::new(0),
            failures: Mutex::new(Vec::new()),
            clients: (0..plan.clients).map(|_| Progress::default()).collect(),
            latency_us: Mutex::new(histogram()),
        });
        let started = Instant::now();
        let tasks =
            (0..plan.clients).map(|client| tokio::spawn(run(plan.clone(), client, started, shared.clone()))).collect();
        Load { plan, started, shared, tasks }
    }

    /// Returns the number of acknowledged writes so far.
    pub fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    /// Returns the number of failed requests so far.
    pub fn failed(&self) -> usize {
        self.shared.failures.lock().expect("not poisoned").len()
    }

    /// Returns each client's number of acknowledged writes, or `None` for a client that stopped after a failure.
    pub fn acknowledged_by_client(&self) -> Vec<Option<u64>> {
        let clients = self.shared.clients.iter();
        clients.map(Progress::acknowledged).collect()
    }

    /// Returns each client's longest delay since the last call. A pending write counts with its delay so far, and
    /// counts again in the next call.
    pub fn take_longest_delays(&self) -> Vec<Duration> {
        let now = self.started.elapsed();
        let clients = self.shared.clients.iter();
        clients.map(|client| client.take_longest_delay(now)).collect()
    }

    /// Stops the clients after their current writes.
    pub async fn stop(self) -> Summary {
        self.shared.stop.store(true, Ordering::Relaxed);
        let mut acknowledged_by_client = Vec::new();
        for task in self.tasks {
            acknowledged_by_client.push(task.await.expect("a client does not panic"));
        }
        let latency_us = self.shared.latency_us.lock().expect("not poisoned").clone();
        Summary {
            acknowledged: self.shared.acknowledged.load(Ordering::Relaxed),
            retried: self.shared.retried.load(Ordering::Relaxed),
            failures: self.shared.failures.lock().expect("not poisoned").clone(),
            acknowledged_by_client,
            latency_us,
        }
    }

    /// Returns the parameters of the load.
    pub fn plan(&self) -> &Plan {
        &self.plan
    }
}

/// Returns an empty histogram for microsecond values of up to two minutes, with three significant digits.
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 120_000_000, 3).expect("constant bounds are valid")
}

/// Converts a duration to whole microseconds.
pub fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

fn key(plan: &Plan, client: usize, number: u64) -> String {
    format!("{}{client:03}-{number:08}", plan.prefix)
}

fn value(plan: &Plan, client: usize, number: u64) -> Bytes {
    let mut value = format!("{client}:{number}:").into_bytes();
    value.resize(plan.value_bytes.max(value.len()), b'.');
    Bytes::from(value)
}

/// Runs one client until the load is stopped or a write fails. Returns the number of acknowledged keys, which are
/// numbered from 0.
async fn run(plan: Plan, client: usize, started: Instant, shared: Arc<Shared>) -> u64 {
    let interval = Duration::from_secs_f64(plan.clients as f64 / f64::from(plan.rate));
    let offset = interval.mul_f64(client as f64 / plan.clients as f64);
    let mut connection = Client::new(plan.targets[client % plan.targets.len()]);
    let progress = &shared.clients[client];
    let mut number = 0u64;
    loop {
        let after = offset + interval.mul_f64(number as f64);
        progress.set_due(after);
        let due = started + after;
        tokio::time::sleep_until(due.into()).await;
        if shared.stop.load(Ordering::Relaxed) {
            return number;
        }
        let written = write(&plan, client, number, &mut connection, &shared).await;
        let delay = micros(due.elapsed());
        progress.record_delay(delay);
        shared.latency_us.lock().expect("not poisoned").saturating_record(delay);
        match written {
            Ok(()) => {
                shared.acknowledged.fetch_add(1, Ordering::Relaxed);
                progress.acknowledged.fetch_add(1, Ordering::Relaxed);
                number += 1;
            }
            Err(reason) => {
                shared.failures.lock().expect("not poisoned").push(reason);
                // This must follow the push, because readers that see a stopped client expect its error in `failures`.
                progress.mark_stopped();
                // The outcome of this write is unknown, so its key does not count as acknowledged.
                return number;
            }
        }
    }
}

async fn write(
    plan: &Plan,
    client: usize,
    number: u64,
    connection: &mut Client,
    shared: &Shared,
) -> Result<(), String> {
    let key = key(plan, client, number);
    let path = format!("/v1/kv/{key}?timeout_ms=20000");
    let headers = [("idempotency-key", key.as_str())];
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let response = connection
            .request(Method::PUT, &path, &headers, value(plan, client, number), Duration::from_secs(25))
            .await;
        match response {
            Ok(response) if response.status == 200 => return Ok(()),
            Ok(response) => {
                return Err(format!("{key}: {} {}", response.status, String::from_utf8_lossy(&response.body)));
            }
            Err(RequestError::TimedOut) => return Err(format!("{key}: request timed out")),
            Err(error) if Instant::now() >= deadline => return Err(format!("{key}: {error}")),
            Err(RequestError::Connect(_)) => {
                // The node is down, and this client does not fail over.
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            Err(RequestError::ConnectionLost(_)) => {
                shared.retried.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

/// Reads back all keys of a stopped load through `addr`, and compares them with the acknowledged writes.
///
/// # Errors
/// Returns an error if a page of keys cannot be read.
pub async fn check(plan: &Plan, summary: &Summary, addr: SocketAddr) -> Result<Verdict, String> {
    let mut client = Client::new(addr);
    let mut verdict = Verdict::default();
    let mut expected = std::collections::BTreeMap::new();
    for (at, count) in summary.acknowledged_by_client.iter().enumerate() {
        for number in 0..*count {
            expected.insert(key(plan, at, number), value(plan, at, number));
        }
    }
    let mut token = String::new();
    loop {
        let path = format!("/v1/kv?prefix={}&limit=1000&encoding=utf8&page_token={token}", plan.prefix);
        let response = client.get(&path).await.map_err(|error| error.to_string())?;
        if response.status != 200 {
            return Err(format!("{}: {}", response.status, String::from_utf8_lossy(&response.body)));
        }
        let page = response.json();
        for item in page["items"].as_array().into_iter().flatten() {
            let name = item["key"].as_str().unwrap_or_default().to_owned();
            if json_u64(&item["version"]) != Some(1) {
                verdict.twice.push(name.clone());
            }
            if let Some(value) = expected.remove(&name) {
                if item["value"].as_str().map(str::as_bytes) == Some(&value[..]) {
                    verdict.found += 1;
                } else {
                    verdict.lost.push(name);
                }
            }
        }
        match page["next_page_token"].as_str() {
            Some(next) if !next.is_empty() => token = percent_encode(next),
            _ => break,
        }
    }
    verdict.lost.extend(expected.into_keys());
    Ok(verdict)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_clients_write_the_same_key() {
        let plan = Plan { targets: vec![], clients: 2, rate: 1, value_bytes: 16, prefix: "p/".into() };
        assert_ne!(key(&plan, 1, 11), key(&plan, 11, 1));
        assert_eq!(value(&plan, 0, 0).len(), 16);
    }

    #[test]
    fn pending_write_counts_with_its_delay_so_far() {
        let ms = Duration::from_millis;
        let client = Progress::default();
        client.set_due(ms(10));
        assert_eq!(client.take_longest_delay(ms(5)), ms(0), "not due yet");
        assert_eq!(client.take_longest_delay(ms(110)), ms(100));
        client.record_delay(micros(ms(150)));
        client.set_due(ms(43));
        assert_eq!(client.take_longest_delay(ms(160)), ms(150), "the completed write has the longer delay");
        assert_eq!(client.take_longest_delay(ms(160)), ms(117), "the next write is still pending");
        client.record_delay(micros(ms(120)));
        client.acknowledged.fetch_add(1, Ordering::Relaxed);
        client.set_due(ms(1000));
        assert_eq!(client.acknowledged(), Some(1));
        client.mark_stopped();
        assert_eq!(client.acknowledged(), None);
        assert_eq!(client.take_longest_delay(ms(5000)), ms(120));
        assert_eq!(client.take_longest_delay(ms(5000)), ms(0), "no write is pending");
    }
}
