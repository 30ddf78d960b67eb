//! The operations of clients in a round, and how they are recorded.
//!
//! Objects get new names every few seconds (a generation), so that their histories stay short enough for the checkers. A client's choices depend on
//! the seed and its number.

mod bank;
mod counter;
mod lists;
mod register;
mod set;

use crate::client::{Client, Failure, Reply, Request};
use mareedb_history::Random;
use mareedb_history::{Answer, Call, Consistency, Outcome, Pending, Recorder};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Time after which new names are used.
const GENERATION: Duration = Duration::from_secs(2);
/// Generations that the set over a border lasts.
const LONG_SET_GENERATIONS: u64 = 5;
/// Clients of a node for the following numbers of objects, which grow with more clients.
const USUAL_CLIENTS: u64 = 4;
/// Number of objects of each kind in a generation.
const REGISTERS: u64 = 10;
const SETS: u64 = 2;
const COUNTERS: u64 = 3;
const LISTS: u64 = 6;

/// A violation that is planted to test the checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum PlantedFault {
    /// There is none.
    None,
    /// An acknowledged put is removed from later answers. It is another one each second, since a concurrent delete might explain one.
    LostWrite,
    /// The nodes read a range at the oldest revision of its partitions (PART-6).
    ScanAtOldestClock,
}

/// State that the clients of a round share.
pub struct Workload {
    /// Prefix of all keys.
    pub label: String,
    recorder: Recorder,
    names: Vec<String>,
    clients: u64,
    began: Instant,
    stop: AtomicBool,
    banks: Mutex<BTreeMap<u64, bank::State>>,
    /// All objects that were written, which are read at the end.
    objects: Mutex<BTreeSet<Object>>,
    /// With partitions one bank serves the whole round, and one set lasts long: both are then over a border for long.
    has_partitions: bool,
    planted: PlantedFault,
    lost: Mutex<Option<Lost>>,
}

/// The put that is removed from answers.
struct Lost {
    key: String,
    value: String,
    at: Instant,
    /// Whether it was removed from any answer.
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
    mutex.lock().expect("nobody panics while holding it")
}

impl Workload {
    /// The state for a new round; `clients`: for each node.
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
            began: Instant::now(),
            stop: AtomicBool::new(false),
            banks: Mutex::default(),
            objects: Mutex::default(),
            has_partitions,
            planted,
            lost: Mutex::default(),
        })
    }

    /// Ends the clients after their current operations.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    fn generation(&self) -> u64 {
        let passed = self.began.elapsed().as_millis() / GENERATION.as_millis();
        u64::try_from(passed).unwrap_or(u64::MAX)
    }

    fn long_set(&self, generation: u64) -> String {
        format!("{}/long{:03}", self.label, generation / LONG_SET_GENERATIONS)
    }

    /// A key in the middle of each long set of a round.
    pub(crate) fn first_borders(&self, load: Duration) -> BTreeSet<String> {
        let generations = 0..load.as_secs().div_ceil(GENERATION.as_secs());
        generations.map(|generation| format!("{}/3", self.long_set(generation))).collect()
    }

    /// A key within the bank or a set, or among the counters, lists, registers or programs' keys, that are used now or soon.
    pub(crate) fn draw_border(&self, random: &mut Random) -> String {
        let (label, generation) = (&self.label, self.generation() + random.below(2));
        match random.below(10) {
            0..3 => format!("{label}/0/b/a2"),
            3..6 => format!("{label}/{generation}/s000{}/3", random.below(SETS)),
            6 => format!("{label}/{generation}/c0001"),
            7 => format!("{label}/{generation}/l0003"),
            8 => format!("{label}/{generation}/r0005"),
            _ => format!("programs-{label}/{}", random.pick(&["", "ttl/3"])),
        }
    }

    fn add_object(&self, object: Object) {
        lock(&self.objects).insert(object);
    }

    /// Called after a put: whether this one is to be the lost write.
    fn plant_loss(&self, key: &str, value: &str) -> bool {
        let mut lost = lock(&self.lost);
        let since = lost.as_ref().map_or(self.began, |lost| lost.at);
        if self.planted == PlantedFault::LostWrite && since.elapsed() > Duration::from_secs(1) {
            *lost = Some(Lost { key: key.to_owned(), value: value.to_owned(), at: Instant::now(), was_hidden: false });
            return true;
        }
        false
    }

    /// If no read would have shown the lost write, the next put is lost.
    fn plant_again_if_unseen(&self) {
        let mut lost = lock(&self.lost);
        if lost.as_ref().is_some_and(|lost| !lost.was_hidden) {
            *lost = None;
        }
    }

    /// The value that a read is to return: none if it is the lost write's.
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

/// A client with its random numbers, and what it has read and written.
struct Worker {
    workload: Arc<Workload>,
    client: Client,
    random: Random,
    generation: u64,
    /// Whether it only does reads with a limit (LIN-4). At a node that is cut off, whoever does anything else waits, and sees little of what the node
    /// shows.
    reads_recent: bool,
    /// Last known value and revision of each register of the generation.
    seen: BTreeMap<String, (String, u64)>,
    written: u64,
}

