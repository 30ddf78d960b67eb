//! Serves watches as server-sent events. An event ID consists of the revision and the cluster ID, and a client resumes
//! by sending it in `Last-Event-ID`.

use super::App;
use super::kv::header_text;
use super::query::Params;
use super::reply::Failure;
use crate::auth::Caller;
use crate::pipeline::operation;
use crate::service::watch::{CLUSTER_DIGITS, Format, Message, Watch};
use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Uri, header};
use axum::response::{IntoResponse, Response};
use mareedb_api::rest::{Changes, Decimal, Encoding, TextError};
use mareedb_api::v1::watch_request::Only;
use mareedb_api::{ApiError, v1};
use serde::Serialize;
use std::convert::Infallible;
use std::io::Write;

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

fn add_event(out: &mut Vec<u8>, name: &str, id: Option<(u64, &str)>, data: &impl Serialize) {
    // Neither step can fail: the documents contain only strings and numbers, and the output is in memory.
    let _ = match id {
        Some((revision, cluster)) => write!(out, "event: {name}\nid: {revision}@{cluster}\ndata: "),
        None => write!(out, "event: {name}\ndata: "),
    };
    let _ = serde_json::to_writer(&mut *out, data);
    out.extend_from_slice(b"\n\n");
}

/// Appends a change event, or nothing if that fails. `encode` writes each of `changes` into the empty list of `event`.
fn add_change_event<T>(
    out: &mut Vec<u8>,
    id: Option<(u64, &str)>,
    event: &Changes,
    changes: &[T],
    encode: impl Fn(&T, &mut Vec<u8>) -> Result<(), TextError>,
) -> Result<(), TextError> {
    let start = out.len();
    add_event(out, "change", id, event);
    let list_end = out.iter().rposition(|byte| *byte == b']').expect("the event has a list of changes");
    let end = out.split_off(list_end);
    for (at, change) in changes.iter().enumerate() {
        if at > 0 {
            out.push(b',');
        }
        encode(change, out).inspect_err(|_| out.truncate(start))?;
    }
    out.extend_from_slice(&end);
    Ok(())
}

/// Appends one event per revision in `message`, or a progress event if it has no changes.
fn add_events(
    out: &mut Vec<u8>,
    watch: &Watch,
    message: &Message,
    cluster: &str,
    encoding: Encoding,
) -> Result<(), ApiError> {
    let (more, stale) = (message.more, message.stale);
    if message.changes.is_empty() {
        let progress = Changes { revision: Decimal(message.revision), changes: Vec::new(), more, stale };
        add_event(out, "progress", Some((message.revision, cluster)), &progress);
    }
    for changes in message.changes.chunk_by(|one, next| one.revision == next.revision) {
        let revision = changes[0].revision.0;
        let not_text = |error: TextError| {
            ApiError::bad_request(error.to_string()).with_remedy(format!(
                "Resume without encoding=utf8 to get base64, or with from={revision} and no Last-Event-ID to skip \
                 this revision."
            ))
        };
        let event = Changes { revision: Decimal(revision), changes: Vec::new(), more, stale };
        // Only the last part of a revision advances the event ID.
        let id = (!more).then_some((revision, cluster));
        add_change_event(out, id, &event, changes, |change, out| watch.encode(change, Format::Json(encoding), out))
            .map_err(not_text)?;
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
    let (mut watch, encoding) = app.measure(&operation::WATCH, opened).await?;
    if encoding == Encoding::Utf8 {
        watch.reserve_for_text();
    }
    let mut cluster = app.router.cluster_id();
    cluster.truncate(CLUSTER_DIGITS);
    let first = (watch, cluster, format!("retry: {RETRY_MS}\n").into_bytes());
    let events = futures::stream::unfold(Some(first), move |state| async move {
        let (mut watch, cluster, mut out) = state?;
        let added = watch.next().await.and_then(|mut message| {
            if let Some(capacity) = message.capacity.take() {
                capacity.pass_to_next_frame();
            }
            add_events(&mut out, &watch, &message, &cluster, encoding)
        });
        if let Err(error) = &added {
            add_event(&mut out, "error", None, &error.to_body());
        }
        // The budget is charged only for the length.
        out.shrink_to_fit();
        Some((Ok::<_, Infallible>(out), added.is_ok().then(|| (watch, cluster, Vec::new()))))
    });
    // Prevent proxies such as nginx from buffering the events.
    let unbuffered = [("x-accel-buffering", "no")];
    Ok(([(header::CONTENT_TYPE, "text/event-stream")], unbuffered, Body::from_stream(events)).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_api::rest::Change;

    #[test]
    fn an_event_with_separately_encoded_changes_equals_the_whole_document() {
        let deletion = |key: &'static [u8]| v1::Change { revision: 7, key: key.into(), ..Default::default() };
        let encode = |change: &v1::Change, out: &mut Vec<u8>| {
            Change::from_proto(change, Encoding::Utf8).map(|change| serde_json::to_writer(out, &change).unwrap())
        };
        let changes = [deletion(b"a]"), deletion(b"b"), deletion(b"\xff")];
        let (mut joined, mut whole) = (Vec::new(), Vec::new());
        for (id, flag) in [(Some((7, "cluster")), false), (None, true)] {
            let mut event = Changes { revision: Decimal(7), changes: Vec::new(), more: flag, stale: flag };
            add_change_event(&mut joined, id, &event, &changes[..2], encode).unwrap();
            assert_eq!(add_change_event(&mut joined, id, &event, &changes, encode), Err(TextError::NotUtf8));
            event.changes = Change::all(&changes[..2], Encoding::Utf8).unwrap();
            add_event(&mut whole, "change", id, &event);
        }
        assert_eq!(String::from_utf8(joined), String::from_utf8(whole));
    }
}
