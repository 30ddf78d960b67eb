//! Generates and records the client operations of a round.
//!
//! Objects get new names every few seconds (a generation), so that their histories stay short enough for the checkers.
//! A client's choices depend on the seed and on the client's number.

mod bank;
mod counter;
mod lists;
mod register;
mod set;

pub(crate) use bank::{BANK_TOTAL, bank_of};

use crate::client::{Api, Client, Failure, Reply, Request};
use mareedb_history::Random;
use mareedb_history::{Call, Consistency, Outcome, Pending, Recorder, Response};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Interval at which the clients switch to new object names.
const GENERATION: Duration = Duration::from_secs(2);
/// Lifetime, in generations, of the set that spans a partition boundary.
const LONG_SET_GENERATIONS: u64 = 5;
/// Number of clients per node that the object counts below assume. The counts scale up with more clients.
pub(crate) const DEFAULT_CLIENTS: u64 = 4;
/// Number of objects of each kind in a generation.
const REGISTERS: u64 = 10;
const SETS: u64 = 2;
const COUNTERS: u64 = 3;
const LISTS: u64 = 6;

/// A deliberate bug that tests the checks themselves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum PlantedFault {
    /// Plant no bug.
    None,
    /// Hide an acknowledged put from later reads. A new put is chosen every second, because a concurrent delete could
    /// explain a single loss.
    LostWrite,
    /// Make the nodes read a range at the oldest revision of its partitions (PART-6).
    ScanAtOldestClock,
}

/// State that the clients of a round share.
pub struct Workload {
    /// Prefix of all keys.
    pub label: String,
    recorder: Recorder,
    names: Vec<String>,
    clients: u64,
    /// The time of the first use. A slow setup must not use up the generations that have initial boundaries.
    started: LazyLock<Instant>,
    stop: AtomicBool,
    banks: Mutex<BTreeMap<u64, bank::State>>,
    /// All objects that were written. They are read back at the end of the round.
    objects: Mutex<BTreeSet<Object>>,
    /// Whether the cluster has partitions. If so, one bank is used for the whole round and one set is long-lived, so
    /// that both span a partition boundary for a long time.
    has_partitions: bool,
    planted: PlantedFault,
    lost: Mutex<Option<LostWrite>>,
}

/// The put that is hidden from reads to simulate a lost write.
struct LostWrite {
    key: String,
    value: String,
    at: Instant,
    /// Whether the put was hidden from at least one read.
    was_hidden: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Object {
    Register(String),
    Set(String),
    Counter(String),
    List(String),
    Bank(u64),
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("the mutex is not poisoned")
}

impl Workload {
    /// Creates the state for a new round. `clients` is the number of clients per node.
    pub fn new(
        label: String,
        recorder: Recorder,
        names: Vec<String>,
        clients: u8,
        planted: PlantedFault,
        has_partitions: bool,
    ) -> Arc<Workload> {
        Arc::new(Workload {
            label,
            recorder,
            names,
            clients: u64::from(clients),
            started: LazyLock::new(Instant::now),
            stop: AtomicBool::new(false),
            banks: Mutex::default(),
            objects: Mutex::default(),
            has_partitions,
            planted,
            lost: Mutex::default(),
        })
    }

    /// Stops the clients after their current operations.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    fn generation(&self) -> u64 {
        let passed = self.started.elapsed().as_millis() / GENERATION.as_millis();
        u64::try_from(passed).unwrap_or(u64::MAX)
    }

    /// Returns the number of groups of [`LISTS`] lists in a generation.
    fn list_groups(&self) -> u64 {
        self.clients.div_ceil(DEFAULT_CLIENTS)
    }

    fn long_set(&self, generation: u64) -> String {
        format!("{}/long{:03}", self.label, generation / LONG_SET_GENERATIONS)
    }

    /// Returns a split key in the middle of each long-lived set of a round, and in its bank.
    pub(crate) fn initial_boundaries(&self, load: Duration) -> BTreeSet<String> {
        let generations = 0..load.as_secs().div_ceil(GENERATION.as_secs());
        let sets = generations.map(|generation| format!("{}/3", self.long_set(generation)));
        sets.chain([format!("{}/0/b/a2", self.label)]).collect()
    }

    /// Picks a split key among the keys that are or will soon be in use: within the bank or a set, or among the
    /// counters, lists, registers or programs' keys.
    pub(crate) fn pick_boundary(&self, random: &mut Random) -> String {
        let (label, generation) = (&self.label, self.generation() + random.below(2));
        match random.below(10) {
            0..3 => format!("{label}/0/b/a{}", random.pick(&[1, 3, 4])),
            3..6 => format!("{label}/{generation}/s000{}/3", random.below(SETS)),
            6 => format!("{label}/{generation}/c0001"),
            7 => format!("{label}/{generation}/l{:04}", self.list_groups() * LISTS / 2),
            8 => format!("{label}/{generation}/r0005"),
            _ => format!("programs-{label}/{}", random.pick(&["", "lock", "ttl/3"])),
        }
    }

