//! Admits or rejects a request before its body is read. Shedding helps only if a rejection is much cheaper than a
//! request (ADR 19).
//!
//! An admitted request acquires its slot after decoding and may still be rejected then. Its body consumes capacity as
//! it arrives, and its response holds capacity until the client has read it.

use super::operation::{Operation, Rule, Shedding};
use crate::auth::Client;
use crate::limits::byte_budget::{self, RequestCapacity};
use crate::router::Router;
use mareedb_api::{ApiError, ErrorCode};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The reason why a request was not admitted.
pub(crate) enum Rejection {
    /// All slots or places are in use. The error is always the same, so a transport can encode it in advance.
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
    pub(crate) capacity: Option<Arc<RequestCapacity>>,
    _place: Option<OwnedSemaphorePermit>,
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

fn check_load(router: &Router, shedding: Shedding, reserves_body: bool) -> Result<Admitted, Rejection> {
    let take = |places: &Arc<Semaphore>| places.clone().try_acquire_owned().map_err(|_| Rejection::NoSlot);
    let place = match shedding {
        Shedding::BySlots if router.admission.is_full() => return Err(Rejection::NoSlot),
        Shedding::Never | Shedding::BySlots => None,
        Shedding::ByQueue => Some(take(&router.places.queued)?),
        Shedding::ByLongLivedCalls => Some(take(&router.places.long_lived)?),
    };
    let reserve = || router.request_bytes.reserve_request().ok_or_else(|| Rejection::Other(byte_budget::no_capacity()));
    Ok(Admitted { capacity: reserves_body.then(reserve).transpose()?, _place: place })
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
    use crate::auth::{Caller, ReadConsistency, Requirement, Transport};
    use crate::pipeline::operation;
    use crate::router::tests::{TestNode, view};
    use mareedb_config::Config;
    use mareedb_ipc::wire::gateway::FromConsensus;
    use mareedb_ipc::wire::view::ClusterView;

    #[tokio::test]
    async fn access_3_admission_and_authorization_agree_on_plaintext() {
        let mut node = TestNode::new(Config::default());
        node.consensus_sends(&FromConsensus::View(Box::new(ClusterView { has_metadata: false, ..view(1, 1) })));
        let (router, caller) = (&node.router, Caller::new(Arc::new(Client::local(Transport::Plain)), None));
        for has_users in [false, true] {
            router.peers().tls.set_rules(has_users, &[]);
            assert_eq!(admit(router, &caller.client, &operation::GET, false).is_err(), has_users);
            let deadline = router.deadline(0).unwrap();
            let grant = router.allow(&caller, "get", Requirement::AnyKey, ReadConsistency::Local, deadline).await;
            assert_eq!(grant.is_err(), has_users);
        }
    }

    #[test]
    fn an_etcd_call_holds_a_place_of_its_kind() {
        let router = TestNode::new(Config::default()).router;
        let client = Client::local(Transport::Plain);
        let admit = |operation| admit(&router, &client, &operation, false).ok();
        let mut puts: Vec<_> = std::iter::from_fn(|| admit(operation::ETCD_PUT)).take(1 << 20).collect();
        let operations = [operation::ETCD_RANGE, operation::ETCD_WATCH, operation::ETCD_STATUS, operation::PUT];
        assert_eq!(operations.map(|operation| admit(operation).is_some()), [false, true, true, true]);
        puts.pop();
        assert!(admit(operation::ETCD_RANGE).is_some());
    }
}
