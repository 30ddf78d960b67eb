//! The REST handlers for BFT mode.

use super::members::NoBody;
use super::query::Params;
use super::reply::{Failure, json};
use super::{App, Context};
use crate::auth::Caller;
use crate::pipeline::operation;
use crate::service::bft;
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use mareedb_api::{ApiError, v1};

pub(super) async fn status(Context(app, caller): Context, params: Params) -> Result<Response, Failure> {
    params.finish()?;
    Ok(json(&app.router.redacted(&caller, bft::status(&app.router)?).await))
}

async fn approve(app: &App, caller: &Caller, params: &Params, keys: Vec<Bytes>) -> Result<Response, Failure> {
    let prefix = params.bytes("prefix");
    params.finish()?;
    let prefix = prefix
        .ok_or_else(|| ApiError::bad_request("parameter prefix is missing; use an empty prefix to select all keys"))?;
    let request = v1::GuardRequest { prefix, keys, timeout_ms: params.timeout_ms() };
    Ok(json(&app.measure_call(&operation::SET_GUARD, bft::set_guard(&app.services.cluster, caller, request)).await?))
}

pub(super) async fn set_guard(Context(app, caller): Context, NoBody(params): NoBody) -> Result<Response, Failure> {
    // A base64 `+` that was not percent-encoded has been decoded as a space.
    let keys = params.text("keys").unwrap_or_default().replace(' ', "+");
    let keys = keys.split(',').map(|key| STANDARD.decode(key).map(Bytes::from));
    let keys = keys.collect::<Result<_, _>>().map_err(|_| {
        ApiError::bad_request("parameter keys must be a comma-separated list of base64-encoded public keys")
    })?;
    approve(&app, &caller, &params, keys).await
}

pub(super) async fn remove_guard(Context(app, caller): Context, NoBody(params): NoBody) -> Result<Response, Failure> {
    approve(&app, &caller, &params, Vec::new()).await
}
