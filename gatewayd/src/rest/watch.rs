//! Serves watches as server-sent events. An event ID consists of the revision and the cluster ID, and a client resumes
//! by sending it in `Last-Event-ID`.

use super::App;
use super::kv::header_text;
use super::query::Params;
use super::reply::Failure;
use crate::auth::Caller;
use crate::pipeline::operation;
use crate::service::watch::{CLUSTER_DIGITS, Watch};
use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Uri, header};
use axum::response::{IntoResponse, Response};
use mareedb_api::rest::{Change, Changes, Decimal, Encoding, TextError};
use mareedb_api::v1::watch_request::Only;
use mareedb_api::{ApiError, v1};
use serde::Serialize;
use std::convert::Infallible;
use std::fmt::Write;

/// The delay before a browser reconnects.
const RETRY_MS: u32 = 500;

fn ranges(params: &Params) -> Result<Vec<v1::KeyRange>, ApiError> {
    let (starts, ends) = (params.all("start"), params.all("end"));
    if starts.len() != ends.len() && starts.len() + ends.len() > 1 {
        return Err(ApiError::bad_request(
            "multiple ranges need the same number of start and end parameters; an empty end means no upper bound",
        ));
    }
    let bound = |all: &[bytes::Bytes], at: usize| all.get(at).cloned().unwrap_or_default();
    let bounded = (0..starts.len().max(ends.len())).map(|at| v1::KeyRange {
        start: bound(starts, at),
        end: bound(ends, at),
        prefix: None,
        key: None,
    });
    let keys = params.all("key").iter().map(v1::KeyRange::of_key);
    let mut ranges: Vec<_> =
        keys.chain(params.all("prefix").iter().map(v1::KeyRange::of_prefix)).chain(bounded).collect();
    if ranges.is_empty() {
        ranges.push(v1::KeyRange::default());
    }
    Ok(ranges)
}

fn request(params: &Params, headers: &HeaderMap) -> Result<v1::WatchRequest, ApiError> {
    let only = match params.text("only").as_deref() {
        None => Only::All,
        Some("put") => Only::Put,
        Some("delete") => Only::Delete,
        Some("expired") => Only::Expired,
        Some(other) => {
            return Err(ApiError::bad_request(format!("only is '{other}': expected put, delete or expired")));
        }
    };
    let mut request = v1::WatchRequest {
        ranges: ranges(params)?,
        from_unix_ms: params.time("since")?,
        previous: params.flag("previous")?,
        keys_only: params.flag("keys_only")?,
        only: only.into(),
        progress_ms: params.positive("progress_ms")?,
        timeout_ms: params.timeout_ms(),
        ..v1::WatchRequest::default()
    };
    let mut from = params.text("from");
    params.finish()?;
    // The header takes precedence, because a browser reconnects with its original URL.
    if let Some(last) = header_text(headers, "last-event-id")?.map(str::trim).filter(|id| !id.is_empty()) {
        (from, request.from_unix_ms) = (Some(last.to_owned()), 0);
    }
    if let Some(from) = from {
        let (revision, cluster) = from.split_once('@').unwrap_or((&from, ""));
        request.from_revision = revision.parse().ok().filter(|revision| *revision > 0).ok_or_else(|| {
            ApiError::bad_request(format!("'{from}' is not a valid revision or event ID"))
                .with_remedy("Pass the revision returned by a range read, or omit it to watch from now on.")
        })?;
        cluster.clone_into(&mut request.cluster_id);
    }
    Ok(request)
}

fn add_event(out: &mut String, name: &str, id: Option<(u64, &str)>, data: &impl Serialize) {
    // Neither step can fail: the documents contain only strings and numbers, and the output is in memory.
    let data = serde_json::to_string(data).unwrap_or_default();
    let _ = match id {
        Some((revision, cluster)) => write!(out, "event: {name}\nid: {revision}@{cluster}\ndata: {data}\n\n"),
        None => write!(out, "event: {name}\ndata: {data}\n\n"),
    };
}

/// Appends one event per revision in `message`, or a progress event if it has no changes.
fn add_events(
    out: &mut String,
    message: &v1::WatchResponse,
    cluster: &str,
    encoding: Encoding,
) -> Result<(), ApiError> {
    let (more, stale) = (message.more, message.stale);
    if message.changes.is_empty() {
        let progress = Changes { revision: Decimal(message.revision), changes: Vec::new(), more, stale };
        add_event(out, "progress", Some((message.revision, cluster)), &progress);
    }
    for changes in message.changes.chunk_by(|one, next| one.revision == next.revision) {
        let revision = changes[0].revision;
        let not_text = |error: TextError| {
            ApiError::bad_request(error.to_string()).with_remedy(format!(
                "Resume without encoding=utf8 to get base64, or with from={revision} and no Last-Event-ID to skip \
                 this revision."
            ))
        };
        let event = Changes {
            revision: Decimal(revision),
            changes: Change::all(changes, encoding).map_err(not_text)?,
            more,
            stale,
        };
        // Only the last part of a revision advances the event ID.
        add_event(out, "change", (!more).then_some((revision, cluster)), &event);
    }
    Ok(())
}

pub(super) async fn watch(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let opened = async {
        let params = Params::parse_with(uri.query().unwrap_or_default(), &["key", "prefix", "start", "end"])?;
        Ok((Watch::open(&app.services.watches, &caller, request(&params, &headers)?).await?, params.encoding()))
    };
    let (watch, encoding) = app.measure(&operation::WATCH, opened).await?;
    let mut cluster = app.router.cluster_id();
    cluster.truncate(CLUSTER_DIGITS);
    let first = (watch, cluster, format!("retry: {RETRY_MS}\n"));
    let events = futures::stream::unfold(Some(first), move |state| async move {
        let (mut watch, cluster, mut out) = state?;
        let added = watch.next().await.and_then(|message| add_events(&mut out, &message, &cluster, encoding));
        if let Err(error) = &added {
            add_event(&mut out, "error", None, &error.to_body());
        }
        Some((Ok::<_, Infallible>(out), added.is_ok().then(|| (watch, cluster, String::new()))))
    });
    // Prevent proxies such as nginx from buffering the events.
    let unbuffered = [("x-accel-buffering", "no")];
    Ok(([(header::CONTENT_TYPE, "text/event-stream")], unbuffered, Body::from_stream(events)).into_response())
}
