//! The REST handlers for keys and transactions.

use super::body::{expected_bytes, read_body};
use super::condition::condition;
use super::convert;
use super::query::Params;
use super::reply::{Failure, Json, json};
use super::{App, Context, token};
use crate::auth::Caller;
use crate::limits::responses::Charged;
use crate::pipeline::operation;
use crate::service::kv::{Page, remaining_ms};
use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use mareedb_api::rest::{
    Change, CountAnswer, Decimal, DeleteAnswer, DeleteRangeAnswer, Order, PutAnswer, RangeAnswer, Retention, TextError,
    TxnAnswer, TxnBody, Versions, decode_key,
};
use mareedb_api::{
    AGE_HEADER, ApiError, EXPIRES_HEADER, ErrorCode, IDEMPOTENCY_HEADER, LEASE_HEADER, MIXED_REVISIONS_HEADER,
    REVISION_HEADER, SIGNATURE_HEADER, v1,
};
use prost::Message;

pub(super) fn not_text(error: TextError) -> ApiError {
    ApiError::bad_request(error.to_string()).with_remedy("Omit encoding=utf8 to get base64.")
}

/// Percent-decodes the key from the raw path. An encoded slash is part of the key.
fn key_of(uri: &Uri) -> Result<bytes::Bytes, ApiError> {
    let raw = uri.path().strip_prefix(super::KEYS).unwrap_or_default();
    let raw = raw.strip_prefix('/').unwrap_or_default();
    decode_key(raw).map_err(|error| ApiError::bad_request(format!("invalid key in the path: {error}")))
}

pub(super) fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Result<Option<&'a str>, ApiError> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    if values.next().is_some() {
        return Err(ApiError::bad_request(format!("header {name} is given more than once")));
    }
    value
        .to_str()
        .map(Some)
        .map_err(|_| ApiError::bad_request(format!("header {name} must contain only printable ASCII characters")))
}

pub(super) fn idempotency_key(headers: &HeaderMap) -> Result<String, ApiError> {
    match header_text(headers, IDEMPOTENCY_HEADER)? {
        Some("") => Err(ApiError::bad_request("the Idempotency-Key header is empty")),
        given => Ok(given.unwrap_or_default().to_owned()),
    }
}

fn signature(headers: &HeaderMap) -> Result<String, ApiError> {
    match header_text(headers, SIGNATURE_HEADER)? {
        Some("") => Err(ApiError::bad_request("the Mareedb-Signature header is empty")),
        given => Ok(given.unwrap_or_default().to_owned()),
    }
}

pub(super) async fn put(Context(app, caller): Context, params: Params, request: Request) -> Result<Response, Failure> {
    put_key(&app, &caller, params, request).await
}

pub(super) async fn put_key(app: &App, caller: &Caller, params: Params, request: Request) -> Result<Response, Failure> {
    // The extractors for the URI and the headers would clone them.
    let (Parts { uri, headers, .. }, body) = request.into_parts();
    let response = async {
        let deadline = app.router.deadline(params.timeout_ms())?;
        let (ttl_ms, lease) = (params.positive("ttl_ms")?, params.positive("lease")?);
        let on_expiry = match (params.bytes("on_expiry_key"), params.bytes("on_expiry_value")) {
            (None, None) => None,
            (key, value) => Some(v1::OnExpiry { key: key.map_or_else(|| key_of(&uri), Ok)?, value, put_back: false }),
        };
        params.finish()?;
        let condition = condition(&headers)?;
        let mut request = v1::PutRequest {
            key: key_of(&uri)?,
            ttl_ms,
            lease,
            on_expiry,
            idempotency_key: idempotency_key(&headers)?,
            signature: signature(&headers)?,
            ..v1::PutRequest::default()
        };
        // Encode the key first, so that the write is not executed if its response cannot be encoded.
        let key = params.encoding().write(&request.key).map_err(not_text)?;
        if let Some(bytes) = expected_bytes(&headers, &body) {
            app.router.check_value(format_args!("the value"), bytes)?;
        }
        (request.value, request.timeout_ms) = read_body(&app.router, body, deadline).await?;
        let outcome = app.services.kv.put_if(caller, request, &condition).await?;
        Ok(json(&PutAnswer { key, revision: Decimal(outcome.revision) }))
    };
    app.measure(&operation::PUT, response).await
}

pub(super) async fn get(Context(app, caller): Context, params: Params, request: Request) -> Result<Response, Failure> {
    let (parts, _) = request.into_parts();
    get_key(&app, &caller, &params, &parts).await
}

