//! Tracks which voters have responded recently, so that a leader without a majority stops renewing its lease.
//!
//! openraft tracks similar times, but only for Raft's own responses, and without regard to failing streams.

use super::C;
use super::status::Members;
use crate::rt;
use mareedb_ipc::wire::ReplicaId;
use mareedb_planted::planted;
use openraft::ServerState;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftMetrics;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// How long a replica's append streams must keep failing before it counts as unreachable, as a multiple of the contact
/// timeout. Such a replica receives heartbeats but no entries.
const STUCK_AFTER: u32 = 6;
/// How long after the last stream failure a stuck replica still counts as unreachable, as a multiple of the contact
/// timeout. This leaves time to elect another leader.
const STUCK_FOR: u32 = 4;

/// A series of append streams to one replica that failed without a response.
#[derive(Clone, Copy)]
struct StreamFailures {
    first: Instant,
    last: Instant,
}

impl StreamFailures {
    /// Records a failure at `now`. A long period without failures starts a new series.
    fn record(before: Option<StreamFailures>, now: Instant, timeout: Duration) -> StreamFailures {
        let continues = |failures: &StreamFailures| {
            now.saturating_duration_since(failures.last) < timeout * (STUCK_AFTER + STUCK_FOR)
        };
        StreamFailures { first: before.filter(continues).map_or(now, |failures| failures.first), last: now }
    }

    /// Returns whether entries persistently fail to reach the replica. A single failure is never sufficient, regardless
    /// of its age, because there may have been nothing to send since.
    fn are_persistent(self, now: Instant, timeout: Duration) -> bool {
        self.last.saturating_duration_since(self.first) >= timeout * STUCK_AFTER
            && now.saturating_duration_since(self.last) < timeout * STUCK_FOR
    }
}

/// The error returned when a replica is no longer the leader.
pub struct Deposed;

/// Tracks a replica's last contact with the other replicas. Clones share the same state.
#[derive(Clone)]
pub struct Contact(Arc<Shared>);

struct Shared {
    me: ReplicaId,
    timeout: Duration,
    /// When this replica started to expect responses, or `None` while heartbeats are paused.
    started: Mutex<Option<Instant>>,
    metrics: OnceLock<WatchReceiverOf<C, RaftMetrics<C>>>,
    responded: Mutex<BTreeMap<ReplicaId, Instant>>,
    /// Each replica's stream failures since its last response on an append stream.
    failures: Mutex<BTreeMap<ReplicaId, StreamFailures>>,
    changed: Notify,
}

impl Contact {
    /// Creates a tracker in which a response counts as recent for `timeout`.
    pub fn new(me: ReplicaId, timeout: Duration) -> Contact {
        Contact(Arc::new(Shared {
            me,
            timeout,
            started: Mutex::new(Some(rt::now())),
            metrics: OnceLock::new(),
            responded: Mutex::default(),
            failures: Mutex::default(),
            changed: Notify::new(),
        }))
    }

    /// Sets the openraft metrics from which the voters are read.
    pub fn set_metrics(&self, metrics: WatchReceiverOf<C, RaftMetrics<C>>) {
        // This is set only once, because a replica has a single Raft instance.
        let _ = self.0.metrics.set(metrics);
    }

    /// Returns the contact timeout: how long a response counts as recent. It equals the minimum election timeout.
    pub fn timeout(&self) -> Duration {
        self.0.timeout
    }

    /// Stops expecting responses, provided that a majority has responded recently. Returns whether tracking is now
    /// paused.
    pub fn pause(&self) -> bool {
        let pauses = self.is_paused() || self.has_majority_without(|_| false);
        if pauses {
            *self.0.started.lock() = None;
        }
        pauses
    }

    /// Returns whether tracking is paused, so that no responses are expected.
    pub fn is_paused(&self) -> bool {
        self.0.started.lock().is_none()
    }

    /// Starts expecting responses again.
    pub fn resume(&self) {
        self.0.started.lock().get_or_insert_with(rt::now);
    }

    /// Returns whether tracking is paused, or started too recently for responses to have arrived.
    pub fn is_in_grace_period(&self) -> bool {
        let started = *self.0.started.lock();
        started.is_none_or(|at| rt::now().saturating_duration_since(at) < self.0.timeout)
    }

    /// Records a response from a replica.
    pub fn responded(&self, replica: ReplicaId) {
        self.0.responded.lock().insert(replica, rt::now());
        self.0.changed.notify_waiters();
    }

    /// Records that an append stream failed while requests were in flight.
    pub fn stream_failed(&self, replica: ReplicaId) {
        let mut all = self.0.failures.lock();
        let before = all.get(&replica).copied();
        let failures = StreamFailures::record(before, rt::now(), self.0.timeout);
        all.insert(replica, failures);
    }

