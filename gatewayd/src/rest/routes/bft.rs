//! The routes for BFT mode.

use super::common::{FORBIDDEN, NOT_READY, UNAVAILABLE, WRONG_STATE};
use crate::pipeline::operation;
use crate::rest::bft;
use crate::rest::openapi::schemas::STRING;
use crate::rest::route::{Parameter, Route, document, query, route};
use axum::http::Method;
use mareedb_api::v1;

const APPROVAL: &str = "The change takes effect when a quorum of validators approves it within one hour. Each approval \
    must be requested from the validator's own machine. The request has no body.";
const GUARDED_PREFIX: Parameter =
    query("prefix", STRING, "The key prefix, percent-encoded. An empty prefix matches all keys.").required();

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(Method::PUT, "/v1/cluster/guards", operation::SET_GUARD, bft::set_guard)
            .summary("setGuard", "Approve a guard on this node")
            .description(APPROVAL)
            .parameters(&[
                GUARDED_PREFIX,
                query("keys", STRING, "Comma-separated Ed25519 public keys in base64.").required(),
            ])
            .response(
                "The BFT status, which shows either the applied change or its approvals so far.",
                &[document::<v1::BftStatus>()],
            )
            .statuses(&[FORBIDDEN, WRONG_STATE, UNAVAILABLE]),
        route(Method::DELETE, "/v1/cluster/guards", operation::SET_GUARD, bft::remove_guard)
            .summary("endGuard", "Approve the removal of a guard on this node")
            .description(APPROVAL)
            .parameters(&[GUARDED_PREFIX])
            .response(
                "The BFT status, which shows either the applied change or its approvals so far.",
                &[document::<v1::BftStatus>()],
            )
            .statuses(&[FORBIDDEN, WRONG_STATE, UNAVAILABLE]),
        route(Method::GET, "/v1/bft", operation::CLUSTER_STATUS, bft::status)
            .summary("bft", "Get the validators and their votes")
            .response(
                "The responding node's view of the validators. In Raft mode, the state is off.",
                &[document::<v1::BftStatus>()],
            )
            .statuses(&[NOT_READY]),
    ]
}
