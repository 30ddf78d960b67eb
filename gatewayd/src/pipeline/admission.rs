//! Admits or rejects a request before its body is read. Shedding helps only if a rejection is much cheaper than a
//! request (ADR 19).
//!
//! An admitted request acquires its slot after decoding and may still be rejected then. Its body consumes capacity as
//! it arrives, and its response holds capacity until the client has read it.

use super::operation::{Operation, Rule, Shedding};
use crate::auth::{Client, Locality};
use crate::limits::memory::{CALL_LEVEL, Class, Reservation, STREAM_LEVEL};
use crate::limits::requests::{self, CALL_BYTES};
use crate::router::Router;
use mareedb_api::{ApiError, ErrorCode};
use std::sync::Arc;
use std::time::Duration;

/// The state of a long-lived etcd call, without its watches.
const STREAM_BYTES: usize = 5 << 10;

/// The reason why a request was not admitted.
pub(crate) enum Rejection {
    /// No slot, or no memory for the call, is free. The error is always the same, so it can be encoded in advance.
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

/// What an admitted request holds until it has been served.
pub(crate) struct Admitted {
    /// The capacity to which the body must be charged, if that was requested.
    pub(crate) capacity: Option<Arc<Reservation>>,
    /// The memory of an etcd call's state.
    _state: Option<Reservation>,
}

/// Admits a request. If `reserves_body` is set, it gets capacity for its body.
pub(crate) fn admit(
    router: &Router,
    client: &Client,
    operation: &Operation,
    reserves_body: bool,
) -> Result<Admitted, Rejection> {
    check_connection(router, client, operation).map_err(Rejection::Other)?;
    check_load(router, operation.shedding, reserves_body)
        .inspect_err(|_| count_rejection(router, operation, ErrorCode::Overloaded))
}

fn check_connection(router: &Router, client: &Client, operation: &Operation) -> Result<(), ApiError> {
    if operation.rule != Rule::Health {
        router.check_transport(client)?;
        client.count_if_plain(&router.peers().tls.plain);
    }
    // BFT-20: otherwise one node could act as a client of all others and issue their approvals.
    // A service on this machine may be a proxy, so it counts only where it needs credentials.
    let is_remote = || !client.is_local || (client.locality == Locality::Remote && router.is_open());
    if operation.changes_cluster && router.is_bft() && is_remote() {
        let error = ApiError::new(
            ErrorCode::Forbidden,
            "the request was not executed: in BFT mode a node accepts administrative commands only from the users of \
             its own machine",
        );
        return Err(error.with_remedy("Log in to that machine and run the command without --endpoint."));
    }
    Ok(())
}

fn check_load(router: &Router, shedding: Shedding, reserves_body: bool) -> Result<Admitted, Rejection> {
    let reserve = |bytes, level| router.memory.try_reserve(Class::Calls, bytes, level).ok_or(Rejection::NoSlot);
    let state = match shedding {
        Shedding::BySlots if router.admission.is_full() => return Err(Rejection::NoSlot),
        Shedding::Never | Shedding::BySlots => None,
        Shedding::ByQueue => Some(reserve(CALL_BYTES, CALL_LEVEL)?),
        Shedding::ByLongLivedCalls => Some(reserve(STREAM_BYTES, STREAM_LEVEL)?),
    };
    let body = || router.memory.reserve_request().ok_or_else(|| Rejection::Other(requests::no_capacity()));
    Ok(Admitted { capacity: reserves_body.then(body).transpose()?, _state: state })
}

/// Records in the metrics that a request was rejected before it reached its handler.
pub(crate) fn count_rejection(router: &Router, operation: &Operation, code: ErrorCode) {
    if operation.shedding != Shedding::Never {
        router.metrics.count_request(operation.label(), code.as_str(), Duration::ZERO);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::Transport;
    use crate::pipeline::operation;
    use crate::router::tests::TestNode;
    use mareedb_config::Config;

    #[test]
    fn ram_1_etcd_streams_leave_memory_for_other_calls() {
        let router = TestNode::new(Config::default()).router;
        let client = Client::local(Transport::Plain);
        let admit = |operation| admit(&router, &client, &operation, false).ok();
        let _streams: Vec<_> = std::iter::from_fn(|| admit(operation::ETCD_WATCH)).take(1 << 20).collect();
        let mut puts: Vec<_> = std::iter::from_fn(|| admit(operation::ETCD_PUT)).take(1 << 20).collect();
        let operations = [operation::ETCD_RANGE, operation::ETCD_WATCH, operation::ETCD_STATUS, operation::PUT];
        assert_eq!(operations.map(|operation| admit(operation).is_some()), [false, false, true, true]);
        puts.pop();
        assert!(admit(operation::ETCD_RANGE).is_some());
    }
}