    fn add_object(&self, object: Object) {
        lock(&self.objects).insert(object);
    }

    /// Decides whether an acknowledged put becomes the lost write, and returns `true` if so.
    fn plant_loss(&self, key: &str, value: &str) -> bool {
        let mut lost = lock(&self.lost);
        let since = lost.as_ref().map_or(*self.started, |lost| lost.at);
        if self.planted == PlantedFault::LostWrite && since.elapsed() > Duration::from_secs(1) {
            *lost =
                Some(LostWrite { key: key.to_owned(), value: value.to_owned(), at: Instant::now(), was_hidden: false });
            return true;
        }
        false
    }

    /// Makes the next put the lost write if no read has been affected by the current one.
    fn plant_again_if_unseen(&self) {
        let mut lost = lock(&self.lost);
        if lost.as_ref().is_some_and(|lost| !lost.was_hidden) {
            *lost = None;
        }
    }

    /// Filters the result of a read, returning `None` in place of the lost write's value.
    fn hide_lost(&self, key: &str, value: Option<String>) -> Option<String> {
        let mut lost = lock(&self.lost);
        match lost.as_mut() {
            Some(lost) if lost.key == key && value.as_deref() == Some(&lost.value) => {
                lost.was_hidden = true;
                None
            }
            _ => value,
        }
    }
}

/// A client with its random number generator and its record of reads and writes.
struct Worker {
    workload: Arc<Workload>,
    client: Client,
    random: Random,
    generation: u64,
    /// Whether the worker performs only bounded-staleness reads (LIN-4). Other operations block on an isolated node, so
    /// a mixed workload would rarely observe that node's data.
    bounded_reads_only: bool,
    /// Last known value and revision of each register of the generation.
    seen: BTreeMap<String, (String, u64)>,
    written: u64,
}

/// Runs a client until the workload is stopped, with at most `per_s` operations per second.
pub async fn run_client(workload: Arc<Workload>, client: Client, random: Random, per_s: f64) {
    let mut worker = Worker::new(workload, client, random);
    let pace = Duration::from_secs_f64(1.0 / per_s);
    let mut due = Instant::now() + pace.mul_f64(worker.random.below(100) as f64 / 100.0);
    while !worker.workload.stop.load(Ordering::Relaxed) {
        tokio::time::sleep_until(due.into()).await;
        // A client that was delayed does not catch up.
        due = (due + pace).max(Instant::now());
        worker.step().await;
    }
}

/// Opens the bank that a cluster with partitions uses for the whole round. During the faults, the outcome could remain
/// unknown, and the round would have no transfers.
///
/// # Errors
/// Returns the last failure if the bank is not open within `limit`.
pub async fn open_bank(workload: Arc<Workload>, client: Client, random: Random, limit: Duration) -> Result<(), String> {
    Worker::new(workload, client, random).open_first_bank(limit).await
}

/// Reads objects of the round until none is left. Several clients may do so concurrently.
///
/// # Errors
/// Returns the object that could not be read within `limit`, and its last failure.
pub async fn read_all(workload: Arc<Workload>, client: Client, random: Random, limit: Duration) -> Result<(), String> {
    let next = || lock(&workload.objects).pop_first();
    let mut worker = Worker::new(workload.clone(), client, random);
    let started = Instant::now();
    while let Some(object) = next() {
        while !worker.read(&object).await {
            if started.elapsed() > limit {
                return Err(format!("{object:?}: {:?}", worker.client.last_failure()));
            }
        }
    }
    Ok(())
}

impl Worker {
    fn new(workload: Arc<Workload>, client: Client, random: Random) -> Worker {
        Worker { workload, client, random, generation: 0, bounded_reads_only: false, seen: BTreeMap::new(), written: 0 }
    }

    /// Reads an object of any generation. Returns whether the read succeeded.
    async fn read(&mut self, object: &Object) -> bool {
        match object {
            Object::Register(key) => self.get(key, Consistency::Linearizable).await,
            Object::Set(set) => self.read_set(set, Consistency::Linearizable).await,
            Object::Counter(counter) => self.read_counter(counter).await,
            Object::List(list) => self.read_list(list).await,
            Object::Bank(generation) => self.read_bank(*generation, Consistency::Linearizable).await,
        }
    }

