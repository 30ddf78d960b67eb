//! Delays or rejects requests that need a higher format level than the cluster is known to have.

use super::{BUSY_RETRY_DELAY, Router};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::stable::command::WATCH_LEVEL;
use mareedb_ipc::wire::stable::hello::is_at_least_release;
use mareedb_ipc::wire::view::ClusterView;
use std::sync::Arc;
use tokio::time::Instant;

impl Router {
    /// Waits until all members support format level 3, which includes watches and expiry. A new cluster reaches it
    /// shortly after forming.
    pub(crate) async fn await_watch_level(&self, deadline: Instant) -> Result<(), ApiError> {
        self.await_level(WATCH_LEVEL, deadline).await
    }

    /// Waits until the cluster has reached the given format level.
    pub(crate) async fn await_level(&self, level: u32, deadline: Instant) -> Result<(), ApiError> {
        self.view_at_level(level, deadline).await.map(drop)
    }

    /// Waits for a view that shows the given format level. A later view may lack it, if consensusd has restarted.
    pub(crate) async fn view_at_level(&self, level: u32, deadline: Instant) -> Result<Arc<ClusterView>, ApiError> {
        loop {
            let is_late = Instant::now() >= deadline;
            let seen = match self.view() {
                Some(view) if view.level >= level => return Ok(view),
                // MEM-11: clients do not retry this error.
                Some(view)
                    if !view.may_have_level(level) && (is_upgrading(&view, level) || (is_late && view.ready)) =>
                {
                    return Err(not_finalized());
                }
                Some(view) if is_late && view.ready => return Err(level_unconfirmed()),
                _ if is_late => return Err(self.not_ready()),
                seen => seen,
            };
            self.wait_for_view_after(seen.as_ref(), BUSY_RETRY_DELAY, deadline).await;
        }
    }
}

/// Returns whether the format level will not rise to `level` without an operator.
fn is_upgrading(view: &ClusterView, level: u32) -> bool {
    let is_old = |version: &str| !version.is_empty() && !is_at_least_release(version, 0, 2);
    let lacks_level = |known: Option<u32>| known.is_some_and(|known| known < level);
    view.can_finalize || view.members.iter().any(|member| is_old(&member.version) || lacks_level(member.known_level))
}

fn not_finalized() -> ApiError {
    let reason = "the request was not executed: this feature is unavailable until the cluster's upgrade is finalized";
    ApiError::new(ErrorCode::Unsupported, reason)
        .with_remedy("When all nodes are online and on this release, run maree-db-cli cluster finalize.")
}

fn level_unconfirmed() -> ApiError {
    let reason = "the request was not executed: this node has not yet confirmed that all members support this feature";
    ApiError::new(ErrorCode::NotReady, reason)
        .with_remedy("Retry, or use another node. If the error persists, run maree-db-cli cluster status.")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::tests::later;
    use crate::router::tests::{TestNode, view};
    use mareedb_config::Config;
    use mareedb_ipc::wire::gateway::FromConsensus;

    fn node_at_level_0(saved_level: u32, can_finalize: bool) -> TestNode {
        let mut node = TestNode::new(Config::default());
        let view = ClusterView { level: 0, saved_level, can_finalize, ..view(1, 1) };
        node.consensus_sends(&FromConsensus::View(Box::new(view)));
        node
    }

    #[tokio::test]
    async fn mem_11_a_node_without_current_metadata_waits_for_it() {
        // Metadata from before an upgrade also makes the node believe that the upgrade can be finalized.
        for can_finalize in [false, true] {
            let mut node = node_at_level_0(WATCH_LEVEL, can_finalize);
            let router = node.router.clone();
            assert_eq!(router.await_watch_level(Instant::now()).await.unwrap_err().code, ErrorCode::NotReady);

            let mut request = std::pin::pin!(router.await_watch_level(later()));
            assert!(futures::poll!(request.as_mut()).is_pending());
            node.set_leaders(1, 1);
            request.await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_level_that_a_member_lacks_is_rejected_without_waiting() {
        let (mut node, mut view) = (TestNode::new(Config::default()), view(1, 1));
        (view.level, view.saved_level, view.members[2].known_level) = (4, 4, Some(4));
        node.consensus_sends(&FromConsensus::View(Box::new(view)));
        let response = futures::FutureExt::now_or_never(node.router.await_level(5, later()));
        assert_eq!(response.unwrap().unwrap_err().code, ErrorCode::Unsupported);
    }

    #[tokio::test]
    async fn a_level_that_this_node_has_not_saved_is_unsupported() {
        for (can_finalize, deadline) in [(true, later()), (false, Instant::now())] {
            let node = node_at_level_0(WATCH_LEVEL - 1, can_finalize);
            let response = futures::FutureExt::now_or_never(node.router.await_watch_level(deadline));
            assert_eq!(response.unwrap().unwrap_err().code, ErrorCode::Unsupported);
        }
    }
}
