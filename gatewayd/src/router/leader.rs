//! Finds the leader of a group, forwards calls to it, and waits between attempts.

use super::trace::Trace;
use super::{AttemptError, FORWARD_TIMEOUT, Leader, RETRY_DELAY, Router, errors};
use crate::limits::pauses::ConnectedAt;
use crate::peer::frame::{Call, Reply};
use crate::telemetry::metrics::Hop;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::gateway::Deadline;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{GroupId, NodeId};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

impl Router {
    /// Returns a hash of all groups' leaders, used to detect leader changes.
    pub fn leaders_hash(&self) -> u64 {
        let view = self.view();
        let groups = view.iter().flat_map(|view| &view.groups);
        groups.filter_map(|group| group.leader).fold(0, |sum, leader| sum.rotate_left(7) ^ leader.0)
    }

    pub(crate) fn leader_of(&self, group: GroupId) -> Result<Leader, AttemptError> {
        let view = self.view();
        let Some(view) = view.as_deref() else {
            return Err(self.no_group());
        };
        let Some(state) = view.group(group) else {
            return Err(self.no_group());
        };
        if let Some(bft) = &view.bft {
            // BFT-10: each node serves its own clients.
            return match bft.has_quorum {
                _ if view.quarantine.is_some() || view.is_missing_data => Err(AttemptError::Final(self.not_ready())),
                true => Ok(Leader::Local),
                false => {
                    Err(AttemptError::NotProposed(ErrorCode::NoQuorum, crate::diagnostics::bft::halt_reason(view, bft)))
                }
            };
        }
        match state.leader {
            None => Err(AttemptError::NotProposed(ErrorCode::NoQuorum, errors::no_leader(view, state))),
            Some(leader) if view.me.id == Some(leader) => Ok(Leader::Local),
            Some(leader) => match view.member(leader) {
                Some(member) => Ok(Leader::Remote(leader, member.addr.clone())),
                None => Err(self.no_group()),
            },
        }
    }

