//! MEM-12: requests that depend on the complete list of members or partitions. consensusd reports a view before it has
//! read the metadata, which takes long after a restart if storaged is slow.

use super::{BUSY_RETRY_DELAY, Router};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::view::ClusterView;
use std::sync::Arc;
use tokio::time::Instant;

impl Router {
    /// Waits for a view with the metadata. Fails immediately if this node cannot expect it soon.
    pub(crate) async fn await_metadata(&self, deadline: Instant) -> Result<Arc<ClusterView>, ApiError> {
        loop {
            match self.view() {
                Some(view) if view.has_metadata => return Ok(view),
                Some(view) if view.forming.is_some() || view.blocked.is_some() || view.quarantine.is_some() => {
                    return Err(self.not_ready());
                }
                _ if Instant::now() >= deadline => return Err(metadata_unknown()),
                _ => {}
            }
            self.wait_to_retry(BUSY_RETRY_DELAY, deadline).await;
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
