//! The REST handlers for TamperLock. Each group is served as a C2SP tlog-tiles log below `/v1/tamperlock/{group}/`.

mod tile_path;

use super::members::NoBody;
use super::query::Params;
use super::reply::{Failure, json};
use super::{App, Context};
use crate::auth::Caller;
use crate::service::tamperlock;
use axum::extract::{FromRequestParts, Path, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use mareedb_api::{ApiError, ErrorCode, v1};
use serde::Deserialize;
use tile_path::TilePath;

/// The path parameters of a per-group route.
#[derive(Deserialize)]
pub(super) struct GroupPath {
    group: u64,
    /// The part of the path after `tile/`.
    #[serde(default)]
    tile: String,
}

impl FromRequestParts<App> for GroupPath {
    type Rejection = Failure;
    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<GroupPath, Failure> {
        let group_path = Path::from_request_parts(parts, app).await;
        let Path(group_path) = group_path.map_err(|_| {
            let message = format!("unknown path {}", parts.uri.path());
            ApiError::new(ErrorCode::NotFound, message).with_remedy(
                "Specify the group by number: 0 is the meta group, and 1 is the first partition of the keys.",
            )
        })?;
        Ok(group_path)
    }
}

/// Returns a required integer parameter.
fn required(params: &Params, name: &'static str) -> Result<u64, ApiError> {
    let missing = || ApiError::bad_request(format!("parameter {name} is missing"));
    params.number(name)?.ok_or_else(missing)
}

pub(super) async fn status(Context(app, caller): Context, params: Params) -> Result<Response, Failure> {
    params.finish()?;
    Ok(json(&app.router.redacted(&caller, tamperlock::status(&app.router).await?).await))
}

/// Returns whether the client wants the checkpoint as JSON with the public keys, instead of as a bare signed note.
fn wants_json(params: &Params, headers: &HeaderMap) -> Result<bool, ApiError> {
    match params.text("format").as_deref() {
        Some("json") => Ok(true),
        Some("text") => Ok(false),
        Some(other) => Err(ApiError::bad_request(format!("format is '{other}': expected text or json"))),
        None => {
            // Only the first media type is considered.
            let accept = headers.get(header::ACCEPT).and_then(|one| one.to_str().ok());
            let first = accept.and_then(|accept| accept.split([',', ';']).next());
            Ok(first.is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/json")))
        }
    }
}

pub(super) async fn checkpoint(
    Context(app, caller): Context,
    group_path: GroupPath,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let wants_json = wants_json(&params, &headers)?;
    params.finish()?;
    let request = v1::CheckpointRequest { group: Some(group_path.group), timeout_ms: params.timeout_ms() };
    let signed = tamperlock::checkpoint(&app.router, &caller, request).await?;
    if wants_json {
        return Ok(json(&signed));
    }
    Ok(signed.checkpoint.into_response())
}

pub(super) async fn receipt(
    Context(app, caller): Context,
    group_path: GroupPath,
    params: Params,
) -> Result<Response, Failure> {
    let request = v1::ReceiptRequest { group: Some(group_path.group), ..v1::ReceiptRequest::default() };
    receipt_response(&app, &caller, request, params).await
}

pub(super) async fn receipt_by_key(Context(app, caller): Context, params: Params) -> Result<Response, Failure> {
    let missing = || ApiError::bad_request("parameter key is missing: specify a key that the write put or deleted");
    let request = v1::ReceiptRequest { key: params.bytes("key").ok_or_else(missing)?, ..v1::ReceiptRequest::default() };
    receipt_response(&app, &caller, request, params).await
}

async fn receipt_response(
    app: &App,
    caller: &Caller,
    mut request: v1::ReceiptRequest,
    params: Params,
) -> Result<Response, Failure> {
    request.revision = required(&params, "revision")?;
    request.timeout_ms = params.timeout_ms();
    params.finish()?;
    Ok(json(&tamperlock::receipt(&app.router, caller, request).await?))
}

pub(super) async fn proof(
    Context(app, caller): Context,
    group_path: GroupPath,
    params: Params,
) -> Result<Response, Failure> {
    let request = v1::ProofRequest {
        group: Some(group_path.group),
        index: required(&params, "index")?,
        size: required(&params, "size")?,
        timeout_ms: params.timeout_ms(),
    };
    params.finish()?;
    Ok(json(&tamperlock::proof(&app.router, &caller, request).await?))
}

pub(super) async fn consistency(
    Context(app, caller): Context,
    group_path: GroupPath,
    params: Params,
) -> Result<Response, Failure> {
    let request = v1::ConsistencyRequest {
        group: Some(group_path.group),
        from: required(&params, "from")?,
        to: required(&params, "to")?,
        timeout_ms: params.timeout_ms(),
    };
    params.finish()?;
    Ok(json(&tamperlock::consistency(&app.router, &caller, request).await?))
}

pub(super) async fn tile(
    Context(app, caller): Context,
    group_path: GroupPath,
    params: Params,
) -> Result<Response, Failure> {
    params.finish()?;
    let path = TilePath::parse(&group_path.tile).ok_or_else(|| {
        ApiError::new(ErrorCode::NotFound, "invalid tile path")
            .with_remedy("Use a path such as tile/0/005, tile/1/x001/x234/067.p/8 or tile/entries/005.")
    })?;
    let request = v1::TileRequest {
        group: Some(group_path.group),
        level: path.level,
        index: path.index,
        width: path.width.map_or(0, u32::from),
        timeout_ms: params.timeout_ms(),
    };
    let tile = tamperlock::tile(&app.router, &caller, request).await?;
    Ok(tile.data.into_response())
}

pub(super) async fn seal(State(app): State<App>, NoBody(params): NoBody) -> Result<Response, Failure> {
    params.finish()?;
    let timeout_ms = params.timeout_ms();
    let started = tamperlock::seal(&app.router, v1::SealRequest { timeout_ms });
    Ok(json(&started.await?))
}

pub(super) async fn rebuild(State(app): State<App>, NoBody(params): NoBody) -> Result<Response, Failure> {
    let request = v1::RebuildRequest {
        node: params.text("node").unwrap_or_default(),
        from: params.text("from").unwrap_or_default(),
        group: params.number("group")?,
        timeout_ms: params.timeout_ms(),
    };
    params.finish()?;
    Ok(json(&tamperlock::rebuild(&app.router, request).await?))
}

pub(super) async fn release(State(app): State<App>, NoBody(params): NoBody) -> Result<Response, Failure> {
    let request = v1::ReleaseRequest {
        node: params.text("node").unwrap_or_default(),
        group: params.number("group")?,
        timeout_ms: params.timeout_ms(),
    };
    params.finish()?;
    Ok(json(&tamperlock::release(&app.router, request).await?))
}
