//! Streams the console's state as server-sent events. One update is built per second and shared by all viewers.

use super::Console;
use crate::router::redaction::{Redact, Visibility};
use bytes::Bytes;
use futures::stream::{self, Stream};
use mareedb_api::{ApiError, ErrorCode};
use serde::Serialize;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Maximum number of concurrent streams per node.
const VIEWERS_MAX: usize = 64;
/// Number of overviews between history updates. It matches the spacing of the history's points.
const OVERVIEWS_PER_HISTORY: u64 = 20;

/// An update older than this is rebuilt when a viewer connects.
const FRESH_FOR: Duration = Duration::from_millis(1_500);

/// An encoded event in full, and as the public may see it.
type Event = [Bytes; 2];

/// The state published to viewers.
#[derive(Clone, Default)]
struct Update {
    /// Sequence number of the update, or 0 before the first one.
    number: u64,
    overview: Event,
    /// Sequence number of the update that last refreshed the history.
    history_number: u64,
    history: Event,
    built_at: Option<Instant>,
    /// Whether the node is shutting down.
    is_closed: bool,
}

impl Update {
    /// Returns whether the update is out of date, which happens while there are no viewers.
    fn is_stale(&self) -> bool {
        self.built_at.is_none_or(|built_at| built_at.elapsed() >= FRESH_FOR)
    }
}

/// The clients that stream the console from this node. A slow reader skips updates instead of having them buffered.
#[derive(Default)]
pub(super) struct Viewers {
    latest: watch::Sender<Update>,
    /// Held while the next update is being built.
    build_lock: tokio::sync::Mutex<()>,
}

impl Viewers {
    pub(super) fn any_connected(&self) -> bool {
        self.latest.receiver_count() > 0
    }

    pub(super) fn close(&self) {
        self.latest.send_modify(|update| update.is_closed = true);
    }
}

/// Encodes a server-sent event.
fn event<T: Serialize + Redact>(name: &str, id: u64, mut document: T) -> Event {
    [Visibility::Everything, Visibility::Public].map(|visibility| {
        document.redact(visibility);
        let data = serde_json::to_string(&document).unwrap_or_else(|error| {
            tracing::error!(%error, "failed to serialise a console event");
            "null".to_owned()
        });
        format!("event: {name}\nid: {id}\ndata: {data}\n\n").into()
    })
}

impl Console {
    /// Builds and publishes the next update. With `only_if_stale`, does nothing if another task has just published one.
    pub(super) async fn publish(&self, only_if_stale: bool) {
        let _guard = self.viewers.build_lock.lock().await;
        if only_if_stale && !self.viewers.latest.borrow().is_stale() {
            return;
        }
        self.refresh_jobs().await;
        let mut before = self.viewers.latest.borrow().clone();
        if before.is_stale() {
            before.history = Event::default();
        }
        let number = before.number + 1;
        let is_due = number >= before.history_number + OVERVIEWS_PER_HISTORY;
        let mut next = Update { number, ..before };
        if next.history[0].is_empty() || is_due {
            match self.history("").await {
                Ok(history) => {
                    next.history = event("history", number, history);
                    next.history_number = number;
                }
                Err(error) => tracing::error!(%error, "failed to build the console history"),
            }
        }
        next.built_at = Some(Instant::now());
        next.overview = event("overview", number, self.overview());
        self.viewers.latest.send_modify(|update| {
            next.is_closed = update.is_closed;
            *update = next;
        });
    }

    /// Returns the event stream for one viewer: the last hour of history, then one update per second. `last_seen` is
    /// the id of the last event that the viewer received.
    ///
    /// # Errors
    /// Returns `OVERLOADED` if the node already has the maximum number of viewers.
    pub(crate) async fn events(
        self: &Arc<Console>,
        last_seen: Option<u64>,
        is_public: bool,
    ) -> Result<impl Stream<Item = Result<Bytes, Infallible>> + use<>, ApiError> {
        let receiver = self.viewers.latest.subscribe();
        if self.viewers.latest.receiver_count() > VIEWERS_MAX {
            let message = format!("this node has reached its limit of {VIEWERS_MAX} console streams");
            let remedy = "Connect to another node, or poll /v1/cluster/overview every few seconds.";
            return Err(ApiError::new(ErrorCode::Overloaded, message).with_remedy(remedy));
        }
        let is_stale = self.viewers.latest.borrow().is_stale();
        if is_stale {
            self.publish(true).await;
        }
        // An id from before a gatewayd restart may be higher than the current one.
        let now = self.viewers.latest.borrow().number;
        let seen = last_seen.filter(|seen| *seen <= now).unwrap_or(0);
        let first = (receiver, 0, seen);
        Ok(stream::unfold(first, move |state| next_events(state, usize::from(is_public))))
    }
}

/// Waits for the next events for a viewer that has received update `seen` and the history as of update `history_seen`.
async fn next_events(
    (mut receiver, seen, history_seen): (watch::Receiver<Update>, u64, u64),
    form: usize,
) -> Option<(Result<Bytes, Infallible>, (watch::Receiver<Update>, u64, u64))> {
    let is_new = |update: &Update| update.is_closed || update.number > seen;
    let update = receiver.wait_for(is_new).await.ok()?.clone();
    if update.is_closed {
        return None;
    }
    let events = if update.history_number > history_seen {
        Bytes::from([&update.history[form][..], &update.overview[form]].concat())
    } else {
        update.overview[form].clone()
    };
    let history_seen = update.history_number.max(history_seen);
    Some((Ok(events), (receiver, update.number, history_seen)))
}
