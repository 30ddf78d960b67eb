//! Admits or rejects a request before its body is read. Shedding helps only if a rejection is much cheaper than a
//! request (ADR 19).
//!
//! An admitted request acquires its slot after decoding and may still be rejected then. Its body consumes capacity as
//! it arrives, and its response holds capacity until the client has read it.

use super::operation::{Operation, Rule, Shedding};
use crate::auth::{Client, Transport};
use crate::limits::byte_budget::{self, RequestCapacity};
use crate::limits::responses;
use crate::router::Router;
use crate::service::security::requires_tls;
use crate::tls::needs_tls;
use mareedb_api::{ApiError, ErrorCode};
use std::sync::Arc;
use std::time::Duration;

/// The reason why a request was not admitted.
pub(crate) enum Rejection {
    /// All slots are in use. The error is always the same, so a transport can encode it in advance.
    NoSlot,
    Other(ApiError),
}

impl Rejection {
    pub(crate) fn into_error(self, router: &Router) -> ApiError {
        match self {
            Rejection::NoSlot => router.overloaded(),
            Rejection::Other(error) => error,
        }
    }
}

/// Returns whether a connection is plaintext although this node requires TLS.
pub(crate) fn lacks_tls(router: &Router, client: &Client) -> bool {
    client.transport == Transport::Plain && requires_tls(router)
}

/// Admits a request. If `reserves_body` is set, returns the capacity to which its body must be charged.
pub(crate) fn admit(
    router: &Router,
    client: &Client,
    operation: &Operation,
    reserves_body: bool,
) -> Result<Option<Arc<RequestCapacity>>, Rejection> {
    check_connection(router, client, operation).map_err(Rejection::Other)?;
    check_load(router, operation.shedding, reserves_body)
        .inspect_err(|_| count_rejection(router, operation, ErrorCode::Overloaded))
}

fn check_connection(router: &Router, client: &Client, operation: &Operation) -> Result<(), ApiError> {
    if operation.rule != Rule::Health {
        if lacks_tls(router, client) {
            return Err(needs_tls());
        }
        client.count_if_plain(&router.peers().tls.plain);
    }
    // BFT-20: otherwise one node could act as a client of all others and issue their approvals.
    if operation.changes_cluster && !client.is_local && router.is_bft() {
        let error = ApiError::new(
            ErrorCode::Forbidden,
            "the request was not executed: in BFT mode a node accepts administrative commands only from its own \
             machine",
        );
        return Err(error.with_remedy("Log in to that machine and run the command without --endpoint."));
    }
    Ok(())
}

fn check_load(
    router: &Router,
    shedding: Shedding,
    reserves_body: bool,
) -> Result<Option<Arc<RequestCapacity>>, Rejection> {
    // The order matters, because `is_full` counts a rejection.
    if shedding != Shedding::Never && router.admission.is_full() {
        return Err(Rejection::NoSlot);
    }
    if shedding == Shedding::BySlotsAndMemory && router.is_response_budget_full() {
        return Err(Rejection::Other(responses::no_capacity()));
    }
    let reserve = || router.request_bytes.reserve_request().ok_or_else(|| Rejection::Other(byte_budget::no_capacity()));
    reserves_body.then(reserve).transpose()
}

/// Records in the metrics that a key-value request was rejected before it reached its handler.
pub(crate) fn count_rejection(router: &Router, operation: &Operation, code: ErrorCode) {
    if operation.shedding != Shedding::Never {
        router.metrics.count_request(operation.label(), code.as_str(), Duration::ZERO);
    }
}