    /// Performs a random operation. Returns whether it succeeded.
    async fn step(&mut self) -> bool {
        let generation = self.workload.generation();
        if generation != self.generation {
            self.generation = generation;
            self.bounded_reads_only = self.random.percent(25);
            self.seen.clear();
        }
        // Writes to both sides of a boundary would advance both clocks and hide this bug, so only one client works.
        if self.workload.planted == PlantedFault::ScanAtOldestClock {
            return self.client.number != 0 || self.add_and_read_long_set().await;
        }
        if self.bounded_reads_only {
            let key = self.name("r", REGISTERS);
            let limit = self.pick_staleness();
            return self.get(&key, limit).await;
        }
        match self.random.below(100) {
            0..=54 => self.register().await,
            55..=64 => self.set().await,
            65..=76 => self.lists().await,
            77..=86 => self.counter().await,
            // Transfers conflict, so further clients would only wait for each other.
            _ if self.is_among(2 * DEFAULT_CLIENTS) => self.bank().await,
            _ => self.lists().await,
        }
    }

    /// Decides whether to perform an operation that should occur only as often as with `clients` clients per node.
    fn is_among(&mut self, clients: u64) -> bool {
        self.workload.clients <= clients || self.random.below(self.workload.clients) < clients
    }

    /// Picks a random object name in the current generation. With the default number of clients there are `count`
    /// names.
    fn name(&mut self, family: &str, count: u64) -> String {
        let number = self.random.below(count * self.workload.clients.max(DEFAULT_CLIENTS) / DEFAULT_CLIENTS);
        self.numbered(family, number)
    }

    /// Returns an object name in the current generation. All have the same length, so none is a prefix of another.
    fn numbered(&self, family: &str, number: u64) -> String {
        let Workload { label, .. } = &*self.workload;
        format!("{label}/{}/{family}{number:04}", self.generation)
    }

    /// Returns a number that no other operation of this round uses.
    fn unique(&mut self) -> u64 {
        self.written += 1;
        (self.client.number << 32) | self.written
    }

    /// Decides whether a write gets an idempotency key, which makes it retryable. Half of the writes do.
    fn pick_keyed(&mut self) -> bool {
        self.random.percent(50)
    }

    /// Picks a staleness bound (LIN-4). A longer bound would test nothing, because objects get new names before it
    /// elapses. Where there are no bounds, as in the etcd API, the clients read linearizably instead.
    fn pick_staleness(&mut self) -> Consistency {
        if self.client.api() == Api::Etcd {
            return Consistency::Linearizable;
        }
        Consistency::MaxStalenessMs(self.random.between((1, 1000)))
    }

    /// Sends a request and records it as `call`, using `convert` to translate the reply. Returns whether it succeeded.
    async fn record(
        &mut self,
        call: Call,
        request: &Request,
        keyed: bool,
        convert: impl FnOnce(&mut Worker, &Reply) -> Option<Response>,
    ) -> bool {
        let pending = self.start(call);
        let result = match self.client.send(request, keyed).await {
            Ok(reply) => convert(self, &reply).ok_or_else(|| malformed(&reply)),
            Err(failure) => Err(failure),
        };
        self.finish(pending, result)
    }

    /// Records the outcome of an operation. Returns whether it succeeded.
    fn finish(&self, mut pending: Pending, result: Result<Response, Failure>) -> bool {
        pending.set_node(&self.workload.names[self.client.last_node()]);
        let succeeded = result.is_ok();
        pending.finish(match result {
            Ok(response) => Outcome::Ok(response),
            Err(Failure::NoEffect(code)) => Outcome::Failed(code),
            Err(Failure::Refused) => Outcome::Failed("connection refused".to_owned()),
            Err(Failure::Unknown(reason)) => Outcome::Unknown(reason),
            Err(Failure::Malformed(reason)) => {
                self.client.report_malformed(reason.clone());
                Outcome::Unknown(reason)
            }
        });
        succeeded
    }

    fn start(&self, call: Call) -> Pending {
        let node = &self.workload.names[self.client.home()];
        self.workload.recorder.start(self.client.number, node.as_str(), call)
    }
}

/// Returns the failure for a reply of the wrong kind, or with a value that no client has written.
fn malformed(reply: &dyn std::fmt::Debug) -> Failure {
    Failure::Malformed(format!("the response has an unexpected type or value: {reply:?}"))
}

/// Converts the failure of a read that precedes an operation's write. The operation cannot have taken effect yet.
fn no_effect_yet(failure: Failure) -> Failure {
    match failure {
        Failure::Unknown(reason) => Failure::NoEffect(reason),
        other => other,
    }
}
