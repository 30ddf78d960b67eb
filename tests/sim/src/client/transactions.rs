//! The workload of `cargo sim --transactions`. Clients append to and read a few lists in different partitions, and move
//! jobs between two queues.

use super::known_lists::Seen;
use super::request::WriteResult;
use super::{Client, EPOCH, get};
use bytes::Bytes;
use futures::future::join;
use mareedb_history::{Call, MicroOp, Outcome, Response};
use mareedb_ipc::wire::stable::command::{
    Compare, CompareOp, CompareTarget, IdempotencyKey, Item, Move, Op, OpResult, Order, Take, Txn, TxnResult,
};
use mareedb_ipc::world::Timer;
use std::time::Duration;

/// The first letters of the lists' keys. The operator splits between them.
const LISTS: [&str; 4] = ["a", "d", "l", "r"];
/// The number of appends after which the clients switch to new lists, so that values stay short.
const GENERATION_APPENDS: u64 = 100;
/// The key that exists once the jobs do.
const JOBS_MARKER: &str = "a.jobs";
/// The prefixes of the queues. The operator also splits between the two jobs.
const QUEUES: [&str; 2] = ["job.", "moved."];
const JOBS: [&str; 2] = ["1", "2"];

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn has_version(key: &str, version: usize) -> Compare {
    Compare { key: bytes(key), target: CompareTarget::Version(version as u64), op: CompareOp::Equal }
}

/// Returns the range of a queue. It ends right after the last job, before the key that a probe may write.
fn bounds(queue: &str) -> (Bytes, Bytes) {
    (bytes(queue), format!("{queue}{}\0", JOBS[1]).into())
}

fn reads(keys: &[String]) -> Vec<MicroOp> {
    keys.iter().map(|key| MicroOp::Read { key: key.clone() }).collect()
}

/// A transaction on lists that has been planned.
struct OnLists {
    keys: Vec<String>,
    /// The known length of each list.
    lengths: Vec<usize>,
    appended: Vec<String>,
    element: u64,
}

impl Client {
    pub(super) async fn run_transaction(&mut self) {
        let key_index = self.rng.index(self.cluster.plan.keys);
        match self.rng.below(100) {
            0..42 => self.transact_on_lists().await,
            42..50 => Box::pin(self.transact_in_series()).await,
            50..62 => {
                let key = self.pick_lists(1).remove(0);
                self.get_list(&key).await;
            }
            62..74 => self.read_snapshot().await,
            74..81 => self.move_job().await,
            81..88 => self.bank().await,
            88..90 => self.refresh_routes(),
            _ => self.put(key_index, 0).await,
        }
    }

    /// Picks the keys of different lists, in random order.
    fn pick_lists(&mut self, count: usize) -> Vec<String> {
        let generation = self.clients.lists.borrow().appends() / GENERATION_APPENDS;
        let mut left = LISTS.to_vec();
        (0..count).map(|_| format!("{}.list.{generation}", left.swap_remove(self.rng.index(left.len())))).collect()
    }

    fn known_length(&self, key: &str) -> usize {
        self.clients.lists.borrow().elements(key).len()
    }

    /// Checks the state of a list that a response has shown, and returns its elements.
    fn observe(&self, key: &str, item: Option<&Item>, at: Option<u64>, length_before: usize) -> Vec<u64> {
        let text = item.map_or_else(String::new, |item| String::from_utf8_lossy(&item.value).into_owned());
        // Only the padding is not a number.
        let elements: Vec<u64> = text.split(',').filter_map(|word| word.parse().ok()).collect();
        let mod_revision = item.map_or(0, |item| item.mod_revision.0);
        let seen = Seen { key, elements: &elements, mod_revision, at, length_before };
        let checked = self.clients.lists.borrow_mut().on_seen(&seen);
        self.cluster.report(checked);
        elements
    }

