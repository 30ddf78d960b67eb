//! Fetches read indexes from the leader, so that this node can serve linearizable reads itself under load.
//!
//! One request serves all reads that are waiting for it. A read that arrives while a request is in flight waits for the
//! next one, because the current request may predate a write that the client has seen (LIN-1).
//!
//! Each index is cached with the start time of its request, for bounded-staleness reads (LIN-4).

use super::Leader;
use super::staleness::KnownIndexes;
use crate::daemons::Calls;
use crate::peer::frame::{Call, Reply};
use crate::peer::{CallError, Peers};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::world::uptime_us;
use mareedb_planted::planted;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until};

/// Minimum number of concurrent reads at which this node serves them itself. Below that the leader does, because it has
/// already applied its read index, whereas this node may learn of it milliseconds later. Chaos builds have few clients,
/// so a lower threshold lets them serve most reads locally.
const READS_MIN: usize = if cfg!(feature = "faults") { 2 } else { 8 };
/// After a value of this size, two concurrent reads are enough, because relaying such values costs more than waiting.
const LARGE_VALUE_BYTES: usize = 16 << 10;
/// Period for which reads go to the leader after this node lagged too far to serve one.
const BEHIND_PAUSE: Duration = Duration::from_millis(20);
/// Period for which reads go to the leader after this node's storaged failed to serve one.
const FAILED_PAUSE: Duration = Duration::from_secs(1);
/// Delay after which the next request starts even if one is in flight. With a distant leader, a read would otherwise
/// wait for two round trips.
const OVERLAP: Duration = Duration::from_micros(500);
/// Maximum number of concurrent read index requests.
const REQUESTS_MAX: usize = 16;
/// Timeout for a read index request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of a read index request.
pub(super) type Index = Result<Result<u64, ConsensusError>, CallError>;

/// A function that requests a read index from a group's leader.
type Fetch = dyn Fn(GroupId, Leader) -> BoxFuture<'static, Index> + Send + Sync;

/// Reads that wait for the next request to a leader.
#[derive(Default)]
struct Waiting {
    reads: Vec<oneshot::Sender<Index>>,
    /// Wakes the requesting task when a read is added.
    added: Arc<Notify>,
}

/// Batches read index requests to the leaders of groups.
pub(super) struct ReadIndexes {
    fetch: Box<Fetch>,
    /// Waiting reads by group and leader. An entry exists for as long as its task runs.
    waiting: Mutex<HashMap<(GroupId, Leader), Waiting>>,
    /// Number of linearizable reads in flight for groups that other nodes lead.
    reads: AtomicUsize,
    /// Whether the last read returned a large value.
    has_large_values: AtomicBool,
    /// Until this time, the node serves no reads at a new index.
    behind_until: Mutex<Option<Instant>>,
    /// Until this time, the node serves no reads at any index, new or cached.
    failed_until: Mutex<Option<Instant>>,
    /// The cached read indexes.
    pub(super) known: KnownIndexes,
}

fn is_in_future(until: &Mutex<Option<Instant>>) -> bool {
    let until = *until.lock();
    until.is_some_and(|until| Instant::now() < until)
}

/// Counts a read as in flight until dropped.
pub(super) struct ReadGuard<'a>(&'a ReadIndexes);

