//! Decides when a call fails because this node has no leader, so that its client can use another node.

use super::EtcdService;
use mareedb_ipc::wire::{ETCD_GROUP, NodeId, era};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// A shorter absence of the leader is hidden from clients. It covers an election or the restart of a daemon.
const ABSENCE_MIN: Duration = Duration::from_secs(1);
/// The interval at which a call that is in progress checks for a leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive checks without a leader after which a stream that requires one ends.
const STREAM_CHECKS: u32 = 5;
/// The same number for any call that has a deadline. It matches etcd's request timeout.
const CALL_CHECKS: u32 = 7;

async fn until_failed(checks: u32, check: impl Fn() -> bool) {
    let mut failed = 0;
    while failed < checks {
        sleep(CHECK_INTERVAL).await;
        failed = if check() { 0 } else { failed + 1 };
    }
}

impl EtcdService {
    fn has_leader(&self) -> bool {
        self.router.view().is_some_and(|view| {
            let group = view.group(ETCD_GROUP).filter(|group| group.leader.is_some());
            group.is_some_and(|group| group.leader != view.me.id || group.quorum_ok)
        })
    }

    fn leader_and_term(&self) -> Option<(NodeId, u64)> {
        let view = self.router.view()?;
        let group = view.group(ETCD_GROUP)?;
        Some((group.leader?, group.term))
    }

    /// Returns the number of elections that this process has seen after it first knew a leader.
    pub(crate) fn leader_changes(&self) -> u64 {
        self.leader_changes.load(Ordering::Relaxed)
    }

    pub(super) fn follows_leader(&self) -> bool {
        self.has_leader() && !self.watches.feeds.is_stale()
    }

    /// Updates and returns the time since which this node has had no leader.
    fn check_leader(&self) -> Option<Instant> {
        let mut since = self.leaderless_since.lock();
        *since = (!self.has_leader()).then(|| since.unwrap_or_else(Instant::now));
        *since
    }

    /// Notices a recovery of the group, and the loss of its leader while no calls arrive. Runs until the process exits.
    pub(crate) async fn track_leader(self: Arc<Self>) {
        let (mut view, mut last_leader) = (self.router.calls().watch_view(), None);
        loop {
            self.check_leader();
            if let Some(leader) = self.leader_and_term()
                && last_leader.replace(leader).is_some_and(|last| last != leader)
            {
                self.leader_changes.fetch_add(1, Ordering::Relaxed);
            }
            if let Some(term) = self.router.view().and_then(|view| Some(view.group(ETCD_GROUP)?.term)) {
                self.reported.set_era(era(term));
            }
            if view.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns whether this node has a leader. It waits only if the leader has just been lost.
    pub(crate) async fn finds_leader(&self) -> bool {
        if self.check_leader().is_none() {
            return true;
        }
        // Subscribe before the check that leads to a wait, because a view can arrive at any moment.
        let mut view = self.router.calls().watch_view();
        while let Some(since) = self.check_leader() {
            if since.elapsed() >= ABSENCE_MIN {
                return false;
            }
            let _ = Box::pin(timeout_at(since + ABSENCE_MIN, view.changed())).await;
        }
        true
    }

    /// Waits until this node has known no working leader for several seconds, or its watches have stopped following it.
    pub(crate) async fn leader_lost(&self) {
        until_failed(STREAM_CHECKS, || self.follows_leader()).await;
    }

    /// Waits until a call has been without a leader for so long that it should fail, whatever its deadline.
    pub(crate) async fn leader_overdue(&self) {
        until_failed(CALL_CHECKS, || self.has_leader()).await;
    }
}