    /// Plans to read up to three lists in a transaction. It also appends to some of them, if all are in their known
    /// state.
    fn plan_on_lists(&mut self) -> (OnLists, Txn) {
        let count = 1 + self.rng.index(3);
        let keys = self.pick_lists(count);
        let appended: Vec<String> = keys.iter().filter(|_| self.rng.chance(650)).cloned().collect();
        let lengths: Vec<usize> = keys.iter().map(|key| self.known_length(key)).collect();
        let element = self.clients.lists.borrow_mut().start_append(&appended);
        let gets: Vec<Op> = keys.iter().map(|key| Op::Get { key: bytes(key) }).collect();
        let puts = appended.iter().map(|key| {
            let known: String = self.clients.lists.borrow().elements(key).iter().map(|it| format!("{it},")).collect();
            let padding = "x".repeat(self.cluster.plan.value_bytes);
            Op::Put { key: bytes(key), value: format!("{known}{element},{padding}").into() }
        });
        let txn = Txn {
            compare: keys.iter().zip(&lengths).map(|(key, length)| has_version(key, *length)).collect(),
            success: gets.iter().cloned().chain(puts).collect(),
            failure: gets,
        };
        (OnLists { keys, lengths, appended, element }, txn)
    }

    async fn transact_on_lists(&mut self) {
        let (start_ns, (planned, txn)) = (self.cluster.world.now_ns(), self.plan_on_lists());
        let result = if self.rng.chance(250) {
            self.send_repeatedly(txn, planned.element).await
        } else {
            self.send(txn, EPOCH, None).await
        };
        let appended = planned.appended.last().filter(|_| matches!(result, WriteResult::Done(_))).cloned();
        self.record_on_lists(start_ns, planned, result);
        // The partitions may not have applied their parts yet.
        if let Some(key) = appended.filter(|_| self.rng.chance(300)) {
            self.get_list(&key).await;
        }
    }

    /// TXN-12: runs transactions on lists, followed by moves of jobs, as one series.
    async fn transact_in_series(&mut self) {
        if self.boundaries().len() == 1 {
            return self.refresh_routes();
        }
        let (start_ns, counts) = (self.cluster.world.now_ns(), (2 + self.rng.index(3), self.rng.index(3)));
        let (planned, mut txns): (Vec<OnLists>, Vec<Txn>) = (0..counts.0).map(|_| self.plan_on_lists()).unzip();
        txns.extend((0..counts.1).map(|_| self.plan_move()));
        let mut results = self.coordinate_series(txns).await.into_iter();
        for (planned, result) in planned.into_iter().zip(&mut results) {
            self.fork().into_temporary().record_on_lists(start_ns, planned, result);
        }
        results.for_each(|result| self.check_move(result));
    }

    fn record_on_lists(&mut self, start_ns: u64, planned: OnLists, result: WriteResult) {
        let OnLists { keys, lengths, appended, element } = planned;
        let mut steps = reads(&keys);
        steps.extend(appended.iter().map(|key| MicroOp::Append { key: key.clone(), element }));
        let result = match result {
            WriteResult::Done(result) => result,
            WriteResult::Rejected(reason) => return self.record(start_ns, Call::Lists(steps), Outcome::Failed(reason)),
            WriteResult::Unknown(reason) => return self.record(start_ns, Call::Lists(steps), Outcome::Unknown(reason)),
        };
        let revision = result.revision.0;
        let mut results = Vec::new();
        for ((key, length), found) in keys.iter().zip(lengths).zip(&result.results) {
            let OpResult::Get { item } = found else { return self.report_invalid(&result) };
            let is_replaced = result.succeeded && appended.contains(key);
            results.push(Some(self.observe(key, item.as_ref(), Some(revision - u64::from(is_replaced)), length)));
        }
        if result.succeeded {
            let checked = self.clients.lists.borrow_mut().on_committed(element, revision);
            self.cluster.report(checked);
            results.extend(appended.iter().map(|_| None));
        }
        steps.truncate(results.len());
        self.record(start_ns, Call::Lists(steps), Outcome::Ok(Response::Lists { results, revision: Some(revision) }));
    }

