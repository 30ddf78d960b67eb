//! A queue workload, which appends keys at the tail and deletes them at the head.

use crate::system::bulk::{self, BulkLoad, scattered_key};
use crate::system::{GrpcClient, QUEUE, Servers, Stats, check_status};
use bytes::Bytes;
use http::Method;
use mareedb_testbed::http::Client;
use mareedb_testbed::load::{histogram, micros};
use serde_json::{Value, json};
use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Number of keys at the tail of the queue, which only [`consume`] deletes.
pub(super) const TAIL_KEYS: u64 = 200_000;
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
    let mut bulk_load = BulkLoad::start(servers, plan).await?;
    bulk_load.finish(Duration::from_secs(10), |_| {}).await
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
                delete_keys(&mut client, from..(from + TXN_OPERATIONS).min(keys)).await?;
            }
        });
    }
    while let Some(joined) = clients.join_next().await {
        joined.map_err(|error| error.to_string())??;
    }
    Ok(())
}

/// Deletes the keys with these numbers in one transaction.
async fn delete_keys(client: &mut Client, numbers: Range<u64>) -> Result<(), String> {
    let deletions: Vec<Value> = numbers.map(|number| json!({"delete": {"key": key(number)}})).collect();
    let body = json!({"success": deletions}).to_string();
    let response = client.request(Method::POST, "/v1/txn?encoding=utf8", &[], body.into(), REQUEST_TIMEOUT).await;
    check_status(response)
}

/// Timings of the first lookup of the queue's head after the queue changed or the nodes started.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FirstLookup {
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
pub(super) async fn measure_first_lookup(servers: &Servers, number: u64) -> Result<FirstLookup, String> {
    let cluster = servers.cluster().ok_or("this benchmark requires a Maree-DB cluster")?;
    let mut longest = FirstLookup::default();
    for node in &cluster.nodes {
        let (mut client, mut other) = (node.client(), node.client());
        let get = format!("/v1/kv/{}", scattered_key(0));
        // Open the connections before measuring.
        for client in [&mut client, &mut other] {
            read(client, &get).await?;
        }
        let path = format!("/v1/kv?prefix={QUEUE}&limit=1&encoding=utf8");
        let is_found = Cell::new(false);
        let lookup = async {
            let started = Instant::now();
            let response = read(&mut client, &path).await;
            is_found.set(true);
            Ok::<_, String>((response?, ms(started.elapsed())))
        };
        let concurrent_reads = async {
            let mut longest: f64 = 0.0;
            while !is_found.get() {
                let started = Instant::now();
                read(&mut other, &get).await?;
                longest = longest.max(ms(started.elapsed()));
            }
            Ok(longest)
        };
        let ((response, found_ms), others_wait_ms) = tokio::try_join!(lookup, concurrent_reads)?;
        longest.found_ms = longest.found_ms.max(found_ms);
        longest.others_wait_ms = longest.others_wait_ms.max(others_wait_ms);
        check_first(&response, number)?;
    }
    Ok(longest)
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

async fn read(client: &mut Client, path: &str) -> Result<Value, String> {
    let response = client.get(path).await.map_err(|error| error.to_string())?;
    match response.status {
        status if status == 200 => Ok(response.json()),
        status => Err(format!("{path}: {status}: {}", response.json())),
    }
}

fn check_first(response: &Value, number: u64) -> Result<(), String> {
    let expected = key(number);
    if response["items"][0]["key"] == *expected {
        return Ok(());
    }
    Err(format!("the queue's first key is not {expected}: {response}"))
}

/// Runs one consumer that repeatedly looks up and deletes the first key for the duration `time`.
///
/// The latencies cover only the lookups, while the CPU time also covers the deletions. `first` is the number of the
/// first key and advances with each deletion.
///
/// # Errors
/// Returns an error if a request fails or the first key is not the successor of the last deleted key.
pub(super) async fn consume(servers: &Servers, first: &mut u64, time: Duration) -> Result<Stats, String> {
    let cluster = servers.cluster().ok_or("this benchmark requires a Maree-DB cluster")?;
    let mut client = cluster.nodes[0].client();
    let lookup_path = format!("/v1/kv?prefix={QUEUE}&limit=1&encoding=utf8");
    let mut latencies = histogram();
    let before = servers.resource_usage();
    let end = Instant::now() + time;
    while Instant::now() < end {
        let started = Instant::now();
        let response = read(&mut client, &lookup_path).await?;
        latencies.saturating_record(micros(started.elapsed()).max(1));
        check_first(&response, *first)?;
        delete_keys(&mut client, *first..*first + 1).await?;
        *first += 1;
    }
    Ok(Stats::new(&latencies, time, (before, servers.resource_usage()), 0))
}
