//! The REST handlers for leases and locks. A POST may also pass its parameters as fields of a JSON body.

use super::body::read_body;
use super::kv::{idempotency_key, not_text};
use super::query::Params;
use super::reply::{Failure, json};
use super::{App, Context, LOCKS};
use crate::limits::responses::Charged;
use crate::pipeline::operation;
use axum::body::Body;
use axum::extract::Path;
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use mareedb_api::rest::{Decimal, Holders, Lease, Leases, LockAnswer, RevokeAnswer, decode_key};
use mareedb_api::{ApiError, v1};

async fn add_body(app: &App, params: &mut Params, body: Body) -> Result<(), ApiError> {
    let deadline = app.router.deadline(params.timeout_ms())?;
    params.add_body(&read_body(&app.router, body, deadline).await?.0)
}

fn lease_request(id: &str, params: &Params, headers: &HeaderMap) -> Result<v1::LeaseRequest, ApiError> {
    params.finish()?;
    Ok(v1::LeaseRequest {
        lease: id.parse().map_err(|_| ApiError::bad_request(format!("'{id}' is not a valid lease ID")))?,
        idempotency_key: idempotency_key(headers)?,
        timeout_ms: params.timeout_ms(),
    })
}

fn document(lease: &v1::Lease, params: &Params) -> Result<Lease, ApiError> {
    Lease::from_proto(lease, params.encoding()).map_err(not_text)
}

pub(super) async fn grant(
    Context(app, caller): Context,
    mut params: Params,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Failure> {
    let response = async {
        add_body(&app, &mut params, body).await?;
        let ttl_ms = params.number("ttl_ms")?;
        params.finish()?;
        let request = v1::GrantRequest {
            ttl_ms: ttl_ms
                .ok_or_else(|| ApiError::bad_request("ttl_ms is missing; example: POST /v1/leases?ttl_ms=10000"))?,
            idempotency_key: idempotency_key(&headers)?,
            timeout_ms: params.timeout_ms(),
        };
        Ok(json(&document(&app.services.leases.grant(&caller, request).await?, &params)?))
    };
    app.measure(&operation::GRANT, response).await
}

pub(super) async fn renew(
    Context(app, caller): Context,
    Path(id): Path<String>,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let response = async {
        let lease = app.services.leases.renew(&caller, lease_request(&id, &params, &headers)?).await?;
        Ok(json(&document(&lease, &params)?))
    };
    app.measure(&operation::RENEW, response).await
}

pub(super) async fn revoke(
    Context(app, caller): Context,
    Path(id): Path<String>,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let response = async {
        let result = app.services.leases.revoke(&caller, lease_request(&id, &params, &headers)?).await?;
        Ok(json(&RevokeAnswer { revision: Decimal(result.revision) }))
    };
    app.measure(&operation::REVOKE, response).await
}

pub(super) async fn get_lease(
    Context(app, caller): Context,
    Path(id): Path<String>,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let response = async {
        let request = lease_request(&id, &params, &headers)?;
        let read =
            |timeout_ms| app.services.leases.get_lease(&caller, v1::LeaseRequest { timeout_ms, ..request.clone() });
        let Charged(lease, capacity) = app.router.pending_response(request.timeout_ms)?.read(read).await?;
        Ok(Charged(json(&document(&lease, &params)?), capacity).into_response())
    };
    app.measure(&operation::READ_LEASES, response).await
}

pub(super) async fn list(Context(app, caller): Context, params: Params) -> Result<Response, Failure> {
    let response = async {
        let request = v1::ListLeasesRequest {
            after: params.number("after")?.unwrap_or(0),
            limit: params.number("limit")?.unwrap_or(0),
            timeout_ms: params.timeout_ms(),
        };
        params.finish()?;
        let read =
            |timeout_ms| app.services.leases.list_leases(&caller, v1::ListLeasesRequest { timeout_ms, ..request });
        let Charged(found, capacity) = app.router.pending_response(request.timeout_ms)?.read(read).await?;
        let leases = found.leases.iter().map(|lease| document(lease, &params));
        Ok(Charged(json(&Leases { leases: leases.collect::<Result<_, _>>()? }), capacity).into_response())
    };
    app.measure(&operation::READ_LEASES, response).await
}

fn name_of(uri: &Uri) -> Result<Bytes, ApiError> {
    let raw = uri.path().strip_prefix(LOCKS).unwrap_or_default();
    decode_key(raw).map_err(|error| ApiError::bad_request(format!("invalid lock name in the path: {error}")))
}

pub(super) async fn lock(
    Context(app, caller): Context,
    uri: Uri,
    mut params: Params,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Failure> {
    let response = async {
        add_body(&app, &mut params, body).await?;
        let request = v1::LockRequest {
            name: name_of(&uri)?,
            lease: params.positive("lease")?,
            ttl_ms: params.positive("ttl_ms")?,
            value: params.bytes("value").unwrap_or_default(),
            wait_ms: params.number("wait_ms")?.unwrap_or(0),
            keep_place: params.flag("keep_place")?,
            idempotency_key: idempotency_key(&headers)?,
            timeout_ms: params.timeout_ms(),
        };
        params.finish()?;
        // Check the encoding first, so that the lock is not acquired if the response cannot be encoded.
        params.encoding().write(&request.name).map_err(not_text)?;
        let held = app.services.locks.lock(&caller, request).await?;
        let key = params.encoding().write(&held.key).map_err(not_text)?;
        Ok(json(&LockAnswer { key, lease: Decimal(held.lease), token: Decimal(held.token) }))
    };
    app.measure(&operation::LOCK, response).await
}

pub(super) async fn holders(Context(app, caller): Context, uri: Uri, params: Params) -> Result<Response, Failure> {
    let response = async {
        params.finish()?;
        let name = name_of(&uri)?;
        let read =
            |timeout_ms| app.services.locks.holders(&caller, v1::HoldersRequest { name: name.clone(), timeout_ms });
        let Charged(found, capacity) = app.router.pending_response(params.timeout_ms())?.read(read).await?;
        let document = json(&Holders::from_proto(&found, params.encoding()).map_err(not_text)?);
        Ok(Charged(document, capacity).into_response())
    };
    app.measure(&operation::HOLDERS, response).await
}