    /// Records a response on an append stream.
    pub fn stream_responded(&self, replica: ReplicaId) {
        self.0.failures.lock().remove(&replica);
        self.responded(replica);
    }

    /// LIVE-5: returns whether a majority, including this replica, has responded recently.
    ///
    /// A leader without a quorum must not renew the leases that prevent its followers from electing another leader. A
    /// replica that has just started is assumed to have a quorum, because it has had no time to receive responses.
    pub fn has_quorum(&self) -> bool {
        self.has_quorum_without(|_| false)
    }

    /// Like [`Contact::has_quorum`], but does not count the excluded replicas.
    fn has_quorum_without(&self, is_excluded: impl Fn(ReplicaId) -> bool) -> bool {
        planted!(LeadsUnheard => return true);
        self.is_in_grace_period() || self.has_majority_without(is_excluded)
    }

    /// Returns whether a majority has responded recently, not counting the excluded replicas.
    fn has_majority_without(&self, is_excluded: impl Fn(ReplicaId) -> bool) -> bool {
        let now = rt::now();
        let is_recent = |at: Instant| now.saturating_duration_since(at) < self.0.timeout;
        let Some(metrics) = self.0.metrics.get() else {
            return true;
        };
        let (responded, failures) = (self.0.responded.lock(), self.0.failures.lock());
        let is_stuck = |voter| {
            let failures = failures.get(&voter);
            failures.is_some_and(|failures| failures.are_persistent(now, self.0.timeout))
        };
        let has_responded = |voter| responded.get(&voter).copied().is_some_and(is_recent);
        let is_reachable = |voter| {
            let responds = has_responded(voter) && !is_stuck(voter);
            voter == self.0.me || (responds && !is_excluded(voter))
        };
        let members = Members(metrics.borrow_watched().membership_config.clone());
        members.is_majority(is_reachable)
    }

    /// Throttles a snapshot transfer by waiting up to `limit` for all entries currently in the log to commit.
    ///
    /// Returns immediately if the quorum depends on a replica that is receiving a snapshot, because the writes are then
    /// waiting for the transfer.
    pub async fn wait_for_writes(&self, is_receiving_snapshot: impl Fn(ReplicaId) -> bool, limit: Duration) {
        let Some(mut metrics) = self.0.metrics.get().cloned() else {
            return;
        };
        if !self.has_quorum_without(is_receiving_snapshot) {
            return;
        }
        let last = metrics.borrow_watched().last_log_index;
        let committed = async {
            while metrics.borrow_watched().local_committed.map(|at| at.index) < last {
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        let _ = rt::timeout(limit, committed).await;
    }

    /// Returns whether this replica's leadership in `term` has ended. The metrics may not show its start yet.
    pub fn is_deposed(&self, term: u64) -> bool {
        self.0.metrics.get().is_some_and(|metrics| {
            let metrics = metrics.borrow_watched();
            match metrics.state {
                ServerState::Shutdown => true,
                ServerState::Leader | ServerState::Candidate => metrics.current_term > term,
                ServerState::Follower | ServerState::Learner => metrics.current_term >= term,
            }
        })
    }

    /// Waits until this replica, as the leader in `term`, is in contact with a majority.
    ///
    /// # Errors
    /// Returns an error once that leadership has ended.
    pub async fn wait_for_quorum(&self, term: u64) -> Result<(), Deposed> {
        loop {
            let changed = self.0.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if self.is_deposed(term) {
                return Err(Deposed);
            }
            if self.has_quorum() {
                return Ok(());
            }
            // Recheck periodically, because the term and the set of voters can change without any response arriving.
            let _ = rt::timeout(self.0.timeout, changed).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// LIVE-5: a leader that can deliver heartbeats but not entries temporarily lets another leader be elected.
    #[test]
    fn replica_with_failing_streams_is_temporarily_unreachable() {
        let (started, timeout) = (rt::now(), Duration::from_millis(500));
        let at = |ms| started + Duration::from_millis(ms);
        let after = |failures: &[u64]| {
            let record = |before, ms: &u64| Some(StreamFailures::record(before, at(*ms), timeout));
            let failures = failures.iter().fold(None, record).unwrap();
            move |ms| failures.are_persistent(at(ms), timeout)
        };
        let repeated = after(&[0, 1_500, 3_000]);
        assert!(repeated(3_000) && repeated(4_900) && !repeated(5_000));
        assert!(!after(&[0, 1_500])(3_100), "the failures have not lasted long enough");
        assert!(!after(&[0])(3_500), "a single failure is not sufficient");
        assert!(!after(&[0, 5_000])(5_100), "the failures are too far apart to form a series");
    }

    #[test]
    fn response_clears_stream_failures() {
        let contact = Contact::new(ReplicaId(1), Duration::ZERO);
        contact.stream_failed(ReplicaId(2));
        contact.stream_responded(ReplicaId(2));
        assert!(contact.0.failures.lock().is_empty());
    }
}
