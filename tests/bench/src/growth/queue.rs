//! A queue workload, which appends keys at the tail and deletes them at the head.

use crate::bulk::{self, Writing, scattered_key};
use crate::system::{Figures, GrpcClient, QUEUE, Servers};
use bytes::Bytes;
use http::Method;
use mareedb_testbed::http::Client;
use mareedb_testbed::load::{histogram, micros};
use serde::Serialize;
use serde_json::Value;
use std::cell::Cell;
use std::fmt::Write;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Number of keys at the tail of the queue, which only [`consume`] deletes.
pub(super) const LEFT: u64 = 200_000;
const TXN_OPERATIONS: u64 = 100;
const CLIENTS: usize = 8;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

fn key(number: u64) -> String {
    format!("{QUEUE}{number:012}")
}

/// Writes the keys with these numbers.
pub(super) async fn write(servers: &Servers, numbers: Range<u64>) -> Result<(), String> {
    let plan = bulk::Plan {
        numbers,
        pair: |number| (key(number), Bytes::from_static(b"job")),
        txn_puts: TXN_OPERATIONS,
        clients: CLIENTS,
        grpc: GrpcClient::Minimal,
    };
    let mut writing = Writing::start(servers, plan).await?;
    writing.finish(Duration::from_secs(10), |_| {}).await
}

/// Deletes the first `keys` keys of the queue, roughly in order.
pub(super) async fn delete(servers: &Servers, keys: u64) -> Result<(), String> {
    let cluster = servers.cluster().ok_or("this benchmark requires a Maree-DB cluster")?;
    let next = Arc::new(AtomicU64::new(0));
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let mut client = Client::new(cluster.nodes[client % cluster.nodes.len()].rest());
        let next = next.clone();
        clients.spawn(async move {
            loop {
                let from = next.fetch_add(TXN_OPERATIONS, Ordering::Relaxed);
                if from >= keys {
                    return Ok::<_, String>(());
                }
                let body = deletions(from..(from + TXN_OPERATIONS).min(keys));
                let path = "/v1/txn?encoding=utf8";
                let done = client.request(Method::POST, path, &[], body.into(), REQUEST_TIMEOUT);
                let done = done.await.map_err(|error| error.to_string())?;
                if done.status != 200 {
                    return Err(format!("deletion failed: {}: {}", done.status, done.json()));
                }
            }
        });
    }
    while let Some(ended) = clients.join_next().await {
        ended.map_err(|error| error.to_string())??;
    }
    Ok(())
}

/// Returns the JSON body of a transaction that deletes the given keys.
fn deletions(numbers: Range<u64>) -> String {
    let mut body = String::from(r#"{"success":["#);
    for number in numbers.clone() {
        let comma = if number == numbers.start { "" } else { "," };
        let _ = write!(body, r#"{comma}{{"delete":{{"key":"{}"}}}}"#, key(number));
    }
    body + "]}"
}

/// Timings of the first lookup of the queue's head after the queue changed or the nodes started.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct FirstLook {
    /// Time until the key was found.
    pub(super) found_ms: f64,
    /// Maximum latency of another client's concurrent reads of a different key.
    pub(super) others_wait_ms: f64,
}

/// Looks up the queue's first key through each node while another client reads a different key. Returns the maximum
/// latencies.
///
/// # Errors
/// Returns an error if a request fails or the first key does not have the given `number`.
pub(super) async fn look_first(servers: &Servers, number: u64) -> Result<FirstLook, String> {
    let cluster = servers.cluster().ok_or("this benchmark requires a Maree-DB cluster")?;
    let mut longest = FirstLook::default();
    for node in &cluster.nodes {
        let (mut client, mut other) = (node.client(), node.client());
        let get = format!("/v1/kv/{}", scattered_key(0));
        // Open the connections before measuring.
        for client in [&mut client, &mut other] {
            read(client, &get).await?;
        }
        let path = format!("/v1/kv?prefix={QUEUE}&limit=1&encoding=utf8");
        let is_found = Cell::new(false);
        let looking = async {
            let began = Instant::now();
            let answer = read(&mut client, &path).await;
            is_found.set(true);
            Ok::<_, String>((answer?, ms(began.elapsed())))
        };
        let asking = async {
            let mut longest: f64 = 0.0;
            while !is_found.get() {
                let began = Instant::now();
                read(&mut other, &get).await?;
                longest = longest.max(ms(began.elapsed()));
            }
            Ok(longest)
        };
        let ((answer, found_ms), others_wait_ms) = tokio::try_join!(looking, asking)?;
        longest.found_ms = longest.found_ms.max(found_ms);
        longest.others_wait_ms = longest.others_wait_ms.max(others_wait_ms);
        check_first(&answer, number)?;
    }
    Ok(longest)
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

async fn read(client: &mut Client, path: &str) -> Result<Value, String> {
    let answer = client.get(path).await.map_err(|error| error.to_string())?;
    match answer.status {
        status if status == 200 => Ok(answer.json()),
        status => Err(format!("{path}: {status}: {}", answer.json())),
    }
}

fn check_first(answer: &Value, number: u64) -> Result<(), String> {
    let expected = key(number);
    if answer["items"][0]["key"] == *expected {
        return Ok(());
    }
    Err(format!("the queue's first key is not {expected}: {answer}"))
}

/// Runs one consumer that repeatedly looks up and deletes the first key for the duration `time`.
///
/// The latencies cover only the lookups, while the CPU time also covers the deletions. `first` is the number of the
/// first key and advances with each deletion.
///
/// # Errors
/// Returns an error if a request fails or the first key is not the successor of the last deleted key.
pub(super) async fn take(servers: &Servers, first: &mut u64, time: Duration) -> Result<Figures, String> {
    let cluster = servers.cluster().ok_or("this benchmark requires a Maree-DB cluster")?;
    let mut client = cluster.nodes[0].client();
    let look = format!("/v1/kv?prefix={QUEUE}&limit=1&encoding=utf8");
    let mut latencies = histogram();
    let before = servers.used();
    let end = Instant::now() + time;
    while Instant::now() < end {
        let began = Instant::now();
        let answer = read(&mut client, &look).await?;
        latencies.saturating_record(micros(began.elapsed()).max(1));
        check_first(&answer, *first)?;
        let body = deletions(*first..*first + 1);
        let path = "/v1/txn?encoding=utf8";
        let done = client.request(Method::POST, path, &[], body.into(), REQUEST_TIMEOUT);
        let done = done.await.map_err(|error| error.to_string())?;
        if done.status != 200 {
            return Err(format!("deletion failed: {}: {}", done.status, done.json()));
        }
        *first += 1;
    }
    Ok(Figures::new(&latencies, time, (before, servers.used()), 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_deletes_its_keys() {
        let body: Value = serde_json::from_str(&deletions(7..9)).unwrap();
        let expected = serde_json::json!({"success": [
            {"delete": {"key": "job-000000000007"}},
            {"delete": {"key": "job-000000000008"}},
        ]});
        assert_eq!(body, expected);
    }
}
