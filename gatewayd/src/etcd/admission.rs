//! Ends calls that this node should not keep waiting: because it has no leader, or because too many are waiting.

use super::Exchange;
use super::calls::UnaryHandler;
use super::format::Reply;
use crate::limits::responses::ResponseKind;
use crate::limits::sizes::memory_bytes;
use crate::service::etcd::{EtcdError, Listed};
use bytes::Bytes;
use http::HeaderMap;
use mareedb_config::Config;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// The headers with which a client asks that its call fail when the node has no leader, over gRPC and JSON.
const REQUIRE_LEADER: [&str; 2] = ["hasleader", "grpc-metadata-hasleader"];
/// A node accepts one unary call for this much of its memory. A waiting call takes about a quarter of it.
const MEMORY_BYTES_PER_CALL: u64 = 48 << 10;

pub(super) fn requires_leader(headers: &HeaderMap) -> bool {
    REQUIRE_LEADER.iter().any(|name| headers.get(*name).is_some_and(|value| value == "true"))
}

/// Returns the places for unary calls, whether they are executing or waiting.
pub(super) fn unary_places(config: &Config) -> Semaphore {
    let calls = (memory_bytes(config) / MEMORY_BYTES_PER_CALL).max(config.limits.requests_in_flight_max);
    Semaphore::new(usize::try_from(calls).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS))
}

impl Exchange<'_> {
    /// Fails if the client requires a leader and this node has none.
    pub(super) async fn check_leader(&self, is_required: bool) -> Result<(), EtcdError> {
        if !is_required || self.api.service.finds_leader().await { Ok(()) } else { Err(EtcdError::NoLeader) }
    }

    /// Waits until a queued call should fail because this node has no leader.
    pub(super) async fn leader_absent(&self, is_required: bool) {
        let service = &self.api.service;
        if is_required { service.leader_lost().await } else { service.leader_overdue().await }
    }

    /// Admits a unary call before its body is read. A status call needs no place.
    pub(super) fn enter(&self, kind: ResponseKind) -> Result<Option<SemaphorePermit<'_>>, EtcdError> {
        let place = (kind != ResponseKind::Status).then(|| self.api.unary_calls.try_acquire());
        place.transpose().map_err(|_| EtcdError::TooManyRequests)
    }

    /// Executes a unary call, unless the node is without a leader for too long. A write may have been proposed by then,
    /// so the error is a timeout.
    pub(super) async fn execute(
        &self,
        handler: UnaryHandler,
        message: Bytes,
        deadline: Instant,
    ) -> Result<Listed<Reply>, EtcdError> {
        let is_oversized = message.len() as u64 > self.api.router.config.limits.request_bytes_max;
        tokio::select! {
            biased;
            result = handler(&self.api.service, &self.caller, message, deadline) => match result {
                Err(EtcdError::TooLarge) if is_oversized => Err(EtcdError::MessageTooLarge),
                result => result,
            },
            () = self.api.service.leader_overdue() => Err(EtcdError::TimedOut),
        }
    }
}
