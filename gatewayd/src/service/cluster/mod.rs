//! Cluster administration: membership changes, drains and leadership transfers.

mod expected;
mod leadership;
mod members;

pub(super) use leadership::shares_leader;
pub(crate) use members::no_member;

use crate::router::Router;
use mareedb_api::{ApiError, ErrorCode};
use std::sync::Arc;

pub(super) fn precondition(reason: impl Into<String>, remedy: &str) -> ApiError {
    ApiError::new(ErrorCode::PreconditionFailed, reason).with_remedy(remedy)
}

/// Executes an operator's changes to the cluster.
pub(crate) struct ClusterAdmin {
    pub(super) router: Arc<Router>,
}

impl ClusterAdmin {
    pub(super) fn new(router: Arc<Router>) -> Arc<ClusterAdmin> {
        Arc::new(ClusterAdmin { router })
    }
}
