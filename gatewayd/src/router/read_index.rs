//! Read indexes from the leader's node, so that this one serves linearizable reads itself while many come.
//!
//! One question serves all reads that wait for it. A read that comes while a question is under way gets the next one: the present one may
//! have begun before a write that the client knows of (LIN-1).
//!
//! The answers are kept, each with the time at which its question began, for reads that may be a little old (LIN-4).

use super::Leader;
use super::staleness::KnownIndexes;
use crate::daemons::Calls;
use crate::peer::frame::{Call, Reply};
use crate::peer::{CallError, Peers};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::lasting::forwarded::ConsensusError;
use mareedb_ipc::world::up_us;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until};

/// With fewer reads at once the leader serves them: it has applied what it tells, and this node may hear of that some milliseconds later.
/// Nodes of the chaos runner, whose clients are few, serve most themselves.
const READS_MIN: usize = if cfg!(feature = "faults") { 2 } else { 8 };
/// After a read for which this node was not far enough, the leader serves them for so long.
const BEHIND_PAUSE: Duration = Duration::from_millis(20);
/// The same after one that this node's storaged did not serve.
const FAILED_PAUSE: Duration = Duration::from_secs(1);
/// After so long the next question begins although one is under way: where the leader is far, a read would wait for two of them.
const OVERLAP: Duration = Duration::from_micros(500);
/// The most questions at once.
const QUESTIONS_MAX: usize = 16;
/// Time limit of a question.
const ASK_LIMIT: Duration = Duration::from_secs(1);

/// The answer to a question.
pub(super) type Index = Result<Result<u64, ConsensusError>, CallError>;

/// A question to the node of a group's leader.
type Ask = dyn Fn(GroupId, Leader) -> BoxFuture<'static, Index> + Send + Sync;

/// Reads that wait for the next question to a leader.
#[derive(Default)]
struct Waiting {
    reads: Vec<oneshot::Sender<Index>>,
    /// Notified of each, for the task that asks.
    added: Arc<Notify>,
}

/// Questions for read indexes, each to the leader of a group.
pub(super) struct ReadIndexes {
    ask: Box<Ask>,
    /// By group and its leader. An entry stays while a task asks.
    waiting: Mutex<HashMap<(GroupId, Leader), Waiting>>,
    /// Linearizable reads at this node of what others lead.
    reads: AtomicUsize,
    /// Until when this node does not try to serve by a new index.
    behind_until: Mutex<Option<Instant>>,
    /// Until when it does not try to serve by any.
    failed_until: Mutex<Option<Instant>>,
    /// The answers.
    pub(super) known: KnownIndexes,
}

fn is_ahead(until: &Mutex<Option<Instant>>) -> bool {
    let until = *until.lock();
    until.is_some_and(|until| Instant::now() < until)
}

/// Counts a read until it is dropped.
pub(super) struct ReadGuard<'a>(&'a ReadIndexes);

