//! Which voters have responded lately, so that a leader without a majority renews no lease. openraft keeps such times, too, but it drops late
//! responses, and takes a response for one to requests that were sent later.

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

/// A replica counts as unreachable when its streams of appends have kept breaking for so many times the patience: heartbeats get through to it,
/// and entries do not.
const STUCK_AFTER: u32 = 6;
/// It does until the last break is so many times the patience ago, so that another leader can be elected meanwhile.
const STUCK_FOR: u32 = 4;

/// A series of streams of appends to one replica that broke without a response.
#[derive(Clone, Copy)]
struct Breaks {
    first: Instant,
    last: Instant,
}

impl Breaks {
    /// Adds a break at `now`. After a long time without any it begins a new series.
    fn another(before: Option<Breaks>, now: Instant, patience: Duration) -> Breaks {
        let goes_on =
            |breaks: &Breaks| now.saturating_duration_since(breaks.last) < patience * (STUCK_AFTER + STUCK_FOR);
        Breaks { first: before.filter(goes_on).map_or(now, |breaks| breaks.first), last: now }
    }

    /// Whether entries do not get through. A single break shows nothing, however long ago it was: there may have been nothing to send since.
    fn are_lasting(self, now: Instant, patience: Duration) -> bool {
        self.last.saturating_duration_since(self.first) >= patience * STUCK_AFTER
            && now.saturating_duration_since(self.last) < patience * STUCK_FOR
    }
}

/// A replica's contact with the others. Cloning it gives another handle.
#[derive(Clone)]
pub struct Contact(Arc<Shared>);

struct Shared {
    me: ReplicaId,
    patience: Duration,
    /// Since when responses are expected; `None`: heartbeats are paused.
    started: Mutex<Option<Instant>>,
    metrics: OnceLock<WatchReceiverOf<C, RaftMetrics<C>>>,
    responded: Mutex<BTreeMap<ReplicaId, Instant>>,
    /// Replicas that have responded on no stream of appends since.
    breaks: Mutex<BTreeMap<ReplicaId, Breaks>>,
    changed: Notify,
}

impl Contact {
    /// A response counts for as long as `patience`.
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

    /// Sets openraft's state, from which the voters are read.
    pub fn set_metrics(&self, metrics: WatchReceiverOf<C, RaftMetrics<C>>) {
        // Set once: a replica has one raft instance.
        let _ = self.0.metrics.set(metrics);
    }

    /// How long a response counts: the shortest election timeout.
    pub fn patience(&self) -> Duration {
        self.0.patience
    }

    /// Expects no responses from now on, if a majority has responded lately. Returns whether none are expected.
    pub fn pause(&self) -> bool {
        let pauses = self.is_paused() || self.has_majority_without(|_| false);
        if pauses {
            *self.0.started.lock() = None;
        }
        pauses
    }

    /// Whether no responses are expected.
    pub fn is_paused(&self) -> bool {
        self.0.started.lock().is_none()
    }

    /// Expects responses again.
    pub fn resume(&self) {
        self.0.started.lock().get_or_insert_with(rt::now);
    }

    /// Whether no responses are expected, or there has been no time for them yet.
    pub fn is_new(&self) -> bool {
        let started = *self.0.started.lock();
        started.is_none_or(|at| rt::now().saturating_duration_since(at) < self.0.patience)
    }

    /// Notes a response of a replica.
    pub fn responded(&self, replica: ReplicaId) {
        self.0.responded.lock().insert(replica, rt::now());
        self.0.changed.notify_waiters();
    }

    /// Notes that a stream of appends broke before the replica had responded to all of it.
    pub fn stream_broke(&self, replica: ReplicaId) {
        let mut all = self.0.breaks.lock();
        let before = all.get(&replica).copied();
        let breaks = Breaks::another(before, rt::now(), self.0.patience);
        all.insert(replica, breaks);
    }

    /// Notes a response on a stream of appends.
    pub fn stream_responded(&self, replica: ReplicaId) {
        self.0.breaks.lock().remove(&replica);
        self.responded(replica);
    }

    /// LIVE-5: whether a majority, this replica included, has responded lately. A leader without one must not renew the leases that keep its
    /// followers from electing another leader. A replica that has just started has had no time to get responses.
    pub fn has_quorum(&self) -> bool {
        self.has_quorum_without(|_| false)
    }

    /// [`Contact::has_quorum`], where some replicas do not count.
    fn has_quorum_without(&self, some: impl Fn(ReplicaId) -> bool) -> bool {
        self.is_new() || failpoint(Failpoint::LeadsUnheard) || self.has_majority_without(some)
    }

    /// Whether a majority has responded lately, of which these replicas are no part.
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

    /// Waits until all that is in the log now is committed, for `limit` at most, before more is sent to a replica that `gets_copy`. If writes need such
    /// a one, they wait for what it is sent.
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

    /// Waits until a majority has responded lately.
    pub async fn wait_for_quorum(&self) {
        loop {
            let changed = self.0.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if self.has_quorum() {
                return;
            }
            // The voters may change without a response.
            let _ = rt::timeout(self.0.patience, changed).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// LIVE-5: a leader whose heartbeats pass, and whose entries do not, gives way to another one for a while.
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
        assert!(!after(&[0, 1_500])(3_100), "not yet");
        assert!(!after(&[0])(3_500), "once, and nothing was sent since");
        assert!(!after(&[0, 5_000])(5_100), "two breaks that are too far apart for a series");
    }

    #[test]
    fn a_response_ends_a_series_of_breaks() {
        let contact = Contact::new(ReplicaId(1), Duration::ZERO);
        contact.stream_broke(ReplicaId(2));
        contact.stream_responded(ReplicaId(2));
        assert!(contact.0.breaks.lock().is_empty());
    }
}
