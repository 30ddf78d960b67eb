//! Tracks which voters have responded recently, so that a leader without a majority stops renewing its lease.
//!
//! openraft tracks similar times, but it drops late responses and can attribute a response to requests that were sent
//! later.

use super::C;
use super::status::Members;
use crate::rt;
use mareedb_ipc::wire::ReplicaId;
use mareedb_ipc::world::{Failpoint, failpoint};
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
struct Breaks {
    first: Instant,
    last: Instant,
}

impl Breaks {
    /// Records a failure at `now`. A long period without failures starts a new series.
    fn another(before: Option<Breaks>, now: Instant, patience: Duration) -> Breaks {
        let goes_on =
            |breaks: &Breaks| now.saturating_duration_since(breaks.last) < patience * (STUCK_AFTER + STUCK_FOR);
        Breaks { first: before.filter(goes_on).map_or(now, |breaks| breaks.first), last: now }
    }

    /// Returns whether entries persistently fail to reach the replica. A single failure is never sufficient, regardless
    /// of its age, because there may have been nothing to send since.
    fn are_lasting(self, now: Instant, patience: Duration) -> bool {
        self.last.saturating_duration_since(self.first) >= patience * STUCK_AFTER
            && now.saturating_duration_since(self.last) < patience * STUCK_FOR
    }
}

/// Tracks a replica's last contact with the other replicas. Clones share the same state.
#[derive(Clone)]
pub struct Contact(Arc<Shared>);

struct Shared {
    me: ReplicaId,
    patience: Duration,
    /// When this replica started to expect responses, or `None` while heartbeats are paused.
    started: Mutex<Option<Instant>>,
    metrics: OnceLock<WatchReceiverOf<C, RaftMetrics<C>>>,
    responded: Mutex<BTreeMap<ReplicaId, Instant>>,
    /// Each replica's stream failures since its last response on an append stream.
    breaks: Mutex<BTreeMap<ReplicaId, Breaks>>,
    changed: Notify,
}

impl Contact {
    /// Creates a tracker in which a response counts as recent for `timeout`.
    pub fn new(me: ReplicaId, patience: Duration) -> Contact {
        Contact(Arc::new(Shared {
            me,
            patience,
            started: Mutex::new(Some(rt::now())),
            metrics: OnceLock::new(),
            responded: Mutex::default(),
            breaks: Mutex::default(),
            changed: Notify::new(),
        }))
    }

    /// Sets the openraft metrics from which the voters are read.
    pub fn set_metrics(&self, metrics: WatchReceiverOf<C, RaftMetrics<C>>) {
        // This is set only once, because a replica has a single Raft instance.
        let _ = self.0.metrics.set(metrics);
    }

    /// Returns the contact timeout: how long a response counts as recent. It equals the minimum election timeout.
    pub fn patience(&self) -> Duration {
        self.0.patience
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
    pub fn is_new(&self) -> bool {
        let started = *self.0.started.lock();
        started.is_none_or(|at| rt::now().saturating_duration_since(at) < self.0.patience)
    }

    /// Records a response from a replica.
    pub fn responded(&self, replica: ReplicaId) {
        self.0.responded.lock().insert(replica, rt::now());
        self.0.changed.notify_waiters();
    }

    /// Records that an append stream failed while requests were in flight.
    pub fn stream_broke(&self, replica: ReplicaId) {
        let mut all = self.0.breaks.lock();
        let before = all.get(&replica).copied();
        let breaks = Breaks::another(before, rt::now(), self.0.patience);
        all.insert(replica, breaks);
    }

    /// Records a response on an append stream.
    pub fn stream_responded(&self, replica: ReplicaId) {
        self.0.breaks.lock().remove(&replica);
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
    fn has_quorum_without(&self, some: impl Fn(ReplicaId) -> bool) -> bool {
        self.is_new() || failpoint(Failpoint::LeadsUnheard) || self.has_majority_without(some)
    }

    /// Returns whether a majority has responded recently, not counting the excluded replicas.
    fn has_majority_without(&self, some: impl Fn(ReplicaId) -> bool) -> bool {
        let now = rt::now();
        let lately = |at: Instant| now.saturating_duration_since(at) < self.0.patience;
        let Some(metrics) = self.0.metrics.get() else {
            return true;
        };
        let (responded, breaks) = (self.0.responded.lock(), self.0.breaks.lock());
        let is_stuck = |voter| {
            let breaks = breaks.get(&voter);
            breaks.is_some_and(|breaks| breaks.are_lasting(now, self.0.patience))
        };
        let has_responded = |voter| responded.get(&voter).copied().is_some_and(lately);
        let is_reached = |voter| {
            let responds = has_responded(voter) && !is_stuck(voter);
            voter == self.0.me || (responds && !some(voter))
        };
        let members = Members(metrics.borrow_watched().membership_config.clone());
        members.is_majority(is_reached)
    }

    /// Throttles a snapshot transfer by waiting up to `limit` for all entries currently in the log to commit.
    ///
    /// Returns immediately if the quorum depends on a replica that is receiving a snapshot, because the writes are then
    /// waiting for the transfer.
    pub async fn wait_for_writes(&self, gets_copy: impl Fn(ReplicaId) -> bool, limit: Duration) {
        let Some(mut metrics) = self.0.metrics.get().cloned() else {
            return;
        };
        if !self.has_quorum_without(gets_copy) {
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

    /// Waits until this replica is in contact with a majority.
    pub async fn wait_for_quorum(&self) {
        loop {
            let changed = self.0.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if self.has_quorum() {
                return;
            }
            // Recheck periodically, because the set of voters can change without any response arriving.
            let _ = rt::timeout(self.0.patience, changed).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// LIVE-5: a leader that can deliver heartbeats but not entries temporarily lets another leader be elected.
    #[test]
    fn a_replica_that_no_entry_reaches_counts_as_unreachable_for_a_while() {
        let (began, patience) = (rt::now(), Duration::from_millis(500));
        let at = |ms| began + Duration::from_millis(ms);
        let after = |breaks: &[u64]| {
            let another = |before, ms: &u64| Some(Breaks::another(before, at(*ms), patience));
            let breaks = breaks.iter().fold(None, another).unwrap();
            move |ms| breaks.are_lasting(at(ms), patience)
        };
        let again_and_again = after(&[0, 1_500, 3_000]);
        assert!(again_and_again(3_000) && again_and_again(4_900) && !again_and_again(5_000));
        assert!(!after(&[0, 1_500])(3_100), "the failures have not lasted long enough");
        assert!(!after(&[0])(3_500), "a single failure is not sufficient");
        assert!(!after(&[0, 5_000])(5_100), "the failures are too far apart to form a series");
    }

    #[test]
    fn a_response_ends_a_series_of_breaks() {
        let contact = Contact::new(ReplicaId(1), Duration::ZERO);
        contact.stream_broke(ReplicaId(2));
        contact.stream_responded(ReplicaId(2));
        assert!(contact.0.breaks.lock().is_empty());
    }
}
