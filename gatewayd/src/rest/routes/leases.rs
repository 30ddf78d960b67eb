//! The routes for leases and locks.

use super::common::{
    FORBIDDEN, IDEMPOTENCY_KEY, KEY_REUSED, NO_LEASE, OUTCOME_UNKNOWN, QUOTA_EXCEEDED, UNAVAILABLE, UNSUPPORTED,
};
use crate::pipeline::operation;
use crate::rest::lease;
use crate::rest::openapi::schemas::{
    FLAG, NON_EMPTY, POSITIVE_DECIMAL, STRING, TTL, ZERO_BY_DEFAULT, named, object, of,
};
use crate::rest::route::{Parameter, Route, Status, document, path, query, route};
use axum::http::Method;
use mareedb_api::rest;
use serde_json::json;

const LEASE_ID: Parameter = path("id", of::<rest::Decimal>, "The id of a lease.");
const LOCK_NAME: Parameter =
    path("name", NON_EMPTY, "The lock name, percent-encoded like a key. The lock's keys have the form NAME/LEASE.")
        .example("nightly");
const LOCK_HELD: Status = Status(412, "PRECONDITION_FAILED: another client still holds the lock after wait_ms.");

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(Method::GET, "/v1/leases", operation::READ_LEASES, lease::list)
            .summary("leases", "List leases")
            .parameters(&[
                query("after", of::<rest::Decimal>, "Returns the leases after this id."),
                query(
                    "limit",
                    ZERO_BY_DEFAULT,
                    "Maximum number of leases per page. 0 means limits.page_items_max (10000).",
                ),
            ])
            .response("A page of leases.", &[document::<rest::Leases>()])
            .statuses(&[UNAVAILABLE]),
        route(Method::POST, "/v1/leases", operation::GRANT, lease::grant)
            .summary("grant", "Grant a lease")
            .parameters(&[
                query(
                    "ttl_ms",
                    TTL,
                    "Time to live, counted from the last renewal. Required in either the query or the body.",
                ),
                IDEMPOTENCY_KEY,
            ])
            .parameters_in_body(|_| object(json!({ "ttl_ms": named("Integer") })))
            .response("Committed to a quorum.", &[document::<rest::Lease>()])
            .statuses(&[KEY_REUSED, UNSUPPORTED, UNAVAILABLE, OUTCOME_UNKNOWN]),
        route(Method::GET, "/v1/leases/{id}", operation::READ_LEASES, lease::get_lease)
            .summary("lease", "Get a lease and its keys")
            .parameters(&[LEASE_ID])
            .response("The lease is live.", &[document::<rest::Lease>()])
            .statuses(&[NO_LEASE, UNAVAILABLE]),
        route(Method::DELETE, "/v1/leases/{id}", operation::REVOKE, lease::revoke)
            .summary("revoke", "Revoke a lease and delete its keys")
            .parameters(&[LEASE_ID, IDEMPOTENCY_KEY])
            .response("The lease was revoked.", &[document::<rest::RevokeAnswer>()])
            .statuses(&[NO_LEASE, KEY_REUSED, UNSUPPORTED, UNAVAILABLE, OUTCOME_UNKNOWN]),
        route(Method::POST, "/v1/leases/{id}/keep-alive", operation::RENEW, lease::renew)
            .summary("renew", "Renew a lease")
            .description(
                "Restores the full TTL, counted from no earlier than the request. The request is safe to retry.",
            )
            .parameters(&[LEASE_ID])
            .response("Committed to a quorum.", &[document::<rest::Lease>()])
            .statuses(&[NO_LEASE, UNSUPPORTED, UNAVAILABLE, OUTCOME_UNKNOWN]),
        route(Method::GET, "/v1/locks/{*name}", operation::HOLDERS, lease::holders)
            .summary("holders", "Get the holder and waiters of a lock")
            .parameters(&[LOCK_NAME])
            .response("The lock's keys.", &[document::<rest::Holders>()])
            .statuses(&[UNAVAILABLE]),
        route(Method::POST, "/v1/locks/{*name}", operation::LOCK, lease::lock)
            .summary("lock", "Acquire a lock")
            .description(
                "Waits until the lock is acquired. Requires lease or ttl_ms. To release the lock, delete its key or \
                 revoke its lease. A lock protects a resource only if the resource checks the fencing token.",
            )
            .parameters(&[
                LOCK_NAME,
                query(
                    "lease",
                    POSITIVE_DECIMAL,
                    "The lease that holds the lock. A request with a lease can be retried and keeps its position in \
                     the queue.",
                ),
                query(
                    "ttl_ms",
                    TTL,
                    "An alternative to lease. The node grants a lease with this TTL and renews it until it responds.",
                ),
                query(
                    "wait_ms",
                    ZERO_BY_DEFAULT,
                    "How long to wait for the lock; at most limits.timeout_ms_max (60000).",
                ),
                query("keep_place", FLAG, "With lease, keeps the caller in the queue after the wait times out."),
                query(
                    "value",
                    STRING,
                    "A description of the holder that other clients can read. It is never base64-encoded.",
                ),
                IDEMPOTENCY_KEY,
            ])
            .parameters_in_body(|_| {
                object(json!({
                    "lease": named("Integer"),
                    "ttl_ms": named("Integer"),
                    "wait_ms": named("Integer"),
                    "keep_place": { "type": "boolean" },
                    "value": { "type": "string" },
                }))
            })
            .response("The lock was acquired and is held while its lease is live.", &[document::<rest::LockAnswer>()])
            .statuses(&[
                FORBIDDEN,
                NO_LEASE,
                LOCK_HELD,
                KEY_REUSED,
                UNSUPPORTED,
                UNAVAILABLE,
                OUTCOME_UNKNOWN,
                QUOTA_EXCEEDED,
            ]),
    ]
}