/// The arguments are borrowed, because the compiler would otherwise copy the whole future when it is boxed.
pub(super) async fn get_key(app: &App, caller: &Caller, params: &Params, parts: &Parts) -> Result<Response, Failure> {
    let response = async {
        // Invalid conditions are ignored, for compatibility with the first release.
        let condition = condition(&parts.headers).unwrap_or_default();
        let key = key_of(&parts.uri)?;
        if let Some(nonce) = params.text("attest") {
            params.finish()?;
            let request = v1::AttestRequest { key, nonce, timeout_ms: params.timeout_ms() };
            let attestation = Box::pin(crate::service::bft::attest(&app.router, caller, request));
            return Ok(attestation.await?.map(|it| json(&it)).into_response());
        }
        if let Some(limit) = params.number("history")? {
            return Box::pin(versions(app, caller, params, key, limit)).await;
        }
        let request = v1::GetRequest {
            key: key.clone(),
            at_unix_ms: params.time("at")?,
            revision: params.revision()?,
            consistency: params.consistency()?,
            max_staleness_ms: params.max_staleness_ms()?,
            timeout_ms: params.timeout_ms(),
        };
        params.finish()?;
        let Charged(v1::GetResponse { item, age_ms }, capacity) = app.services.kv.get_in_turn(caller, request).await?;
        let item = item.ok_or_else(|| {
            let age = age_ms.map(|ms| format!(" (as of at most {ms} ms ago)")).unwrap_or_default();
            ApiError::new(ErrorCode::NotFound, format!("{} does not exist{age}", crate::text::display_key(&key)))
        })?;
        let given = |number| Some(number).filter(|number| *number != 0);
        let more = number_headers([
            (AGE_HEADER, age_ms),
            (EXPIRES_HEADER, given(item.expires_unix_ms)),
            (LEASE_HEADER, given(item.lease)),
        ]);
        let revision = item.mod_revision;
        let headers = [
            (header::ETAG, HeaderValue::try_from(format!("\"{revision}\"")).unwrap_or(revision.into())),
            revision_header(revision),
        ];
        if condition.if_match.is_some_and(|versions| !versions.matches(revision)) {
            let message = format!("{} is at revision {revision}", crate::text::display_key(&key));
            return Err(ApiError::new(ErrorCode::PreconditionFailed, message)
                .with_remedy("If-Match does not list this revision. Omit the header to read the current value.")
                .into());
        }
        if condition.if_none_match.is_some_and(|versions| versions.matches(revision)) {
            return Ok((StatusCode::NOT_MODIFIED, headers, more).into_response());
        }
        // The content type of `Bytes` is application/octet-stream.
        Ok(Charged((headers, more, item.value), capacity).into_response())
    };
    app.measure(&operation::GET, response).await
}

/// Serves `GET /v1/kv/{key}?history=N`.
async fn versions(
    app: &App,
    caller: &Caller,
    params: &Params,
    key: bytes::Bytes,
    limit: u64,
) -> Result<Response, Failure> {
    let request = v1::VersionsRequest {
        key,
        limit,
        before_revision: params.positive("before")?,
        timeout_ms: params.timeout_ms(),
    };
    params.finish()?;
    let (mut pending, encoding) = (app.router.pending_response(request.timeout_ms)?, params.encoding());
    loop {
        if pending.has_missed() {
            pending.wait(0).await?;
        }
        let request = v1::VersionsRequest { timeout_ms: pending.timeout_ms(), ..request.clone() };
        let found = pending.attempt(std::pin::pin!(app.services.kv.versions(caller, request))).await?;
        let bytes = found.encoded_len();
        if !pending.cover(bytes) {
            continue;
        }
        let document = convert(bytes, move || {
            Ok(Json::of(&Versions { changes: Change::all(&found.changes, encoding)?, more: found.more }))
        });
        let document = document.await.map_err(not_text)?;
        if pending.cover(document.bytes()) {
            return Ok(pending.finish(document).into_response());
        }
    }
}

