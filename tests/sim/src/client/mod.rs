//! Simulated clients. Each performs one operation at a time, waits until it has a reply or gives up, and records the
//! outcome.
//!
//! Some clients share a session, as the requests of one gateway do, so a session can have several requests in flight.
//! `Client::run_operation` picks the operations.

mod bank;
mod coordinator;
mod etcd;
mod final_reads;
mod hazards;
mod known_lists;
mod paused_gateway;
mod probe;
mod request;
mod routes;
mod session;
mod transactions;
mod txn;

pub use etcd::write_etcd;
pub use final_reads::read_all;
pub use hazards::stage_hazards;
pub use probe::probe;

use crate::cluster::Cluster;
use bytes::Bytes;
use known_lists::KnownLists;
use mareedb_history::Random;
use mareedb_history::{Call, Consistency, Operation, Outcome, Response};
use mareedb_ipc::wire::stable::command::{IdempotencyKey, Item, Op, Txn};
use mareedb_ipc::wire::stable::forwarded::Query;
use mareedb_ipc::wire::stable::two_phase::TxnId;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, NodeId, Revision};
use mareedb_ipc::world::Timer;
use request::WriteResult;
use routes::Routes;
use session::Session;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use txn::{outcome_of, txn_of};

/// Total number of times that a write with an idempotency key is sent.
const IDEMPOTENT_SENDS: usize = 3;
/// Maximum pause before a write with an idempotency key is resent, in milliseconds.
const RESEND_PAUSE_MS: u64 = 4_000;
/// The key prefix for writes with an idempotency key. Each key's version counts how often its write took effect.
const ONCE: &str = "once.";
const COUNTER: &str = "counter";
/// The key that only commands with a stale epoch write.
const STRAY: &str = "stray";
/// The suffix that turns a partition boundary into the partition's probe key. No other key sorts between the two.
const PROBE_SUFFIX: char = ' ';
/// The id of the client that writes after the faults have ended.
pub const PROBE: usize = 99;
/// The id of the client that writes while no node can connect to the leader.
pub const PROBE_UNREACHABLE: usize = 97;
/// The id of the client that writes while the leader is isolated.
const WRITER: usize = 96;
/// The id of the client that reads from the isolated leader.
const READER: usize = 95;
/// The id of the client that stages the hazards of transactions.
const STAGER: usize = 94;
/// The first process number in the history for `WRITER` and `READER` clients.
const TEMPORARY: u64 = 1_000;
/// The id of the client that performs the final reads.
const FINAL_READER: usize = 98;
/// The epoch of a range that was never split. For other ranges, only the keys are checked.
const EPOCH: u64 = 1;
/// Number of revisions that a client remembers for historical reads.
const REVISIONS_MAX: usize = 32;

/// Identifies a shared session: a group of clients, their node in BFT mode, and a partition.
type SessionKey = (usize, Option<NodeId>, GroupId);

/// State that the clients share.
#[derive(Default)]
pub struct Clients {
    /// Whether the clients should stop starting operations.
    pub stopping: Cell<bool>,
    /// Number of clients with an operation in progress.
    pub busy: Cell<usize>,
    /// When the last probe was acknowledged, in nanoseconds.
    pub probed_ns: Cell<Option<u64>>,
    /// The next number for a temporary `WRITER` or `READER` client.
    temporary: Cell<u64>,
    /// Whether the final reads have completed.
    pub final_reads_done: Cell<bool>,
    /// Whether the hazards of transactions have been staged.
    pub are_hazards_staged: Cell<bool>,
    /// When each attempt with long holds sent its last heartbeat, in nanoseconds.
    pub heartbeats_ns: RefCell<BTreeMap<TxnId, u64>>,
    /// Whether the bank was opened, or may have been.
    opened: Cell<bool>,
    lists: RefCell<KnownLists>,
    sessions: RefCell<BTreeMap<SessionKey, Rc<Session>>>,
}

impl Clients {
    fn session(&self, session_key: SessionKey) -> Rc<Session> {
        let mut sessions = self.sessions.borrow_mut();
        sessions.entry(session_key).or_insert_with(|| Session::new(session_key.1, session_key.2)).clone()
    }

    /// Allocates a number for a temporary client, which writes at most two values.
    fn next_temporary(&self) -> u64 {
        self.temporary.replace(self.temporary.get() + 2)
    }
}

