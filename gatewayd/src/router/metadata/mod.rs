//! MEM-12: requests that depend on the complete list of members or partitions. consensusd reports a view before it has
//! read the metadata, which takes long after a restart if storaged is slow.

use super::{BUSY_RETRY_DELAY, Router};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::view::ClusterView;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long to wait for a member's first message. Members send several per second.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_millis(1_500);

impl Router {
    /// Waits for a view with the metadata. Fails immediately if this node cannot expect it soon.
    pub(crate) async fn await_metadata(&self, deadline: Instant) -> Result<Arc<ClusterView>, ApiError> {
        loop {
            let seen = match self.view() {
                Some(view) if view.has_metadata => return Ok(view),
                Some(view) if view.forming.is_some() || view.blocked.is_some() || view.quarantine.is_some() => {
                    return Err(self.not_ready());
                }
                _ if Instant::now() >= deadline => return Err(metadata_unknown()),
                seen => seen,
            };
            self.wait_for_view_after(seen.as_ref(), BUSY_RETRY_DELAY, deadline).await;
        }
    }

    /// Waits for a view that has the metadata and shows which members are down. A restarted consensusd reports each
    /// member as offline until its first message arrives.
    pub(crate) async fn await_first_contacts(&self, deadline: Instant) -> Result<Arc<ClusterView>, ApiError> {
        loop {
            let view = self.await_metadata(deadline).await?;
            let is_recent = self.calls.metadata_since().is_none_or(|since| since.elapsed() < FIRST_CONTACT_TIMEOUT);
            let silent = view.members.iter().find(|member| !member.online && member.last_contact_ms.is_none());
            let Some(member) = silent.filter(|_| is_recent) else {
                return Ok(view);
            };
            if Instant::now() >= deadline {
                let reason = format!("this node has just started and has no message from {} yet", member.name);
                return Err(ApiError::new(ErrorCode::NotReady, reason).with_remedy("Retry, or use another node."));
            }
            self.wait_for_view_after(Some(&view), BUSY_RETRY_DELAY, deadline).await;
        }
    }
}

/// Returns `error`, which states that something does not exist, or a retryable error if the view cannot show that.
pub(crate) fn if_metadata_is_known(view: &ClusterView, error: ApiError) -> ApiError {
    if view.has_metadata { error } else { metadata_unknown() }
}

fn metadata_unknown() -> ApiError {
    ApiError::new(ErrorCode::NotReady, "this node has not read the cluster's metadata yet")
        .with_remedy("Retry, or use another node.")
}

#[cfg(test)]
mod tests;
