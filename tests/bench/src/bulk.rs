//! Writes many keys fast: several clients, each with transactions of many puts.

use crate::system::{Client, GrpcClient, Servers};
use crate::usage::disk_bytes;
use bytes::Bytes;
use mareedb_testbed::load::micros;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Time between two looks at sizes.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Sizes count as settled when they have not changed for this long.
const SETTLED_AFTER: Duration = Duration::from_secs(4);
/// Attempts at each transaction, since a busy cluster may refuse some.
const ATTEMPTS: u32 = 10;

/// What is written.
pub struct Plan<F> {
    /// Numbers of the keys.
    pub numbers: Range<u64>,
    /// Makes the key with a number, and its value.
    pub pair: F,
    /// Puts in a transaction.
    pub txn_puts: u64,
    /// Clients that write at the same time, spread over the nodes.
    pub clients: usize,
    /// Library that they call gRPC with.
    pub grpc: GrpcClient,
}

/// Writes that are under way. They end when this is dropped.
pub struct Writing {
    writers: JoinSet<Result<(), String>>,
    numbers: Range<u64>,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    /// The first number that nobody has begun to write.
    next: AtomicU64,
    tried_again: AtomicU64,
}

impl Writing {
    /// Connects the clients and lets them write.
    ///
    /// # Errors
    /// One cannot connect.
    pub async fn start<F>(servers: &Servers, plan: Plan<F>) -> Result<Writing, String>
    where
        F: Fn(u64) -> (String, Bytes) + Clone + Send + 'static,
    {
        let shared = Arc::new(Shared::default());
        shared.next.store(plan.numbers.start, Ordering::Relaxed);
        let mut writers = JoinSet::new();
        for client in 0..plan.clients {
            let addr = servers.addrs[client % servers.addrs.len()];
            let client = Client::connect_by(plan.grpc, servers.api, addr).await?;
            let (end, pair) = (plan.numbers.end, plan.pair.clone());
            writers.spawn(write(client, shared.clone(), end, plan.txn_puts, pair));
        }
        Ok(Writing { writers, numbers: plan.numbers, shared })
    }

    /// Waits until everything is written, and calls `look` at this interval.
    ///
    /// # Errors
    /// A transaction has failed ten times.
    pub async fn finish(&mut self, interval: Duration, mut look: impl FnMut(&Writing)) -> Result<(), String> {
        let mut looking = tokio::time::interval(interval);
        looking.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        loop {
            tokio::select! {
                ended = self.writers.join_next() => match ended {
                    Some(ended) => ended.map_err(|error| error.to_string())??,
                    None => return Ok(()),
                },
                _ = looking.tick() => look(self),
            }
        }
    }

    /// The first number that is not written, nor being written.
    pub fn reached(&self) -> u64 {
        let next = self.shared.next.load(Ordering::Relaxed);
        next.min(self.numbers.end)
    }

    /// Lets the clients finish their transactions and begin no other ones. Returns what [`Writing::reached`] stays at.
    pub fn stop(&mut self) -> u64 {
        let next = self.shared.next.swap(u64::MAX / 2, Ordering::Relaxed);
        self.numbers.end = next.min(self.numbers.end);
        self.numbers.end
    }

    /// Attempts beyond the first one, of all transactions.
    pub fn tried_again(&self) -> u64 {
        self.shared.tried_again.load(Ordering::Relaxed)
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
        while let Err(why) = put(&mut client, &pairs).await {
            attempts += 1;
            if attempts == ATTEMPTS {
                return Err(why);
            }
            shared.tried_again.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

async fn put(client: &mut Client, pairs: &[(String, Bytes)]) -> Result<(), String> {
    match pairs {
        // The client has no transactions over REST.
        [(key, value)] => client.put(key.clone(), value.clone()).await,
        pairs => client.put_all(pairs.to_vec()).await,
    }
}

/// Bytes of a key of [`scattered`].
pub const KEY_BYTES: usize = 16;

/// A key of 16 hexadecimal digits. Neighbours in number are far apart in order.
pub fn scattered_key(number: u64) -> String {
    format!("{:016x}", splitmix64(number))
}

/// A [`scattered_key`] and its value, both random-looking: neither order nor compression helps a storage engine.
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

/// A bijection whose results look random.
fn splitmix64(number: u64) -> u64 {
    let mut mixed = number.wrapping_add(0x9E37_79B9_7F4A_7C15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}

/// Waits until the data's size no longer changes: flushes and merges are over. Returns how long that took, in microseconds; `None`: longer than
/// `limit`.
pub async fn await_settled(servers: &Servers, limit: Duration) -> Option<u64> {
    let sizes = || -> Vec<u64> { (0..servers.count()).map(|node| disk_bytes(&servers.data_and_log(node).0)).collect() };
    let began = Instant::now();
    let mut last = sizes();
    let mut since = Instant::now();
    while began.elapsed() < limit {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let now = sizes();
        if now != last {
            last = now;
            since = Instant::now();
        } else if since.elapsed() >= SETTLED_AFTER {
            return Some(micros(since - began));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_have_the_wanted_size_and_differ() {
        let (key, value) = scattered(7, 84);
        assert_eq!((key.len(), value.len()), (KEY_BYTES, 84));
        assert_eq!(key, scattered_key(7));
        assert_ne!(scattered(7, 84), scattered(8, 84));
        let keys: std::collections::BTreeSet<_> = (0..10_000).map(scattered_key).collect();
        assert_eq!(keys.len(), 10_000);
    }
}