struct Client {
    cluster: Rc<Cluster>,
    clients: Rc<Clients>,
    number: usize,
    /// The client's process number in the history. Operations of one process must not overlap.
    process: u64,
    rng: Random,
    session: Rc<Session>,
    routes: Routes,
    /// The node that the client believes to be the leader.
    leader: usize,
    /// Whether the client must stay with its current node, because it uses that node's session.
    is_pinned: bool,
    /// Whether the client always waits the longest time for a reply, and tries the nodes in turn.
    is_patient: bool,
    values: u64,
    known: Vec<Option<String>>,
    /// The revisions from the most recent replies, oldest first.
    revisions: Vec<u64>,
}

/// Runs a client until [`Clients::stopping`] is set.
pub async fn run(cluster: Rc<Cluster>, clients: Rc<Clients>, seed: u64, number: usize) {
    let mut client = Client::new(cluster, clients.clone(), seed, number);
    while !clients.stopping.get() {
        let think = client.rng.around(client.cluster.plan.think_ms * 1_000_000);
        Timer::after(Duration::from_nanos(think)).await;
        if clients.stopping.get() {
            return;
        }
        clients.busy.set(clients.busy.get() + 1);
        client.run_operation().await;
        clients.busy.set(clients.busy.get() - 1);
    }
}

/// Writes `k0` through `node`, and after the acknowledgement writes it again through any node.
pub async fn write_twice(cluster: Rc<Cluster>, clients: Rc<Clients>, seed: u64, node: usize) {
    let mut client = Client::new(cluster, clients.clone(), seed, WRITER);
    client.leader = node;
    // A client from an earlier fault may still be writing, so this one needs its own values and process number.
    client.values = clients.next_temporary();
    client.process = TEMPORARY + client.values;
    clients.busy.set(clients.busy.get() + 1);
    client.put(0, 0).await;
    client.put(0, 0).await;
    clients.busy.set(clients.busy.get() - 1);
}

/// Reads `k0` from `node` repeatedly for `for_ns` nanoseconds.
pub async fn read_at(cluster: Rc<Cluster>, clients: Rc<Clients>, seed: u64, node: usize, for_ns: u64) {
    let end = cluster.world.now_ns() + for_ns;
    let mut client = Client::new(cluster, clients.clone(), seed, READER);
    clients.busy.set(clients.busy.get() + 1);
    client.leader = node;
    client.process = TEMPORARY + clients.next_temporary();
    while client.cluster.world.now_ns() < end {
        let start_ns = client.cluster.world.now_ns();
        if let Some(items) = client.read_once(&get("k0", None)).await {
            let (value, revision) = value_and_revision(items);
            let call = Call::Get { key: "k0".into(), consistency: Consistency::Linearizable };
            let outcome = Outcome::Ok(Response::Value { value, revision });
            client.record(start_ns, call, outcome);
        }
        Timer::after(Duration::from_millis(5)).await;
    }
    clients.busy.set(clients.busy.get() - 1);
}

/// Returns the first honest node at or after `from`. An ordinary client trusts the node that it connects to.
fn trusted_node(cluster: &Cluster, from: usize) -> usize {
    let mut nodes = (0..cluster.nodes.len()).cycle().skip(from);
    nodes.find(|node| cluster.plan.misbehaviour(*node).is_none()).expect("at least one node is honest")
}

fn get(key: &str, revision: Option<u64>) -> Query {
    Query::Get { key: Bytes::copy_from_slice(key.as_bytes()), revision: revision.map(Revision) }
}

/// Converts the result of a single-key read to the form used in the history.
fn value_and_revision(items: Vec<Item>) -> (Option<String>, Option<u64>) {
    let item = items.into_iter().next();
    let revision = item.as_ref().map(|item| item.mod_revision.0);
    let value = item.map(|item| String::from_utf8_lossy(&item.value).into_owned());
    (value, revision)
}

impl Client {
    fn new(cluster: Rc<Cluster>, clients: Rc<Clients>, seed: u64, number: usize) -> Client {
        let session = clients.session((number / cluster.plan.clients_per_session, None, FIRST_DATA_GROUP));
        let leader = trusted_node(&cluster, number % cluster.nodes.len());
        Client {
            rng: Random::of(seed, 100 + number as u64),
            number,
            process: number as u64,
            session,
            routes: Routes::default(),
            leader,
            is_pinned: false,
            is_patient: false,
            values: 0,
            known: vec![None; cluster.plan.keys],
            revisions: Vec::new(),
            cluster,
            clients,
        }
    }