impl Drop for ReadGuard<'_> {
    fn drop(&mut self) {
        self.0.reads.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ReadIndexes {
    /// Creates an instance that sends its requests to peers or to this node's consensusd.
    pub(super) fn over(peers: Arc<Peers>, calls: Arc<Calls>) -> Arc<ReadIndexes> {
        ReadIndexes::new(move |group, leader| {
            let (peers, calls) = (peers.clone(), calls.clone());
            Box::pin(async move {
                let Leader::Remote(_, leader) = leader else {
                    return Ok(calls.read_index(group).await);
                };
                let deadline = Instant::now() + REQUEST_TIMEOUT;
                let request = Call::ReadIndex { group };
                match peers.call(&leader, deadline, REQUEST_TIMEOUT, request).await? {
                    Reply::Index(index) => Ok(index),
                    _ => Err(CallError::Lost),
                }
            })
        })
    }

    fn new(fetch: impl Fn(GroupId, Leader) -> BoxFuture<'static, Index> + Send + Sync + 'static) -> Arc<ReadIndexes> {
        Arc::new(ReadIndexes {
            fetch: Box::new(fetch),
            waiting: Mutex::default(),
            reads: AtomicUsize::new(0),
            has_large_values: AtomicBool::new(false),
            behind_until: Mutex::default(),
            failed_until: Mutex::default(),
            known: KnownIndexes::default(),
        })
    }

    /// Registers a read, and returns whether enough are in flight for this node to serve them itself.
    pub(super) fn start_read(&self) -> (ReadGuard<'_>, bool) {
        let reads = self.reads.fetch_add(1, Ordering::Relaxed) + 1;
        let reads_min = if self.has_large_values.load(Ordering::Relaxed) { 2 } else { READS_MIN };
        (ReadGuard(self), reads >= reads_min)
    }

    /// Records the size of a value that was read, as an estimate for the next reads.
    pub(super) fn on_value(&self, bytes: usize) {
        self.has_large_values.store(bytes >= LARGE_VALUE_BYTES, Ordering::Relaxed);
    }

    /// Returns whether reads temporarily go to the leader because this node lagged or failed.
    pub(super) fn is_paused(&self) -> bool {
        is_in_future(&self.behind_until) || self.has_failed()
    }

    /// Returns whether this node's storaged recently failed to serve a read.
    pub(super) fn has_failed(&self) -> bool {
        is_in_future(&self.failed_until)
    }

    /// Records that this node lagged too far to serve a read.
    pub(super) fn on_behind(&self) {
        *self.behind_until.lock() = Some(Instant::now() + BEHIND_PAUSE);
    }

    /// Records that this node's storaged failed to serve a read.
    pub(super) fn on_failed(&self) {
        *self.failed_until.lock() = Some(Instant::now() + FAILED_PAUSE);
    }

    /// Fetches a group's read index from its leader, with a request that starts after this call.
    pub(super) async fn fetch(self: &Arc<Self>, group: GroupId, leader: &Leader) -> Index {
        let (reply, response) = oneshot::channel();
        self.wait_for_next((group, leader.clone()), reply);
        response.await.unwrap_or(Err(CallError::Lost))
    }

    /// Requests an index in the background, unless a request is already in flight.
    pub(super) fn refresh(self: &Arc<Self>, group: GroupId, leader: Leader) {
        let key = (group, leader);
        if !self.waiting.lock().contains_key(&key) {
            self.wait_for_next(key, oneshot::channel().0);
        }
    }

    /// Adds a waiter for the next request, and spawns the requesting task if it is not running.
    fn wait_for_next(self: &Arc<Self>, key: (GroupId, Leader), reply: oneshot::Sender<Index>) {
        let mut waiting = self.waiting.lock();
        let is_first = !waiting.contains_key(&key);
        let entry = waiting.entry(key.clone()).or_default();
        entry.reads.push(reply);
        if is_first {
            let (me, added) = (self.clone(), entry.added.clone());
            tokio::spawn(async move { me.run(key, &added).await });
        } else {
            entry.added.notify_one();
        }
    }

    /// Sends requests until no read is waiting.
    async fn run(&self, key: (GroupId, Leader), added: &Notify) {
        let mut requests = FuturesUnordered::new();
        loop {
            let reads = {
                let mut waiting = self.waiting.lock();
                let entry = waiting.entry(key.clone()).or_default();
                if entry.reads.is_empty() && requests.is_empty() {
                    waiting.remove(&key);
                    return;
                }
                std::mem::take(&mut entry.reads)
            };
            if !reads.is_empty() {
                requests.push(self.request(&key, reads));
            }
            let next = Instant::now() + OVERLAP;
            if requests.len() == REQUESTS_MAX {
                requests.next().await;
                continue;
            }
            let more = async {
                added.notified().await;
                sleep_until(next).await;
            };
            tokio::select! {
                _ = requests.next() => {}
                () = more => {}
            }
        }
    }

    /// Sends one request on behalf of `reads`.
    async fn request(&self, (group, leader): &(GroupId, Leader), reads: Vec<oneshot::Sender<Index>>) {
        // LIN-4: date the index from the start of the request, because it may miss writes acknowledged while the
        // request is in flight.
        let started_us = uptime_us();
        let index = (self.fetch)(*group, leader.clone()).await;
        if let Ok(Ok(index)) = index {
            planted!(IndexDatedOnArrival => let started_us = uptime_us());
            self.known.add(*group, started_us, index);
        }
        for read in reads {
            let _ = read.send(index.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::FIRST_DATA_GROUP;
    use tokio::sync::mpsc;

    /// Returns a `ReadIndexes` and a channel of its requests, to which the test responds.
    fn with_fake_leader() -> (Arc<ReadIndexes>, mpsc::UnboundedReceiver<oneshot::Sender<u64>>) {
        let (requests, received) = mpsc::unbounded_channel();
        let indexes = ReadIndexes::new(move |_, _| {
            let (response, receiver) = oneshot::channel();
            requests.send(response).unwrap();
            Box::pin(async move { Ok(Ok(receiver.await.unwrap())) })
        });
        (indexes, received)
    }

    /// LIN-1: a read must not use an index that was requested before the read started.
    #[tokio::test]
    async fn lin_1_a_read_waits_for_a_request_that_starts_after_it() {
        let (indexes, mut received) = with_fake_leader();
        let read = || {
            let indexes = indexes.clone();
            tokio::spawn(async move { indexes.fetch(FIRST_DATA_GROUP, &Leader::Local).await })
        };
        let first = read();
        let request = received.recv().await.unwrap();
        let later = [read(), read()];
        // The second request does not wait for the response to the first.
        let second = received.recv().await.unwrap();
        request.send(5).unwrap();
        assert_eq!(first.await.unwrap(), Ok(Ok(5)));
        second.send(6).unwrap();
        for read in later {
            assert_eq!(read.await.unwrap(), Ok(Ok(6)), "one request serves both reads");
        }
        let last = read();
        received.recv().await.unwrap().send(7).unwrap();
        assert_eq!(last.await.unwrap(), Ok(Ok(7)));
    }

    /// LIN-4: an index may miss writes that are acknowledged while its request is in flight.
    #[tokio::test]
    async fn lin_4_an_index_is_as_old_as_its_request() {
        let (indexes, mut received) = with_fake_leader();
        let before_us = uptime_us();
        indexes.refresh(FIRST_DATA_GROUP, Leader::Local);
        let request = received.recv().await.unwrap();
        indexes.refresh(FIRST_DATA_GROUP, Leader::Local);
        let in_flight_us = uptime_us() + 1;
        while uptime_us() <= in_flight_us {
            tokio::task::yield_now().await;
        }
        request.send(5).unwrap();
        let known = |since_us| indexes.known.since(FIRST_DATA_GROUP, since_us);
        while known(before_us).is_none() {
            tokio::task::yield_now().await;
        }
        assert_eq!(known(in_flight_us), None);
        assert!(received.try_recv().is_err(), "only one refresh runs at a time");
    }

    #[test]
    fn concurrent_reads_of_large_values_are_served_locally() {
        let indexes = ReadIndexes::new(|_, _| Box::pin(async { Err(CallError::Lost) }));
        indexes.on_value(LARGE_VALUE_BYTES);
        let (_first, is_busy) = indexes.start_read();
        assert!(!is_busy);
        assert!(indexes.start_read().1);
    }

    #[tokio::test]
    async fn the_leader_serves_reads_under_light_load_or_while_this_node_lags() {
        let indexes = ReadIndexes::new(|_, _| Box::pin(async { Err(CallError::Lost) }));
        let mut counted: Vec<_> = (1..READS_MIN).map(|_| indexes.start_read()).collect();
        assert!(counted.iter().all(|(_, is_busy)| !is_busy));
        counted.push(indexes.start_read());
        assert!(counted[READS_MIN - 1].1);
        drop(counted);
        assert!(!indexes.start_read().1);
        assert!(!indexes.is_paused());
        indexes.on_behind();
        assert!(indexes.is_paused() && !indexes.has_failed());
        tokio::time::sleep(BEHIND_PAUSE).await;
        assert!(!indexes.is_paused());
        indexes.on_failed();
        assert!(indexes.is_paused() && indexes.has_failed());
    }
}
