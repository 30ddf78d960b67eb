//! The routes for users and permissions.

use crate::pipeline::operation;
use crate::rest::auth;
use crate::rest::openapi::schemas::{BOOLEAN, INTEGER};
use crate::rest::route::{Route, document, query, route};
use axum::http::Method;
use mareedb_api::v1;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route(Method::GET, "/v1/auth", operation::READ_USERS, auth::status)
            .summary("authStatus", "Get users, roles and recent anonymous callers")
            .parameters(&[query("secrets", BOOLEAN, "Includes the password and token hashes.")])
            .response("The access policy and its enforcement status.", &[document::<v1::AuthStatus>()]),
        route(Method::POST, "/v1/auth", operation::CHANGE_USERS, auth::change)
            .summary("changeAuth", "Change a user, role, token or the authentication mode")
            .body("The change.", document::<v1::AuthChange>())
            .response("The result of the change.", &[document::<v1::AuthChanged>()]),
        route(Method::GET, "/v1/auth/whoami", operation::WHO_AM_I, auth::who_am_i)
            .summary("whoAmI", "Get the caller's identity")
            .response("The caller's identity and permissions.", &[document::<v1::Caller>()]),
        route(Method::GET, "/v1/auth/acts", operation::READ_USERS, auth::audit_events)
            .summary("acts", "List recent changes to users, members and the licence")
            .parameters(&[query("limit", INTEGER, "Maximum number of events. Defaults to 100.")])
            .response("Audit events for changes that operators made.", &[document::<v1::Acts>()]),
    ]
}