    /// Returns a client with the same routes and sessions, which can send requests concurrently with this one.
    fn fork(&mut self) -> Client {
        let new = Client::new(self.cluster.clone(), self.clients.clone(), self.rng.next_u64(), self.number);
        Client { session: self.session.clone(), routes: self.routes.clone(), leader: self.leader, ..new }
    }

    /// Makes this client a process of its own in the history, so that its operations may overlap with its origin's.
    fn into_temporary(self) -> Client {
        Client { process: TEMPORARY + self.clients.next_temporary(), ..self }
    }

    /// Returns the approximate time that a command takes to get a ticket and to be committed, in nanoseconds.
    fn step_ns(&self) -> u64 {
        (8 * self.cluster.plan.delay_us + 3 * self.cluster.plan.write_us + 500) * 1_000
    }

    async fn run_operation(&mut self) {
        // Odd-numbered clients often contact a random node instead of the known leader.
        if self.number % 2 == 1 && self.rng.chance(500) {
            self.try_another_node();
        }
        if self.number == 0 && !self.clients.opened.get() {
            return self.open().await;
        }
        if self.cluster.plan.is_about_transactions() {
            return Box::pin(self.run_transaction()).await;
        }
        let key_index = self.rng.index(self.cluster.plan.keys);
        match self.rng.below(100) {
            0..2 if self.is_partitioned() => self.refresh_routes(),
            0..2 => self.write_with_stale_epoch().await,
            2..10 => self.increment().await,
            10..14 => self.idempotent_write().await,
            14..22 => self.bank().await,
            22..50 => self.get(key_index, Consistency::Linearizable).await,
            50..54 => self.get(key_index, Consistency::Stale).await,
            54..59 => {
                let consistency = self.past_revision();
                self.get(key_index, consistency).await;
            }
            59 => self.write_through_paused_gateway(key_index).await,
            roll => self.put(key_index, roll).await,
        }
    }

    async fn put(&mut self, key_index: usize, roll: u64) {
        let key = format!("k{key_index}");
        let call = match roll {
            ..80 => Call::Put { key, value: self.value() },
            80..85 => Call::Delete { key },
            _ => Call::CompareAndSwap { key, expected: self.known[key_index].clone(), new: self.value() },
        };
        let start_ns = self.cluster.world.now_ns();
        let outcome = self.change(&call).await;
        self.record(start_ns, call, outcome);
    }

    async fn change(&mut self, call: &Call) -> Outcome {
        let result = self.send(txn_of(call), EPOCH, None).await;
        outcome_of(call, result)
    }

    /// Picks a revision that this client has seen, or the one before it.
    fn past_revision(&mut self) -> Consistency {
        if self.revisions.is_empty() {
            return Consistency::Linearizable;
        }
        let revision = *self.rng.pick(&self.revisions);
        Consistency::At(revision - u64::from(self.rng.chance(300)))
    }

    async fn get(&mut self, key_index: usize, consistency: Consistency) {
        let key = format!("k{key_index}");
        let start_ns = self.cluster.world.now_ns();
        let at = match consistency {
            Consistency::At(revision) => Some(revision),
            _ => None,
        };
        let query = get(&key, at);
        // A past revision may be read at any replica that has reached it.
        let anywhere = consistency == Consistency::Stale || (at.is_some() && self.rng.chance(500));
        let read = if anywhere { self.read_anywhere(&query) } else { self.read(&query).await };
        let outcome = match read {
            Ok(items) => {
                let (value, revision) = value_and_revision(items);
                if consistency == Consistency::Linearizable {
                    self.known[key_index].clone_from(&value);
                }
                Outcome::Ok(Response::Value { value, revision })
            }
            Err(reason) => Outcome::Unknown(reason),
        };
        self.record(start_ns, Call::Get { key, consistency }, outcome);
    }

