//! Writers that verify each write by reading it back through another node.
//!
//! Each writer owns keys across the whole key space, so it knows their expected versions. A lower version indicates a
//! stale read or a lost write, and a higher version indicates a write that was applied twice.

use mareedb_client::{Client, Connection, prefix, v1};
use mareedb_testbed::load::{histogram, micros};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Number of keys per writer.
pub(super) const SLOTS: usize = 12;
/// Number of writes after which a writer scans the keys of all writers.
const SCAN_EVERY: usize = 2_000;
/// Total time for which the client retries a request across nodes.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Statistics collected by the writers.
pub(super) struct Counts {
    pub(super) writes: u64,
    pub(super) reads: u64,
    /// Time from a write's scheduled start to its response, in microseconds.
    pub(super) latency_us: hdrhistogram::Histogram<u64>,
    pub(super) failed: Vec<String>,
    /// Number of reads that returned an outdated version, because the read was stale or a write was lost.
    pub(super) too_old: u64,
    pub(super) twice: u64,
}

impl Default for Counts {
    fn default() -> Counts {
        Counts { writes: 0, reads: 0, latency_us: histogram(), failed: Vec::new(), too_old: 0, twice: 0 }
    }
}

#[derive(Default)]
struct Shared {
    counts: Mutex<Counts>,
    stop: AtomicBool,
}

impl Shared {
    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().expect("not poisoned")
    }
}

/// Returns the first key of a slot.
pub(super) fn boundary(slot: usize) -> String {
    format!("load/{slot:02}/")
}

struct Writer {
    number: usize,
    /// The client for writes, followed by the client for reads.
    clients: [Client; 2],
    /// Number of times this writer has written each of its keys.
    versions: [u64; SLOTS],
    shared: Arc<Shared>,
}

impl Writer {
    fn key(&self, slot: usize) -> String {
        format!("{}{:03}", boundary(slot), self.number)
    }

    fn value(version: u64) -> String {
        format!("{version:064}")
    }

    fn check(&self, slot: usize, item: Option<&v1::Item>) {
        let (expected, mut counts) = (self.versions[slot], self.shared.counts());
        let version = item.map_or(0, |item| item.version);
        let has_other_value = item.is_some_and(|item| item.value != Writer::value(expected));
        counts.twice += u64::from(version > expected);
        counts.too_old += u64::from(version < expected || has_other_value);
    }

    async fn scan(&self) -> Result<(), mareedb_client::Error> {
        let items = self.clients[1].list(prefix("load/")).await?.items;
        for slot in 0..SLOTS {
            let key = self.key(slot);
            self.check(slot, items.iter().find(|item| item.key == key));
        }
        self.shared.counts().reads += 1;
        Ok(())
    }

    /// Writes and verifies keys. Stops at the first failure, after which the expected versions are unknown.
    async fn run(&mut self, mut due: Instant, pace: Duration) -> Result<(), mareedb_client::Error> {
        for turn in self.number * 7.. {
            tokio::time::sleep_until(due).await;
            if self.shared.stop.load(Ordering::Relaxed) {
                break;
            }
            let slot = turn * 5 % SLOTS;
            self.versions[slot] += 1;
            self.clients[0].put(self.key(slot), Writer::value(self.versions[slot])).await?;
            let elapsed = micros(due.elapsed());
            self.check(slot, self.clients[1].get(self.key(slot)).await?.as_ref());
            {
                let mut counts = self.shared.counts();
                counts.latency_us.saturating_record(elapsed);
                (counts.writes, counts.reads) = (counts.writes + 1, counts.reads + 1);
            }
            if turn % SCAN_EVERY == 0 {
                self.scan().await?;
            }
            due += pace;
        }
        for slot in 0..SLOTS {
            self.check(slot, self.clients[1].get(self.key(slot)).await?.as_ref());
            self.shared.counts().reads += 1;
        }
        Ok(())
    }
}

/// Writers that run until they are stopped.
pub(super) struct CheckedLoad {
    shared: Arc<Shared>,
    writers: JoinSet<()>,
}

impl CheckedLoad {
    /// Starts `count` writers, spread over the endpoints, with a combined `rate` in writes per second.
    pub(super) fn start(endpoints: &[String], count: u32, rate: u32) -> CheckedLoad {
        let (shared, mut writers) = (Arc::<Shared>::default(), JoinSet::new());
        let client = |first: usize| {
            let all = Connection::new(endpoints.to_vec(), TIMEOUT);
            Client::from(all.with_first(endpoints[first % endpoints.len()].clone()))
        };
        let clients: Vec<Client> = (0..endpoints.len()).map(client).collect();
        let gap = Duration::from_secs(1) / rate;
        for number in 0..count {
            let at = number as usize;
            let mut writer = Writer {
                number: at,
                clients: [at, at + 1].map(|at| clients[at % clients.len()].clone()),
                versions: [0; SLOTS],
                shared: shared.clone(),
            };
            let due = Instant::now() + gap * number;
            writers.spawn(async move {
                if let Err(error) = writer.run(due, gap * count).await {
                    writer.shared.counts().failed.push(error.to_string());
                }
            });
        }
        CheckedLoad { shared, writers }
    }

    /// Returns and resets the statistics.
    pub(super) fn take(&self) -> Counts {
        std::mem::take(&mut self.shared.counts())
    }

    /// Stops the writers. Each verifies all of its keys before it finishes.
    pub(super) async fn stop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        while self.writers.join_next().await.is_some() {}
    }
}