/// Runs a client until the workload is stopped, with at most `per_s` operations a second.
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

/// Reads all objects of the round; returns those that could not be read within `limit`.
pub async fn read_all(workload: Arc<Workload>, client: Client, random: Random, limit: Duration) -> Vec<String> {
    let objects = std::mem::take(&mut *lock(&workload.objects));
    let mut worker = Worker::new(workload, client, random);
    let began = Instant::now();
    let mut unread = Vec::new();
    for object in objects {
        while !worker.read(&object).await {
            if began.elapsed() > limit {
                unread.push(format!("{object:?}"));
                break;
            }
        }
    }
    unread
}

impl Worker {
    fn new(workload: Arc<Workload>, client: Client, random: Random) -> Worker {
        Worker { workload, client, random, generation: 0, reads_recent: false, seen: BTreeMap::new(), written: 0 }
    }

    /// Reads an object of any generation; `false`: there was no answer.
    async fn read(&mut self, object: &Object) -> bool {
        match object {
            Object::Register(key) => self.get(key, Consistency::Linearizable).await,
            Object::Set(set) => self.read_set(set, Consistency::Linearizable).await,
            Object::Counter(counter) => self.read_counter(counter).await,
            Object::List(list) => self.read_list(list).await,
            Object::Bank(generation) => self.read_bank(*generation, Consistency::Linearizable).await,
        }
    }

    /// Does a random operation; `false`: there was no answer.
    async fn step(&mut self) -> bool {
        let generation = self.workload.generation();
        if generation != self.generation {
            self.generation = generation;
            self.reads_recent = self.random.percent(25);
            self.seen.clear();
        }
        // Only a range read can show this fault, and a busy machine would do too few of them among all other operations.
        if self.workload.planted == PlantedFault::ScanAtOldestClock {
            return self.set().await;
        }
        if self.reads_recent {
            let key = self.name("r", REGISTERS);
            let limit = self.draw_staleness();
            return self.get(&key, limit).await;
        }
        match self.random.below(100) {
            0..=54 => self.register().await,
            55..=64 => self.set().await,
            65..=76 => self.lists().await,
            77..=86 => self.counter().await,
            _ => self.bank().await,
        }
    }

    /// A random name of this generation; with the usual clients there are `of`. All have the same length: none is a prefix of another.
    fn name(&mut self, family: &str, of: u64) -> String {
        let number = self.random.below(of * self.workload.clients.max(USUAL_CLIENTS) / USUAL_CLIENTS);
        let Workload { label, .. } = &*self.workload;
        format!("{label}/{}/{family}{number:04}", self.generation)
    }

    /// A number that no other operation of this round uses.
    fn unique(&mut self) -> u64 {
        self.written += 1;
        (self.client.number << 32) | self.written
    }

    /// Whether a write gets an idempotency key, so that it can be retried: half of them do.
    fn draw_keyed(&mut self) -> bool {
        self.random.percent(50)
    }

    /// A limit for reads that may be a little old (LIN-4). Objects have new names before a longer one would say anything.
    fn draw_staleness(&mut self) -> Consistency {
        Consistency::MaxStalenessMs(self.random.between((1, 1000)))
    }

    /// Sends a request and records it as `call`; `answer` converts the reply. `false`: there was none.
    async fn record(
        &mut self,
        call: Call,
        request: &Request,
        keyed: bool,
        answer: impl FnOnce(&mut Worker, Reply) -> Option<Answer>,
    ) -> bool {
        let pending = self.start(call);
        let done = match self.client.send(request, keyed).await {
            Ok(reply) => answer(self, reply).ok_or_else(unreadable),
            Err(failure) => Err(failure),
        };
        self.finish(pending, done)
    }

    /// Records the outcome of an operation; `false`: there was no answer.
    fn finish(&self, pending: Pending, done: Result<Answer, Failure>) -> bool {
        let answered = done.is_ok();
        pending.finish(match done {
            Ok(answer) => Outcome::Ok(answer),
            Err(Failure::NoEffect(code)) => Outcome::Failed(code),
            Err(Failure::Refused) => Outcome::Failed("nobody listens".to_owned()),
            Err(Failure::Unknown(why)) => Outcome::Unknown(why),
            Err(Failure::Unreadable(why)) => {
                self.client.report_unreadable(why.clone());
                Outcome::Unknown(why)
            }
        });
        answered
    }

    fn start(&self, call: Call) -> Pending {
        let node = &self.workload.names[self.client.home()];
        self.workload.recorder.start(self.client.number, node.as_str(), call)
    }
}

/// The failure for a reply of the wrong kind, or with a value that no client has written.
fn unreadable() -> Failure {
    Failure::Unreadable("an answer that nobody can read".to_owned())
}

/// The failure of a read before the write: the operation had no effect.
fn no_effect_yet(failure: Failure) -> Failure {
    match failure {
        Failure::Unknown(why) => Failure::NoEffect(why),
        other => other,
    }
}