    /// ONCE-1: sends a transaction with an idempotency key through two gateways at about the same time, and then again.
    async fn send_repeatedly(&mut self, txn: Txn, number: u64) -> WriteResult {
        let key = IdempotencyKey { key: format!("append.{number}"), fingerprint: 1 };
        let (mut other, step_ns) = (self.fork(), self.step_ns());
        let delay = Duration::from_nanos(self.rng.below(3 * step_ns));
        let retry = async {
            Timer::after(delay).await;
            other.send(txn.clone(), EPOCH, Some(&key)).await
        };
        let (first, second) = Box::pin(join(self.send(txn.clone(), EPOCH, Some(&key)), retry)).await;
        let third = self.send(txn, EPOCH, Some(&key)).await;
        let mut combined = first;
        for result in [second, third] {
            combined = match (combined, result) {
                (WriteResult::Done(one), WriteResult::Done(other)) if one != other => {
                    let message = format!("client{}: one transaction returned {one:?} and {other:?}", self.number);
                    self.cluster.report_violation("ONCE-1", message);
                    WriteResult::Done(one)
                }
                (done @ WriteResult::Done(_), _) | (_, done @ WriteResult::Done(_)) => done,
                (WriteResult::Rejected(_), other) | (other, _) => other,
            };
        }
        combined
    }

    /// Reads one list linearizably. Returns whether the read has succeeded.
    async fn get_list(&mut self, key: &str) -> bool {
        let (start_ns, length) = (self.cluster.world.now_ns(), self.known_length(key));
        let Ok(items) = self.read(&get(key, None)).await else { return false };
        let results = vec![Some(self.observe(key, items.first(), None, length))];
        let call = Call::Lists(reads(&[key.to_owned()]));
        self.record(start_ns, call, Outcome::Ok(Response::Lists { results, revision: None }));
        true
    }

    /// Reads all lists at a ticket, as a range or a backup does.
    async fn read_snapshot(&mut self) {
        if self.boundaries().len() == 1 {
            return self.refresh_routes();
        }
        let (start_ns, keys) = (self.cluster.world.now_ns(), self.pick_lists(LISTS.len()));
        let lengths: Vec<usize> = keys.iter().map(|key| self.known_length(key)).collect();
        let Ok(ticket) = self.take_ticket().await else { return };
        let mut results = Vec::new();
        for (key, length) in keys.iter().zip(lengths) {
            let Ok(items) = self.read(&get(key, Some(ticket.0))).await else { return };
            results.push(Some(self.observe(key, items.first(), Some(ticket.0), length)));
        }
        let response = Response::Lists { results, revision: Some(ticket.0) };
        self.record(start_ns, Call::Lists(reads(&keys)), Outcome::Ok(response));
    }

    /// Reads every list, which shows the parts of transactions that were lost at the end of the run.
    pub(super) async fn read_all_lists(&mut self) {
        let keys = self.clients.lists.borrow().keys();
        for key in keys {
            while !self.get_list(&key).await {}
        }
    }

    async fn move_job(&mut self) {
        let txn = self.plan_move();
        let result = self.send(txn, EPOCH, None).await;
        self.check_move(result);
    }

    /// Returns a transaction that creates the jobs or, if they exist, moves one to the other queue.
    fn plan_move(&mut self) -> Txn {
        let from = self.rng.index(QUEUES.len());
        let (start, end) = bounds(QUEUES[from]);
        let to = Some(Move { prefix: bytes(QUEUES[1 - from]), lifetime: None, puts_back: false });
        let take = Take { start, end, order: *self.rng.pick(&[Order::Key, Order::Newest, Order::Oldest]), to };
        let ranges = QUEUES.map(bounds).map(|(start, end)| Op::Range { start, end, limit: 10 });
        let created = JOBS.iter().map(|job| format!("{}{job}", QUEUES[0])).chain([JOBS_MARKER.to_owned()]);
        Txn {
            compare: vec![has_version(JOBS_MARKER, 0)],
            success: created.map(|key| Op::Put { key: key.into(), value: Bytes::new() }).collect(),
            failure: [Op::Take(Box::new(take))].into_iter().chain(ranges).collect(),
        }
    }

    /// Checks that each job is in exactly one queue after a move.
    fn check_move(&self, result: WriteResult) {
        let WriteResult::Done(result) = result else { return };
        let mut jobs = Vec::new();
        for (queue, found) in QUEUES.iter().zip(&result.results[1..]) {
            if let OpResult::Range { items, .. } = found {
                jobs.extend(items.iter().map(|item| String::from_utf8_lossy(&item.key[queue.len()..])));
            }
        }
        jobs.sort();
        if !result.succeeded && jobs != JOBS {
            self.report_invalid(&result);
        }
    }

    fn report_invalid(&self, result: &TxnResult) {
        let message = format!("client{}: a transaction returned an invalid result: {result:?}", self.number);
        self.cluster.report_violation("TXN-1", message);
    }
}