    /// Adds an operation to the history, with the current time as its end.
    fn record(&mut self, start_ns: u64, call: Call, outcome: Outcome) {
        let end_ns = self.cluster.world.now_ns();
        self.cluster.world.trace.note(end_ns, || {
            let text = format!("client{}: {call:?} -> {outcome:?}", self.number);
            // Omit the padding of values.
            text.replace(&"x".repeat(self.cluster.plan.value_bytes), "")
        });
        let operation = Operation {
            process: self.process,
            node: format!("node{}", self.leader + 1),
            start_ns,
            end_ns: Some(end_ns),
            call,
            outcome,
        };
        let read = match operation.outcome {
            Outcome::Ok(Response::Value { revision, .. }) => revision,
            _ => None,
        };
        if let Some(revision) = operation.write_revision().or(read) {
            if self.revisions.len() == REVISIONS_MAX {
                self.revisions.remove(0);
            }
            self.revisions.push(revision);
        }
        self.cluster.history.borrow_mut().push(operation);
    }

    /// Returns a unique value.
    fn value(&mut self) -> String {
        self.values += 1;
        let mut value = format!("{}.{}", self.number, self.values);
        if self.cluster.plan.value_bytes > 0 {
            value.push('.');
            value.extend(std::iter::repeat_n('x', self.cluster.plan.value_bytes));
        }
        value
    }

    /// Increments the counter with a read followed by a compare-and-swap, retrying on conflict.
    async fn increment(&mut self) {
        let start_ns = self.cluster.world.now_ns();
        let call = Call::Increment { counter: COUNTER.into(), amount: 1 };
        let outcome = loop {
            let read = match self.read(&get(COUNTER, None)).await {
                Ok(items) => value_and_revision(items).0,
                // Nothing was written.
                Err(reason) => break Outcome::Failed(reason),
            };
            let value = read.as_ref().map_or(0, |text| text.parse().unwrap_or(0)) + 1_u64;
            let swap = Call::CompareAndSwap { key: COUNTER.into(), expected: read, new: value.to_string() };
            match self.send(txn_of(&swap), EPOCH, None).await {
                WriteResult::Done(result) if result.succeeded => {
                    break Outcome::Ok(Response::Incremented { value: Some(value), revision: Some(result.revision.0) });
                }
                WriteResult::Done(_) => {}
                WriteResult::Rejected(reason) => break Outcome::Failed(reason),
                WriteResult::Unknown(reason) => break Outcome::Unknown(reason),
            }
        };
        self.record(start_ns, call, outcome);
    }

    /// Sends a write with an idempotency key several times, as separate requests. All replies must be equal, and the
    /// key's version reveals how often the write took effect. The history records a single operation.
    async fn idempotent_write(&mut self) {
        let value = self.value();
        let number = format!("{}.{}", self.number, self.values);
        let call = Call::Put { key: format!("{ONCE}{number}"), value };
        let key = IdempotencyKey { key: number, fingerprint: 1 };
        let start_ns = self.cluster.world.now_ns();
        let mut first = None;
        let mut fallback = Outcome::Failed("every attempt was rejected".into());
        for _ in 0..IDEMPOTENT_SENDS {
            match (self.send(txn_of(&call), EPOCH, Some(&key)).await, &first) {
                (WriteResult::Done(result), None) => {
                    first = Some(result.clone());
                    let outcome = outcome_of(&call, WriteResult::Done(result));
                    self.record(start_ns, call.clone(), outcome);
                }
                (WriteResult::Done(result), Some(first)) if *first != result => {
                    let message =
                        format!("client{}: an idempotent write returned {first:?}, then {result:?}", self.number);
                    self.cluster.report_violation("ONCE-1", message);
                }
                (WriteResult::Unknown(reason), _) => fallback = Outcome::Unknown(reason),
                (WriteResult::Done(_) | WriteResult::Rejected(_), _) => {}
            }
            let pause = self.rng.below(RESEND_PAUSE_MS);
            Timer::after(Duration::from_millis(pause)).await;
            // Without a refresh, the same partition would respond again, even after a split.
            if self.is_partitioned() && self.rng.chance(700) {
                self.refresh_routes();
            }
        }
        if first.is_none() {
            self.record(start_ns, call, fallback);
        }
    }

    /// Sends a command with a stale epoch, which must have no effect.
    async fn write_with_stale_epoch(&mut self) {
        let txn = Txn {
            success: vec![Op::Put { key: Bytes::from_static(STRAY.as_bytes()), value: Bytes::from_static(b"x") }],
            ..Txn::default()
        };
        if let WriteResult::Done(_) = self.send(txn, EPOCH + 1, None).await {
            let message = "a write with the wrong range epoch was executed".to_owned();
            self.cluster.report_violation("EPOCH", message);
        }
    }
}
