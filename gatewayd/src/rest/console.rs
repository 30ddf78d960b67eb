//! Serves the console page and its data.

use super::Context;
use super::query::Params;
use super::reply::{Failure, json};
use crate::auth::{ReadConsistency, Requirement};
use crate::router::redaction::Visibility;
use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::StreamExt;
use mareedb_api::values::Power;
use std::io::Write;
use std::sync::OnceLock;
use tokio::time::Instant;

/// The self-contained console page. It is built from gatewayd/web/ and loads nothing from other servers.
const PAGE: &str = include_str!("../../assets/console.html");

/// Returns the gzipped page, compressing it on first use.
fn compressed() -> Bytes {
    static COMPRESSED: OnceLock<Bytes> = OnceLock::new();
    let compress = || {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        // Writing to memory cannot fail.
        let written = encoder.write_all(PAGE.as_bytes());
        written.and_then(|()| encoder.finish()).unwrap_or_default()
    };
    COMPRESSED.get_or_init(|| compress().into()).clone()
}

/// Returns whether the client accepts gzip.
fn accepts_gzip(headers: &HeaderMap) -> bool {
    let accepted = headers.get_all(header::ACCEPT_ENCODING).iter();
    let accepted = accepted.filter_map(|value| value.to_str().ok());
    accepted.flat_map(|value| value.split(',')).any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, ""));
        let weight = weight.trim().trim_start_matches("q=");
        let is_excluded = weight.parse() == Ok(0.0_f32);
        name.trim().eq_ignore_ascii_case("gzip") && !is_excluded
    })
}

pub(super) async fn page(headers: HeaderMap) -> Response {
    let (body, coding) =
        if accepts_gzip(&headers) { (Body::from(compressed()), Some("gzip")) } else { (Body::from(PAGE), None) };
    let mut response = body.into_response();
    let headers = response.headers_mut();
    let fixed = [
        (header::CONTENT_TYPE, "text/html; charset=utf-8"),
        (header::VARY, "accept-encoding"),
        (header::CACHE_CONTROL, "no-cache"),
        // The page declares the rest of its policy itself, but `frame-ancestors` works only in a header.
        (header::CONTENT_SECURITY_POLICY, "frame-ancestors 'none'"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
    ];
    for (name, value) in fixed {
        headers.insert(name, HeaderValue::from_static(value));
    }
    if let Some(coding) = coding {
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static(coding));
    }
    response
}

pub(super) async fn overview(Context(app, caller): Context, params: Params) -> Result<Response, Failure> {
    params.finish()?;
    Ok(json(&app.router.redacted(&caller, app.console.overview()).await))
}

pub(super) async fn history(Context(app, caller): Context, params: Params) -> Result<Response, Failure> {
    let window = params.text("window").unwrap_or_default();
    params.finish()?;
    Ok(json(&app.router.redacted(&caller, app.console.history(&window).await?).await))
}

pub(super) async fn events(
    Context(app, caller): Context,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    params.finish()?;
    let last = headers.get("last-event-id");
    let last = last.and_then(|id| id.to_str().ok()?.trim().parse().ok());
    // ACCESS-1: the permission is checked again for every event.
    let is_public = app.router.visibility(&caller).await < Visibility::Everything;
    let need = Requirement::Privilege(if is_public { Power::Status } else { Power::Monitor });
    let events = app.console.events(last, is_public).await?.take_while(move |_| {
        let (router, caller) = (app.router.clone(), caller.clone());
        async move { router.allow(&caller, "monitor", need, ReadConsistency::Local, Instant::now()).await.is_ok() }
    });
    let headers = [(header::CONTENT_TYPE, "text/event-stream"), (header::CACHE_CONTROL, "no-store")];
    // Prevent proxies such as nginx from buffering the events.
    let unbuffered = [("x-accel-buffering", "no")];
    Ok((headers, unbuffered, Body::from_stream(events)).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_is_compressed_for_clients_that_accept_gzip() {
        let accepts = |accepted: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT_ENCODING, accepted.parse().unwrap());
            accepts_gzip(&headers)
        };
        assert!(accepts("gzip, deflate, br") && accepts("br;q=1.0, GZIP;q=0.5"));
        assert!(!accepts("br") && !accepts("gzip;q=0") && !accepts("identity"));
        // Enforce the size budget for the initial page load.
        let bytes = compressed().len();
        assert!((1_000..100 << 10).contains(&bytes), "{bytes}");
    }
}
