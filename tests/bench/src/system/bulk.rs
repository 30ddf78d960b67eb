//! Bulk-loads keys, using concurrent clients and many puts per transaction.

use super::{Api, Client, GrpcClient, Servers};
use crate::output::to_text;
use crate::usage::disk_bytes;
use bytes::Bytes;
use std::io::Read;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Interval between samples of the data size.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Sizes count as settled when they have not changed for this long.
const SETTLED_AFTER: Duration = Duration::from_secs(4);
/// Maximum attempts per transaction. A busy cluster may reject some.
const ATTEMPTS: u32 = 10;
/// Maximum retries of a request of the set-up. Their pauses add up to two minutes.
const SET_UP_RETRIES: u32 = 15;

/// Parameters of a bulk load.
pub struct Plan<F> {
    /// Range of key numbers to write.
    pub numbers: Range<u64>,
    /// Generates the key-value pair for a key number.
    pub pair: F,
    /// Number of puts per transaction.
    pub txn_puts: u64,
    /// Number of concurrent clients, spread over the nodes.
    pub clients: usize,
    /// The gRPC client implementation.
    pub grpc: GrpcClient,
}

/// A running bulk load. Dropping it cancels the remaining writes.
pub struct BulkLoad {
    writers: JoinSet<Result<(), String>>,
    numbers: Range<u64>,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    /// The first key number that no client has claimed yet.
    next: AtomicU64,
    retries: AtomicU64,
}

impl BulkLoad {
    /// Connects the clients and starts writing.
    ///
    /// # Errors
    /// Returns an error if a client cannot connect.
    pub async fn start<F>(servers: &Servers, plan: Plan<F>) -> Result<BulkLoad, String>
    where
        F: Fn(u64) -> (String, Bytes) + Clone + Send + 'static,
    {
        let shared = Arc::new(Shared::default());
        shared.next.store(plan.numbers.start, Ordering::Relaxed);
        let mut writers = JoinSet::new();
        for client in 0..plan.clients {
            let addr = servers.addrs[client % servers.addrs.len()];
            let client = Client::connect_with(plan.grpc, servers.api, addr).await?;
            let (end, pair) = (plan.numbers.end, plan.pair.clone());
            writers.spawn(write(client, shared.clone(), end, plan.txn_puts, pair));
        }
        Ok(BulkLoad { writers, numbers: plan.numbers, shared })
    }

    /// Waits until all keys are written, calling `on_progress` once per `interval`.
    ///
    /// # Errors
    /// Returns an error if a transaction fails ten times.
    pub async fn finish(&mut self, interval: Duration, mut on_progress: impl FnMut(&BulkLoad)) -> Result<(), String> {
        let mut ticker = tokio::time::interval(interval);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        loop {
            tokio::select! {
                joined = self.writers.join_next() => match joined {
                    Some(joined) => joined.map_err(to_text)??,
                    None => return Ok(()),
                },
                _ = ticker.tick() => on_progress(self),
            }
        }
    }

    /// Returns the first key number that is neither written nor being written.
    pub fn reached(&self) -> u64 {
        let next = self.shared.next.load(Ordering::Relaxed);
        next.min(self.numbers.end)
    }

    /// Stops the clients after their current transactions. Returns the final value of [`BulkLoad::reached`].
    pub fn stop(&mut self) -> u64 {
        let next = self.shared.next.swap(u64::MAX / 2, Ordering::Relaxed);
        self.numbers.end = next.min(self.numbers.end);
        self.numbers.end
    }

    /// Returns the total number of transaction retries.
    pub fn retries(&self) -> u64 {
        self.shared.retries.load(Ordering::Relaxed)
    }
}

