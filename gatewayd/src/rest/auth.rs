//! The REST handlers for users and permissions. Their JSON documents mirror the gRPC messages.

use super::body::read_body;
use super::query::Params;
use super::reply::{Failure, json};
use super::{App, Context};
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use mareedb_api::{ApiError, v1};

pub(super) async fn status(Context(app, caller): Context, params: Params) -> Result<Response, Failure> {
    let request = v1::GetAuthRequest { secrets: params.flag("secrets")?, timeout_ms: params.timeout_ms() };
    params.finish()?;
    Ok(json(&app.services.auth.auth_status(&caller, request).await?))
}

pub(super) async fn change(Context(app, caller): Context, params: Params, body: Body) -> Result<Response, Failure> {
    params.finish()?;
    let (body, timeout_ms) = read_body(&app.router, body, app.router.deadline(params.timeout_ms())?).await?;
    crate::limits::decoding::check_json(&body, crate::limits::decoding::JSON_REQUEST_LIMIT)?;
    let change: v1::AuthChange = serde_json::from_slice(body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body))
        .map_err(|error| ApiError::bad_request(format!("the request body is not a valid auth change: {error}")))?;
    Ok(json(&app.services.auth.change_policy(&caller, v1::AuthChange { timeout_ms, ..change }).await?))
}

pub(super) async fn who_am_i(Context(app, caller): Context, params: Params) -> Result<Response, Failure> {
    params.finish()?;
    Ok(json(&app.services.auth.who_am_i(&caller).await?))
}

pub(super) async fn audit_events(State(app): State<App>, params: Params) -> Result<Response, Failure> {
    let request = v1::ActsRequest { limit: params.number("limit")?.unwrap_or(0), timeout_ms: params.timeout_ms() };
    params.finish()?;
    Ok(json(&app.services.auth.audit_events(request).await?))
}
