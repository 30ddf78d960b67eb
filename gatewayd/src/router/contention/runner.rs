//! The task of a queue, which drives one [`Series`] after another.

use super::{Reply, Waiter};
use crate::router::Router;
use crate::router::two_phase::{Driver, Unanswered, pause};
use bytes::Bytes;
use futures::future::join_all;
use mareedb_ipc::two_phase::{Proposal, Series, SeriesEnd, SeriesStep};
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::stable::command::BOUNDED_LEVEL;
use mareedb_ipc::wire::stable::two_phase::{HEARTBEAT_MS, SERIES_MAX, TxnId};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout_at};

/// The time for which an empty queue remains after a contended series, because its clients are about to return.
const LINGER: Duration = Duration::from_millis(50);

/// A series and the transactions in it.
struct Run<'a> {
    router: &'a Router,
    series: Series,
    /// The members, followed by any transactions that did not fit.
    waiters: Vec<Arc<Waiter>>,
    /// The replies of the members that are being committed.
    replies: Vec<oneshot::Sender<Reply>>,
    unanswered: Option<Unanswered>,
    next_heartbeat: Instant,
    /// Whether the series has had to wait, or has had several members.
    is_contended: bool,
}

impl Router {
    pub(super) async fn run_queue(&self, key: &Bytes) {
        let mut remains_until = Instant::now();
        while let Some(first) = self.first_waiter(key, remains_until).await {
            if self.may_join_series(&first) {
                let mut run = Run::new(self);
                let alone = run.run(key).await;
                remains_until = Instant::now() + if run.is_contended { LINGER } else { Duration::ZERO };
                if let Some(waiter) = alone {
                    run_alone(&waiter).await;
                }
            } else {
                run_alone(&first).await;
            }
        }
    }

    /// Returns the first transaction of a queue. If there is none by `until`, it removes the queue.
    async fn first_waiter(&self, key: &Bytes, until: Instant) -> Option<Arc<Waiter>> {
        loop {
            let added = {
                let mut queues = self.contention.0.lock();
                let queue = queues.get_mut(key)?;
                queue.waiters.retain(|waiter| waiter.is_waiting());
                match queue.waiters.front() {
                    Some(first) => return Some(first.clone()),
                    None if Instant::now() < until => queue.added.clone(),
                    None => return queues.remove(key).and(None),
                }
            };
            let _ = timeout_at(until, added.notified()).await;
        }
    }

    /// ONCE-2: a transaction whose connection predates a pause runs alone, which rejects it. ACCESS-2: one that has not
    /// been checked against the current policy runs alone too, which checks it.
    fn may_join_series(&self, waiter: &Waiter) -> bool {
        !waiter.runs_alone
            && waiter.policy_version.load(Ordering::Relaxed) == self.access.version()
            && self.pauses.permit(waiter.connected_at).is_some()
            && self.view().is_some_and(|view| view.level >= BOUNDED_LEVEL)
    }
}

/// Lets a transaction make its own attempts, and waits until it has left the queue.
async fn run_alone(waiter: &Waiter) {
    let (exclusive, left) = oneshot::channel();
    if waiter.take_reply().is_some_and(|reply| reply.send(Reply::Alone(exclusive)).is_ok()) {
        let _ = left.await;
    }
}

impl<'a> Run<'a> {
    fn new(router: &'a Router) -> Run<'a> {
        let (series, next_heartbeat) = (Series::new(TxnId(RandomId::generate())), Instant::now());
        let (waiters, replies) = Default::default();
        Run { router, series, waiters, replies, unanswered: None, next_heartbeat, is_contended: false }
    }

    /// Runs the series to its end. Returns its first member if that has to run alone.
    async fn run(&mut self, key: &Bytes) -> Option<Arc<Waiter>> {
        let (release, end) = loop {
            if self.series.is_open() {
                self.admit(key);
            } else if self.replies.is_empty() {
                self.series.truncate(self.waiters.iter().take_while(|waiter| waiter.is_waiting()).count());
            }
            match self.series.step() {
                SeriesStep::Propose { delay, proposals } => self.propose(delay, proposals).await,
                SeriesStep::Ready(count) => self.commit(count).await,
                SeriesStep::End { release, end } => break (release, end),
            }
        };
        let mut committing = std::mem::take(&mut self.replies).into_iter();
        let mut alone = None;
        if let SeriesEnd::Each(ends) = end {
            for (waiter, end) in self.waiters.iter().zip(ends) {
                if let Some(reply) = committing.next().or_else(|| waiter.take_reply()) {
                    let _ = reply.send(Reply::Ended(end, self.unanswered.clone()));
                }
            }
        } else {
            alone = self.waiters.first().cloned();
        }
        self.router.release_holds(release, self.deadline()).await;
        alone
    }

    /// Makes the transactions that are waiting now the members.
    fn admit(&mut self, key: &Bytes) {
        self.is_contended |= !self.waiters.is_empty();
        self.waiters.clear();
        if let Some(queue) = self.router.contention.0.lock().get(key) {
            let waiting = queue.waiters.iter().filter(|waiter| waiter.is_waiting());
            self.waiters.extend(waiting.take(SERIES_MAX).cloned());
        }
        self.waiters.truncate(self.waiters.iter().take_while(|waiter| self.router.may_join_series(waiter)).count());
        self.is_contended |= self.waiters.len() > 1;
        let members = self.waiters.iter().map(|waiter| (waiter.transaction.clone(), waiter.partitions.clone()));
        self.series.set_members(members, self.times_late());
    }

    /// Commits the first `count` members, up to one that has given up.
    async fn commit(&mut self, count: usize) {
        let permitted = self.waiters[..count].iter().take_while(|waiter| self.router.may_join_series(waiter));
        self.replies = permitted.map_while(|waiter| waiter.take_reply()).collect();
        self.series.truncate(self.replies.len());
        if !self.replies.is_empty() {
            let proposal = self.series.commit();
            self.propose(Duration::ZERO, vec![proposal]).await;
        }
    }

    fn times_late(&self) -> u8 {
        self.waiters.iter().map(|waiter| waiter.times_late).max().unwrap_or(0)
    }

    fn deadline(&self) -> Instant {
        self.waiters.iter().map(|waiter| waiter.deadline).max().unwrap_or_else(Instant::now)
    }

    /// Sends the commands of one step, and meanwhile the heartbeats of longer holds.
    async fn propose(&mut self, delay: Duration, proposals: Vec<Proposal>) {
        let (router, deadline, times_late) = (self.router, self.deadline(), self.times_late());
        let driver = &Driver::new(router, router.pauses.connected_now(), deadline, times_late);
        let mut sending = pin!(async {
            pause(delay, deadline).await;
            join_all(proposals.into_iter().map(|it| async move { (it.group, driver.propose(it).await) })).await
        });
        let results = loop {
            tokio::select! {
                biased;
                results = &mut sending => break results,
                () = sleep_until(self.next_heartbeat), if times_late > 0 => {}
            }
            self.next_heartbeat = Instant::now() + Duration::from_millis(HEARTBEAT_MS);
            self.series.holds().for_each(|(group, id)| router.keep_hold(group, id));
        };
        for (group, result) in results {
            self.series.on_result(group, result.map_err(|command| self.unanswered.insert(command).failure));
        }
    }
}