async fn write(
    mut client: Client,
    shared: Arc<Shared>,
    end: u64,
    txn_puts: u64,
    pair: impl Fn(u64) -> (String, Bytes),
) -> Result<(), String> {
    loop {
        let from = shared.next.fetch_add(txn_puts, Ordering::Relaxed);
        if from >= end {
            return Ok(());
        }
        let to = (from + txn_puts).min(end);
        let pairs: Vec<_> = (from..to).map(&pair).collect();
        let mut attempts = 0;
        while let Err(reason) = put(&mut client, &pairs).await {
            attempts += 1;
            if attempts == ATTEMPTS {
                return Err(reason);
            }
            shared.retries.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

async fn put(client: &mut Client, pairs: &[(String, Bytes)]) -> Result<(), String> {
    match pairs {
        // Use a plain put, because the client does not support transactions over REST.
        [(key, value)] => client.put(key.clone(), value.clone()).await,
        pairs => client.put_all(pairs.to_vec()).await,
    }
}

/// Length of the keys that [`scattered`] generates.
pub const KEY_BYTES: usize = 16;

/// Returns a key of 16 hexadecimal digits. Consecutive numbers yield keys that sort far apart.
pub fn scattered_key(number: u64) -> String {
    format!("{:016x}", splitmix64(number))
}

/// Returns a [`scattered_key`] and a pseudorandom value, so that a storage engine benefits from neither key order nor
/// compression.
pub fn scattered(number: u64, value_bytes: usize) -> (String, Bytes) {
    let mut state = splitmix64(number);
    let mut value = Vec::with_capacity(value_bytes + 8);
    while value.len() < value_bytes {
        state = splitmix64(state);
        value.extend_from_slice(&state.to_le_bytes());
    }
    value.truncate(value_bytes);
    (scattered_key(number), value.into())
}

/// Mixes the bits of `number`. The function is a bijection with pseudorandom output.
fn splitmix64(number: u64) -> u64 {
    let mut mixed = number.wrapping_add(0x9E37_79B9_7F4A_7C15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}

/// Waits until the data size stops changing, which indicates that flushes and compactions have finished. Returns the
/// time taken, or `None` if it exceeds `limit`.
pub async fn await_settled(servers: &Servers, limit: Duration) -> Option<Duration> {
    let sizes = || -> Vec<u64> { (0..servers.count()).map(|node| disk_bytes(&servers.data_and_log(node).0)).collect() };
    let started = Instant::now();
    let mut last = sizes();
    let mut since = Instant::now();
    while started.elapsed() < limit {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let now = sizes();
        if now != last {
            last = now;
            since = Instant::now();
        } else if since.elapsed() >= SETTLED_AFTER {
            return Some(since - started);
        }
    }
    None
}

/// The retries of one request of a benchmark's set-up.
#[derive(Default)]
pub(crate) struct Retries(u32);

impl Retries {
    /// Waits for longer each time, so that a slow disk can catch up. Returns `reason` if the request keeps failing.
    pub(crate) async fn pause(&mut self, reason: String) -> Result<(), String> {
        self.0 += 1;
        if self.0 > SET_UP_RETRIES {
            return Err(reason);
        }
        eprintln!("set-up: {reason}; retrying in {} s", self.0);
        tokio::time::sleep(Duration::from_secs(self.0.into())).await;
        Ok(())
    }
}

/// Writes `keys` keys with incompressible values over one connection. `key` returns the key for a number. A transaction
/// that times out is repeated, so its keys may have two versions.
pub async fn fill_random(
    api: Api,
    addr: SocketAddr,
    keys: usize,
    value_bytes: usize,
    key: impl Fn(usize) -> String,
) -> Result<(), String> {
    /// Maximum size of the values in one transaction.
    const TXN_BYTES: usize = 512 << 10;
    let mut client = Client::connect(api, addr).await?;
    let mut random = std::fs::File::open("/dev/urandom").map_err(to_text)?;
    for numbers in Vec::from_iter(0..keys).chunks((TXN_BYTES / value_bytes).min(128)) {
        let mut values = vec![0; numbers.len() * value_bytes];
        random.read_exact(&mut values).map_err(to_text)?;
        let pairs = numbers.iter().zip(values.chunks(value_bytes));
        let pairs: Vec<(String, Bytes)> = pairs.map(|(number, value)| (key(*number), value.to_vec().into())).collect();
        let mut retries = Retries::default();
        while let Err(reason) = client.put_all(pairs.clone()).await {
            retries.pause(reason).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_pairs_are_distinct_and_have_the_requested_size() {
        let (key, value) = scattered(7, 84);
        assert_eq!((key.len(), value.len()), (KEY_BYTES, 84));
        assert_eq!(key, scattered_key(7));
        assert_ne!(scattered(7, 84), scattered(8, 84));
        let keys: std::collections::BTreeSet<_> = (0..10_000).map(scattered_key).collect();
        assert_eq!(keys.len(), 10_000);
    }
}
