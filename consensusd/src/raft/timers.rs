//! Runs a replica without openraft's timers, as all partition replicas do (ADR 48). Such a replica sends heartbeats and
//! starts elections only on request.
//!
//! Safety does not depend on timers, because reads never rely on a lease (RAFT-4).

use super::{C, Raft};
use crate::rt;
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant, RaftMetrics};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Returns whether this replica is the leader and no majority has confirmed its leadership within `age`.
fn is_unconfirmed(metrics: &RaftMetrics<C>, age: Duration) -> bool {
    // openraft never updates the timestamp for a single voter, which needs no lease.
    metrics.state.is_leader()
        && metrics.membership_config.voter_ids().count() > 1
        && metrics.last_quorum_acked.is_some_and(|at| at.elapsed() >= age)
}

impl Raft {
    /// Returns whether this replica sends heartbeats and starts elections automatically.
    pub fn has_timers(&self) -> bool {
        self.has_timers.load(Relaxed)
    }

    /// Stops this replica's timers permanently.
    pub fn stop_timers(&self) {
        if self.has_timers.swap(false, Relaxed) {
            self.inner.runtime_config().tick(false);
            self.inner.runtime_config().elect(false);
        }
    }

    /// Pauses this leader's heartbeats until its next use, provided that a majority has responded recently. Returns
    /// whether heartbeats are now paused.
    pub fn pause_heartbeats(&self) -> bool {
        self.contact.pause()
    }

    /// Returns whether heartbeats have been paused by [`Raft::pause_heartbeats`].
    pub fn are_heartbeats_paused(&self) -> bool {
        self.contact.is_paused()
    }

    /// Resumes heartbeats. A majority is expected to respond again.
    pub fn resume_heartbeats(&self) {
        self.contact.resume();
    }

    /// Returns whether heartbeats are paused or have only just resumed. In that case the age of the last quorum
    /// acknowledgement is meaningless.
    pub fn expects_no_responses(&self) -> bool {
        !self.has_timers() && self.contact.is_in_grace_period()
    }

    /// LIVE-5: returns whether a majority is responding to this leader, or no responses are expected.
    pub fn has_contact(&self) -> bool {
        self.contact.has_quorum()
    }

    /// Sends one heartbeat to each follower if this replica is the leader.
    pub fn send_heartbeat(&self) {
        let raft = self.clone();
        // Ignore errors. If the group has stopped, the host sees that in its status.
        self.thread().spawn(async move { drop(raft.inner.trigger().heartbeat().await) });
    }

    /// Runs a pre-vote, and starts an election if a majority would grant its vote.
    pub fn campaign_with_pre_vote(&self) {
        let raft = self.clone();
        self.thread().spawn(async move { drop(raft.inner.trigger().elect(true).await) });
    }

    /// Renews the leader's lease if necessary. Must be called before each leader operation.
    ///
    /// openraft rejects writes once the lease has expired, so in that case this waits briefly for a heartbeat round.
    pub(super) async fn renew_lease(&self) {
        assert!(self.thread().is_current(), "RAFT-8: a leader operation must run on the thread of its replica");
        self.wake();
        if self.has_timers() {
            return;
        }
        self.contact.resume();
        let (timeout, lease) = self.election_timeout();
        let is_older = |age| is_unconfirmed(&self.inner.metrics().borrow_watched(), age);
        // After the grace period, the host sends the heartbeats.
        if !is_older(lease / 4) || !self.contact.is_in_grace_period() {
            return;
        }
        self.send_heartbeat();
        let nearly_expired = lease * 3 / 4;
        if is_older(nearly_expired) {
            let wait = self.inner.wait(None);
            let renewed = wait.metrics(|now| !is_unconfirmed(now, nearly_expired), "a quorum acknowledgement");
            // If this times out, openraft rejects the operation that follows.
            let _ = rt::timeout(timeout, renewed).await;
        }
    }
}