    /// Returns the latest time at which a command from this connection may be proposed, given the client's `deadline`.
    pub(crate) fn permit(&self, connected_at: ConnectedAt, deadline: Instant) -> Result<Deadline, AttemptError> {
        // ONCE-2
        let until = self.pauses.permit(connected_at).ok_or_else(|| {
            let reason = "the request was rejected and not executed: this node was paused, and the connection predates \
                 the pause";
            let error = ApiError::new(ErrorCode::NotReady, reason);
            AttemptError::Final(error.with_remedy("Retry on a new connection."))
        })?;
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            let reason = "the request timed out before it could be proposed";
            return Err(AttemptError::NotProposed(ErrorCode::NotReady, reason.into()));
        }
        Ok(until.min(Deadline::after(self.pauses.check(), left)))
    }

    /// Retries an idempotent attempt until it succeeds, fails permanently, or `deadline` passes.
    ///
    /// At the deadline, returns the last rejection, or `last_error` if there was none.
    pub(super) async fn retry<T, A: Future<Output = Result<T, AttemptError>>>(
        &self,
        attempt: impl Fn() -> A,
        mut last_error: ApiError,
        deadline: Instant,
    ) -> Result<T, ApiError> {
        while Instant::now() < deadline {
            match timeout_at(deadline, attempt()).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(AttemptError::Final(error))) => return Err(error),
                Ok(Err(AttemptError::Uncertain)) | Err(_) => {}
                Ok(Err(failure)) => last_error = failure.into_api_error(),
            }
            self.wait_to_retry(RETRY_DELAY, deadline).await;
        }
        Err(last_error)
    }

    /// Waits for a new view or a new connection to a peer, but no longer than `delay`. A view that has arrived since
    /// the caller's last attempt does not end the wait, so a long one for a view needs [`Router::wait_for_view_after`].
    pub(crate) async fn wait_to_retry(&self, delay: Duration, deadline: Instant) {
        let mut view = self.calls.watch_view();
        let delay = sleep(delay.min(deadline.saturating_duration_since(Instant::now())));
        tokio::select! {
            _ = view.changed() => {}
            () = self.peers.forwarding_resumed.notified() => {}
            () = delay => {}
        }
    }

    /// Waits until the view is no longer `seen`, but no longer than `delay`.
    pub(crate) async fn wait_for_view_after(
        &self,
        seen: Option<&Arc<ClusterView>>,
        delay: Duration,
        deadline: Instant,
    ) {
        let mut views = self.calls.watch_view();
        let is_current = self.view().as_ref().map(Arc::as_ptr) == seen.map(Arc::as_ptr);
        if is_current {
            let _ = timeout_at(deadline.min(Instant::now() + delay), views.changed()).await;
        }
    }

    /// Awaits a leader's response, giving up if the leader changes. The old leader may be blocked on its disk or on
    /// nodes that no longer follow it, while the request can safely be retried on the new leader immediately (ONCE-1).
    pub(super) async fn unless_leader_changes<T>(
        &self,
        group: GroupId,
        leader: &Leader,
        response: Pin<&mut impl Future<Output = Result<T, AttemptError>>>,
    ) -> Result<T, AttemptError> {
        tokio::select! {
            biased;
            response = response => response,
            () = self.wait_for_new_leader(group, Some(leader)) => Err(AttemptError::Uncertain),
        }
    }

    /// Waits until the group has a leader other than `current`.
    pub(super) async fn wait_for_new_leader(&self, group: GroupId, current: Option<&Leader>) {
        let mut view = self.calls.watch_view();
        loop {
            if self.leader_of(group).is_ok_and(|now| Some(&now) != current) {
                return;
            }
            if view.changed().await.is_err() {
                break;
            }
        }
        // The view channel is closed, so the process is exiting.
        std::future::pending().await
    }

    /// Forwards a call to another node.
    pub(crate) fn forward(
        &self,
        addr: &str,
        deadline: Instant,
        call: Call,
    ) -> impl Future<Output = Result<Reply, AttemptError>> {
        self.forward_for(None, None, addr, deadline, call)
    }

    /// Forwards a call like [`Router::forward`], and records the hop to `node` in the request's trace.
    pub(super) async fn forward_for(
        &self,
        trace: Option<&Trace<'_>>,
        node: Option<NodeId>,
        addr: &str,
        deadline: Instant,
        call: Call,
    ) -> Result<Reply, AttemptError> {
        let started = self.enter(trace, Hop::Forward, node);
        let is_write = matches!(call, Call::Propose { .. });
        let within = deadline.saturating_duration_since(Instant::now()).min(FORWARD_TIMEOUT);
        let reply = self.peers.call(addr, deadline, within, call).await;
        let took = self.leave(trace, Hop::Forward, started);
        if is_write {
            self.metrics.record_forwarded_write(took);
        }
        reply.map_err(AttemptError::from)
    }

    /// Returns whether this node leads a group. In BFT mode every node counts as the leader while there is a quorum.
    pub(crate) fn leads(&self, group: GroupId) -> bool {
        self.leader_of(group).is_ok_and(|leader| leader == Leader::Local)
    }

    /// Returns whether the leader is this node, or a node that it can call.
    pub(super) fn is_connected(&self, leader: &Leader) -> bool {
        match leader {
            Leader::Local => true,
            Leader::Remote(_, addr) => self.peers.can_call(addr),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::daemons::tests::later;
    use crate::router::tests::TestNode;
    use std::time::Duration;

    #[tokio::test]
    async fn a_view_that_arrives_between_the_check_and_the_wait_ends_the_wait() {
        let mut node = TestNode::new(Default::default());
        let (router, hour) = (node.router.clone(), Duration::from_secs(3_600));
        node.set_leaders(1, 1);
        let seen = router.view();
        let mut wait = Box::pin(router.wait_for_view_after(seen.as_ref(), hour, later()));
        assert!(futures::poll!(wait.as_mut()).is_pending());
        node.set_leaders(1, 2);
        assert!(futures::poll!(wait.as_mut()).is_ready());
        let mut late = Box::pin(router.wait_for_view_after(seen.as_ref(), hour, later()));
        assert!(futures::poll!(late.as_mut()).is_ready());
    }
}