impl Drop for ReadGuard<'_> {
    fn drop(&mut self) {
        self.0.reads.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ReadIndexes {
    /// Questions over the streams to other nodes, and to this node's consensusd.
    pub(super) fn over(peers: Arc<Peers>, calls: Arc<Calls>) -> Arc<ReadIndexes> {
        ReadIndexes::new(move |group, leader| {
            let (peers, calls) = (peers.clone(), calls.clone());
            Box::pin(async move {
                let Leader::At(_, leader) = leader else {
                    return Ok(calls.read_index(group).await);
                };
                let deadline = Instant::now() + ASK_LIMIT;
                let question = Call::ReadIndex { group };
                match peers.call(&leader, deadline, ASK_LIMIT, question).await? {
                    Reply::Index(index) => Ok(index),
                    _ => Err(CallError::Lost),
                }
            })
        })
    }

    fn new(ask: impl Fn(GroupId, Leader) -> BoxFuture<'static, Index> + Send + Sync + 'static) -> Arc<ReadIndexes> {
        Arc::new(ReadIndexes {
            ask: Box::new(ask),
            waiting: Mutex::default(),
            reads: AtomicUsize::new(0),
            behind_until: Mutex::default(),
            failed_until: Mutex::default(),
            known: KnownIndexes::default(),
        })
    }

    /// Counts a read. Returns whether there are so many that this node should serve them.
    pub(super) fn begin(&self) -> (ReadGuard<'_>, bool) {
        let reads = self.reads.fetch_add(1, Ordering::Relaxed) + 1;
        (ReadGuard(self), reads >= READS_MIN)
    }

    /// Whether the leader serves reads for a while, since this node was not far enough or could not.
    pub(super) fn is_paused(&self) -> bool {
        is_ahead(&self.behind_until) || self.has_failed()
    }

    /// Whether this node's storaged did not serve a read a moment ago.
    pub(super) fn has_failed(&self) -> bool {
        is_ahead(&self.failed_until)
    }

    /// This node was not far enough for a read.
    pub(super) fn on_behind(&self) {
        *self.behind_until.lock() = Some(Instant::now() + BEHIND_PAUSE);
    }

    /// This node's storaged did not serve a read.
    pub(super) fn on_failed(&self) {
        *self.failed_until.lock() = Some(Instant::now() + FAILED_PAUSE);
    }

    /// A read index of a group from its leader's node, by a question that begins after this call.
    pub(super) async fn ask(self: &Arc<Self>, group: GroupId, leader: &Leader) -> Index {
        let (reply, answer) = oneshot::channel();
        self.wait_for_next((group, leader.clone()), reply);
        answer.await.unwrap_or(Err(CallError::Lost))
    }

    /// Asks for an index that nobody waits for, unless a question is under way.
    pub(super) fn refresh(self: &Arc<Self>, group: GroupId, leader: Leader) {
        let of = (group, leader);
        if !self.waiting.lock().contains_key(&of) {
            self.wait_for_next(of, oneshot::channel().0);
        }
    }

    /// Adds who waits for the next question, and begins to ask if nobody does.
    fn wait_for_next(self: &Arc<Self>, of: (GroupId, Leader), reply: oneshot::Sender<Index>) {
        let mut waiting = self.waiting.lock();
        let is_first = !waiting.contains_key(&of);
        let entry = waiting.entry(of.clone()).or_default();
        entry.reads.push(reply);
        if is_first {
            let (me, added) = (self.clone(), entry.added.clone());
            tokio::spawn(async move { me.run(of, &added).await });
        } else {
            entry.added.notify_one();
        }
    }

    /// Asks until no read waits.
    async fn run(&self, of: (GroupId, Leader), added: &Notify) {
        let mut questions = FuturesUnordered::new();
        loop {
            let reads = {
                let mut waiting = self.waiting.lock();
                let entry = waiting.entry(of.clone()).or_default();
                if entry.reads.is_empty() && questions.is_empty() {
                    waiting.remove(&of);
                    return;
                }
                std::mem::take(&mut entry.reads)
            };
            if !reads.is_empty() {
                questions.push(self.question(&of, reads));
            }
            let next = Instant::now() + OVERLAP;
            if questions.len() == QUESTIONS_MAX {
                questions.next().await;
                continue;
            }
            let more = async {
                added.notified().await;
                sleep_until(next).await;
            };
            tokio::select! {
                _ = questions.next() => {}
                () = more => {}
            }
        }
    }

    /// Asks once, for these reads.
    async fn question(&self, (group, leader): &(GroupId, Leader), reads: Vec<oneshot::Sender<Index>>) {
        // LIN-4: whatever time the answer takes, it says nothing of what was acknowledged meanwhile.
        let began_us = up_us();
        let index = (self.ask)(*group, leader.clone()).await;
        if let Ok(Ok(index)) = index {
            self.known.add(*group, began_us, index);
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

    /// Read indexes, and the questions for them, which the test answers.
    fn with_questions() -> (Arc<ReadIndexes>, mpsc::UnboundedReceiver<oneshot::Sender<u64>>) {
        let (questions, asked) = mpsc::unbounded_channel();
        let indexes = ReadIndexes::new(move |_, _| {
            let (answer, answered) = oneshot::channel();
            questions.send(answer).unwrap();
            Box::pin(async move { Ok(Ok(answered.await.unwrap())) })
        });
        (indexes, asked)
    }

    /// LIN-1: a question that was asked before a read began says nothing for it.
    #[tokio::test]
    async fn lin_1_a_read_waits_for_a_question_that_begins_after_it() {
        let (indexes, mut asked) = with_questions();
        let read = || {
            let indexes = indexes.clone();
            tokio::spawn(async move { indexes.ask(FIRST_DATA_GROUP, &Leader::Here).await })
        };
        let first = read();
        let question = asked.recv().await.unwrap();
        let later = [read(), read()];
        // It does not wait for the answer to the first.
        let second = asked.recv().await.unwrap();
        question.send(5).unwrap();
        assert_eq!(first.await.unwrap(), Ok(Ok(5)));
        second.send(6).unwrap();
        for read in later {
            assert_eq!(read.await.unwrap(), Ok(Ok(6)), "one question for both");
        }
        let last = read();
        asked.recv().await.unwrap().send(7).unwrap();
        assert_eq!(last.await.unwrap(), Ok(Ok(7)));
    }

    /// LIN-4: writes that are acknowledged while a question is under way may be missing at its index.
    #[tokio::test]
    async fn lin_4_an_index_is_as_old_as_its_question() {
        let (indexes, mut asked) = with_questions();
        let before_us = up_us();
        indexes.refresh(FIRST_DATA_GROUP, Leader::Here);
        let question = asked.recv().await.unwrap();
        indexes.refresh(FIRST_DATA_GROUP, Leader::Here);
        let on_the_way_us = up_us() + 1;
        while up_us() <= on_the_way_us {
            tokio::task::yield_now().await;
        }
        question.send(5).unwrap();
        let known = |since_us| indexes.known.since(FIRST_DATA_GROUP, since_us);
        while known(before_us).is_none() {
            tokio::task::yield_now().await;
        }
        assert_eq!(known(on_the_way_us), None);
        assert!(asked.try_recv().is_err(), "one question at a time");
    }

    #[tokio::test]
    async fn the_leader_serves_few_reads_and_those_that_this_node_is_behind_for() {
        let indexes = ReadIndexes::new(|_, _| Box::pin(async { Err(CallError::Lost) }));
        let mut counted: Vec<_> = (1..READS_MIN).map(|_| indexes.begin()).collect();
        assert!(counted.iter().all(|(_, are_many)| !are_many));
        counted.push(indexes.begin());
        assert!(counted[READS_MIN - 1].1);
        drop(counted);
        assert!(!indexes.begin().1);
        assert!(!indexes.is_paused());
        indexes.on_behind();
        assert!(indexes.is_paused() && !indexes.has_failed());
        tokio::time::sleep(BEHIND_PAUSE).await;
        assert!(!indexes.is_paused());
        indexes.on_failed();
        assert!(indexes.is_paused() && indexes.has_failed());
    }
}
