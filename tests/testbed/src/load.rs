//! A constant load of writes, and the check that no acknowledged write was lost and none was applied twice.
//!
//! Each client writes keys of its own, each key once, at a fixed rate in an open loop: a write that waits does not
//! delay the time at which the next one is due, so a stall shows with its whole length. Clients retry only after a broken
//! connection, with the same Idempotency-Key; any status but 200 is a failure. A key's version is the number of its writes:
//! above 1, one was applied twice.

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
    /// Writes a second, all clients together; at least one.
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

/// [`Progress::due_us`] of a client that writes no more.
const ENDED: u64 = u64::MAX;

/// Progress of one client. Times count from the start of the load.
#[derive(Default)]
struct Progress {
    /// When the write that is not acknowledged yet was due.
    due_us: AtomicU64,
    acknowledged: AtomicU64,
    /// Longest delay of an acknowledged write since the last [`Progress::take_longest_delay`].
    longest_us: AtomicU64,
}

impl Progress {
    /// Sets when the next write to be acknowledged is due, or was.
    fn set_due(&self, due: Duration) {
        self.due_us.store(micros(due), Ordering::Release);
    }

    /// The write got its response after this delay. [`Progress::set_due`] or [`Progress::end`] must follow.
    fn record_delay(&self, delay_us: u64) {
        self.longest_us.fetch_max(delay_us, Ordering::Relaxed);
    }

    /// No write follows.
    fn end(&self) {
        self.due_us.store(ENDED, Ordering::Release);
    }

    /// The longest delay since the last call. A write that still waits counts with its age.
    fn take_longest_delay(&self, now: Duration) -> Duration {
        // Read first: a write that gets its response in between is in `longest_us` then.
        let age = micros(now).saturating_sub(self.due_us.load(Ordering::Acquire));
        Duration::from_micros(age.max(self.longest_us.swap(0, Ordering::Relaxed)))
    }

    /// Acknowledged writes; `None`: the client has ended.
    fn acknowledged(&self) -> Option<u64> {
        let ended = self.due_us.load(Ordering::Acquire) == ENDED;
        (!ended).then(|| self.acknowledged.load(Ordering::Relaxed))
    }
}

/// Totals of a load that has ended.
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
    /// Time from when a write was due to its response.
    pub latency_us: Histogram<u64>,
}

/// Result of [`check`].
#[derive(Debug, Default)]
pub struct Verdict {
    /// Acknowledged keys that hold their value.
    pub found: u64,
    /// Acknowledged keys that are absent or hold another value.
    pub lost: Vec<String>,
    /// Keys that were written more than once, by their version.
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

    /// Acknowledged writes so far.
    pub fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    /// Failed requests so far.
    pub fn failed(&self) -> usize {
        self.shared.failures.lock().expect("not poisoned").len()
    }

    /// Acknowledged writes of each client so far; `None`: the client has ended with a failure.
    pub fn acknowledged_by_client(&self) -> Vec<Option<u64>> {
        let clients = self.shared.clients.iter();
        clients.map(Progress::acknowledged).collect()
    }

    /// The longest delay of each client since the last call; a write that still waits counts with its age, and later again.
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

    /// The parameters that it was started with.
    pub fn plan(&self) -> &Plan {
        &self.plan
    }
}

/// An empty histogram of microseconds: up to two minutes, with three significant digits.
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 120_000_000, 3).expect("constant bounds are valid")
}

/// A duration in whole microseconds.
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

/// One client, until the load is stopped or a write fails. Returns how many of its keys, from 0, are acknowledged.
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
            Err(why) => {
                shared.failures.lock().expect("not poisoned").push(why);
                // After the push: readers that see the end expect its reason in `failures`.
                progress.end();
                // Whether this key was written is unknown, so the acknowledged keys end before it.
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
    let end = Instant::now() + Duration::from_secs(30);
    loop {
        let response = connection
            .request(Method::PUT, &path, &headers, value(plan, client, number), Duration::from_secs(25))
            .await;
        match response {
            Ok(response) if response.status == 200 => return Ok(()),
            Ok(response) => {
                return Err(format!("{key}: {} {}", response.status, String::from_utf8_lossy(&response.body)));
            }
            Err(RequestError::TimedOut) => return Err(format!("{key}: no answer in time")),
            Err(error) if Instant::now() >= end => return Err(format!("{key}: {error}")),
            Err(RequestError::Connect(_)) => {
                // The node is down, and this client uses no other one.
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            Err(RequestError::ConnectionLost(_)) => {
                shared.retried.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

/// Reads all keys of a stopped load back through `addr`, page by page, and compares.
///
/// # Errors
/// A page could not be read.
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
    fn a_write_that_still_waits_counts_with_its_age() {
        let ms = Duration::from_millis;
        let client = Progress::default();
        client.set_due(ms(10));
        assert_eq!(client.take_longest_delay(ms(5)), ms(0), "not due yet");
        assert_eq!(client.take_longest_delay(ms(110)), ms(100));
        client.record_delay(micros(ms(150)));
        client.set_due(ms(43));
        assert_eq!(client.take_longest_delay(ms(160)), ms(150), "longer than its successor");
        assert_eq!(client.take_longest_delay(ms(160)), ms(117), "which waits, too");
        client.record_delay(micros(ms(120)));
        client.acknowledged.fetch_add(1, Ordering::Relaxed);
        client.set_due(ms(1000));
        assert_eq!(client.acknowledged(), Some(1));
        client.end();
        assert_eq!(client.acknowledged(), None);
        assert_eq!(client.take_longest_delay(ms(5000)), ms(120));
        assert_eq!(client.take_longest_delay(ms(5000)), ms(0), "nothing waits any more");
    }
}