/// Builds numeric headers, omitting those without a value.
fn number_headers<const N: usize>(all: [(&'static str, Option<u64>); N]) -> HeaderMap {
    let given = all.into_iter().filter_map(|(name, number)| Some((HeaderName::from_static(name), number?.into())));
    given.collect()
}

/// Builds the headers that describe how stale a range is.
fn staleness_headers(age_ms: Option<u64>, is_mixed: bool) -> HeaderMap {
    number_headers([(AGE_HEADER, age_ms), (MIXED_REVISIONS_HEADER, is_mixed.then_some(1))])
}

pub(super) async fn delete_range(
    Context(app, caller): Context,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let response = async {
        let range = v1::KeyRange {
            start: params.bytes("start").unwrap_or_default(),
            end: params.bytes("end").unwrap_or_default(),
            prefix: params.bytes("prefix"),
            key: None,
        };
        let request = v1::DeleteRangeRequest {
            range: Some(range),
            all: params.flag("all")?,
            idempotency_key: idempotency_key(&headers)?,
            timeout_ms: params.timeout_ms(),
        };
        params.finish()?;
        if condition(&headers)? != crate::service::kv::Condition::default() || !signature(&headers)?.is_empty() {
            return Err(ApiError::bad_request("a range deletion does not support conditions or signatures")
                .with_remedy("Use delete_range in a transaction.")
                .into());
        }
        Ok(json(&DeleteRangeAnswer::from(app.services.kv.delete_range(&caller, request).await?)))
    };
    app.measure(&operation::DELETE_RANGE, response).await
}

/// Returns the history retention. PUT and DELETE first update it for a prefix.
pub(super) async fn retention(
    Context(app, caller): Context,
    method: Method,
    params: Params,
) -> Result<Response, Failure> {
    let response = async {
        let missing = |name| {
            ApiError::bad_request(format!(
                "{name} is missing; example: PUT /v1/retention?prefix=settings/&history_ms=86400000"
            ))
        };
        let prefix = || params.bytes("prefix").ok_or_else(|| missing("prefix"));
        let set = match method {
            Method::PUT => Some((prefix()?, params.number("history_ms")?.ok_or_else(|| missing("history_ms"))?)),
            Method::DELETE => Some((prefix()?, 0)),
            _ => None,
        };
        params.finish()?;
        let set = set.map(|(prefix, history_ms)| v1::RetainedPrefix { prefix, history_ms, oldest_revision: 0 });
        let retained =
            app.services.kv.retention(&caller, v1::RetentionRequest { set, timeout_ms: params.timeout_ms() }).await?;
        Ok(json(&Retention::from_proto(&retained, params.encoding()).map_err(not_text)?))
    };
    app.measure(&operation::RETENTION, response).await
}

/// Builds the revision header.
fn revision_header(revision: u64) -> (HeaderName, HeaderValue) {
    let name = HeaderName::from_static(REVISION_HEADER);
    (name, HeaderValue::from(revision))
}

pub(super) async fn delete(
    Context(app, caller): Context,
    uri: Uri,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let response = async {
        params.finish()?;
        let condition = condition(&headers)?;
        let request = v1::DeleteRequest {
            key: key_of(&uri)?,
            idempotency_key: idempotency_key(&headers)?,
            signature: signature(&headers)?,
            timeout_ms: params.timeout_ms(),
            ..v1::DeleteRequest::default()
        };
        let outcome = app.services.kv.delete_if(&caller, request, &condition).await?;
        Ok(json(&DeleteAnswer::from(&outcome)))
    };
    app.measure(&operation::DELETE, response).await
}

pub(super) async fn list(Context(app, caller): Context, params: Params) -> Result<Response, Failure> {
    let response = async {
        let mut request = v1::RangeRequest {
            correct_expiry: false,
            start: params.bytes("start").unwrap_or_default(),
            end: params.bytes("end").unwrap_or_default(),
            prefix: params.bytes("prefix"),
            limit: params.number("limit")?.unwrap_or(0),
            revision: params.revision()?,
            keys_only: params.flag("keys_only")?,
            consistency: params.consistency()?,
            max_staleness_ms: params.max_staleness_ms()?,
            timeout_ms: params.timeout_ms(),
            at_unix_ms: params.time("at")?,
            order: params
                .text("order")
                .map_or(Ok(Order::Key), |text| text.parse())
                .map_err(ApiError::bad_request)?
                .into(),
            after: None,
        };
        let token = params.text("page_token").filter(|token| !token.is_empty());
        let counts = params.flag("count")?;
        params.finish()?;
        if counts {
            let count = Box::pin(app.services.kv.count(&caller, request)).await?;
            let staleness = staleness_headers(count.age_ms, count.mixed_revisions);
            return Ok(([revision_header(count.revision)], staleness, json(&CountAnswer::from(count))).into_response());
        }
        if let Some(token) = token {
            let (revision, next) = token::read(&token)?;
            crate::service::kv::continue_at(&mut request, revision, next);
        }
        let (limit, encoding) = (app.router.page_items(request.limit), params.encoding());
        let mut pending = app.router.pending_response(request.timeout_ms)?;
        loop {
            let page = app.services.kv.page_in_turn(&caller, &request, limit, &mut pending).await?;
            let is_mixed = page.is_mixed();
            let Page { items, revision, next_revision, next, age_ms, .. } = page;
            let token = next.map(|next| token::write(next_revision, &next));
            let bytes = items.iter().map(|item| item.key.len() + item.value.len()).sum();
            let document = convert(bytes, move || {
                let document = RangeAnswer::from_proto(&items, revision, token, encoding)?;
                Ok(Json::of(&document))
            });
            let document = document.await.map_err(not_text)?;
            // Escaped text may take more memory than has been reserved.
            if pending.cover(document.bytes()) {
                let response = ([revision_header(revision)], staleness_headers(age_ms, is_mixed), document);
                return Ok(pending.finish(response).into_response());
            }
        }
    };
    app.measure(&operation::RANGE, response).await
}

pub(super) async fn txn(
    Context(app, caller): Context,
    params: Params,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Failure> {
    let response = async {
        let deadline = app.router.deadline(params.timeout_ms())?;
        params.finish()?;
        let (idempotency_key, signature) = (idempotency_key(&headers)?, signature(&headers)?);
        if expected_bytes(&headers, &body).is_some_and(|bytes| bytes > app.router.body_bytes_max() as u64) {
            return Err(app.router.too_large("body").into());
        }
        let (body, _) = read_body(&app.router, body, deadline).await?;
        let encoding = params.encoding();
        let request = convert(body.len(), move || {
            crate::limits::decoding::check_json(&body, crate::limits::decoding::JSON_REQUEST_LIMIT)?;
            let body = TxnBody::from_json(&body).map_err(|error| {
                ApiError::bad_request(format!("the request body is not a valid transaction: {error}"))
            })?;
            let request = body.to_proto(encoding);
            request.map_err(|error| ApiError::bad_request(error.to_string()))
        });
        let mut request = request.await?;
        (request.idempotency_key, request.signature) = (idempotency_key, signature);
        // Recompute the timeout, because the conversion may have waited for a thread.
        request.timeout_ms = remaining_ms(deadline);
        let Charged(outcome, capacity) = app.services.kv.txn_in_turn(&caller, request).await?;
        let document = convert(outcome.encoded_len(), move || {
            let document =
                TxnAnswer::from_proto(&outcome, encoding).map_err(|error| encoding_error(&outcome, error))?;
            Ok::<_, ApiError>(Json::of(&document))
        });
        Ok(Charged(document.await?, capacity).into_response())
    };
    app.measure(&operation::TXN, response).await
}

/// Returns the error for results that the requested encoding cannot represent. If the transaction wrote anything, the
/// error must not imply that it had no effect.
fn encoding_error(outcome: &v1::TxnResponse, error: TextError) -> ApiError {
    use v1::op_result::Result::{Delete, DeleteRange, Put, Take};
    let mut results = outcome.results.iter().filter_map(|result| result.result.as_ref());
    let wrote = results.any(|result| match result {
        Put(_) => true,
        Delete(delete) => delete.deleted,
        DeleteRange(range) => range.deleted > 0,
        Take(take) => take.item.is_some(),
        _ => false,
    });
    if !wrote {
        return not_text(error);
    }
    let message = format!(
        "the transaction was applied at revision {}, but its results cannot be encoded: {error}",
        outcome.revision
    );
    ApiError::new(ErrorCode::OutcomeUnknown, message).with_remedy(
        "Read the keys without encoding=utf8. Do not retry the transaction unless it had an idempotency key.",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transaction_that_wrote_is_never_reported_as_a_bad_request() {
        use v1::op_result::{self, Result};
        let outcome = |result| v1::TxnResponse {
            revision: 7,
            results: vec![v1::OpResult { result: Some(result) }],
            ..v1::TxnResponse::default()
        };
        let deleted = |deleted| Result::Delete(op_result::Delete { deleted });
        for (result, code) in [
            (Result::Put(op_result::Put {}), ErrorCode::OutcomeUnknown),
            (deleted(true), ErrorCode::OutcomeUnknown),
            (deleted(false), ErrorCode::BadRequest),
            (Result::Get(op_result::Get::default()), ErrorCode::BadRequest),
        ] {
            let error = encoding_error(&outcome(result), TextError::NotUtf8);
            assert_eq!(error.code, code, "{error}");
            assert_eq!(error.message.contains("at revision 7"), code == ErrorCode::OutcomeUnknown);
        }
    }
}
