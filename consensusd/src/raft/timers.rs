//! A replica without openraft's timers, as each partition's is (ADR 48). It sends a heartbeat, and campaigns, only when it is told to.
//!
//! No safety rule rests on timers: reads never rest on a lease (RAFT-4).

use super::{C, Raft};
use crate::rt;
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant, RaftMetrics};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Whether this replica leads, and no majority has confirmed that for so long.
fn is_unconfirmed(metrics: &RaftMetrics<C>, age: Duration) -> bool {
    // openraft never renews the time of a sole voter, which needs no lease.
    metrics.state.is_leader()
        && metrics.membership_config.voter_ids().count() > 1
        && metrics.last_quorum_acked.is_some_and(|at| at.elapsed() >= age)
}

impl Raft {
    /// Whether this replica sends heartbeats and campaigns by itself.
    pub fn has_timers(&self) -> bool {
        self.has_timers.load(Relaxed)
    }

    /// Stops its timers for good.
    pub fn stop_timers(&self) {
        if self.has_timers.swap(false, Relaxed) {
            self.inner.runtime_config().tick(false);
        }
    }

    /// Lets this leader go without heartbeats until it is used, if a majority has responded lately. Returns whether it does.
    pub fn pause_heartbeats(&self) -> bool {
        self.contact.pause()
    }

    /// Whether [`Raft::pause_heartbeats`] holds.
    pub fn are_heartbeats_paused(&self) -> bool {
        self.contact.is_paused()
    }

    /// Ends that pause: a majority has to respond again.
    pub fn resume_heartbeats(&self) {
        self.contact.resume();
    }

    /// Whether heartbeats are paused, or were a moment ago: then the age of this leader's quorum says nothing.
    pub fn expects_no_responses(&self) -> bool {
        !self.has_timers() && self.contact.is_new()
    }

    /// LIVE-5: whether a majority responds to this leader, or is not expected to.
    pub fn has_contact(&self) -> bool {
        self.contact.has_quorum()
    }

    /// Sends one heartbeat to each follower, if this replica leads.
    pub fn send_heartbeat(&self) {
        let raft = self.clone();
        // If the group has ended, the host learns it from its status.
        rt::spawn(async move { drop(raft.inner.trigger().heartbeat().await) });
    }

    /// Campaigns if a majority says in a pre-vote that it would win.
    pub fn campaign_with_pre_vote(&self) {
        let raft = self.clone();
        rt::spawn(async move { drop(raft.inner.trigger().elect(true).await) });
    }

    /// Comes before each use of a leader. openraft takes no write once its lease has run out, so this waits a moment for a heartbeat then.
    pub(super) async fn renew_lease(&self) {
        self.wake();
        if self.has_timers() {
            return;
        }
        self.contact.resume();
        let (patience, lease) = self.election_timeout();
        let is_older = |age| is_unconfirmed(&self.inner.metrics().borrow_watched(), age);
        // Later the host sends the heartbeats.
        if !is_older(lease / 4) || !self.contact.is_new() {
            return;
        }
        self.send_heartbeat();
        let nearly_over = lease * 3 / 4;
        if is_older(nearly_over) {
            let wait = self.inner.wait(None);
            let renewed = wait.metrics(|now| !is_unconfirmed(now, nearly_over), "a quorum");
            // Without an answer openraft refuses what follows.
            let _ = rt::timeout(patience, renewed).await;
        }
    }
}
