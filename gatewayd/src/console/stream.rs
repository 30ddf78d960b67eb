//! Server-sent events: one state a second, made once and sent to all who look.

use super::Console;
use bytes::Bytes;
use futures::stream::{self, Stream};
use mareedb_api::{ApiError, ErrorCode};
use serde::Serialize;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Most streams of a node.
const VIEWERS_MAX: usize = 64;
/// Overviews between two histories, whose points are as far apart.
const OVERVIEWS_PER_HISTORY: u64 = 20;

/// A state that is older is made anew for somebody who begins to look.
const FRESH_FOR: Duration = Duration::from_millis(1_500);

/// What viewers are shown.
#[derive(Clone, Default)]
struct Shown {
    /// Number of the state; 0: there is none yet.
    number: u64,
    overview: Bytes,
    /// Number of the state with which the history came.
    history_number: u64,
    history: Bytes,
    made: Option<Instant>,
    /// The node stops.
    has_ended: bool,
}

impl Shown {
    /// Whether nobody has made states for a while, since nobody looked.
    fn is_old(&self) -> bool {
        self.made.is_none_or(|made| made.elapsed() >= FRESH_FOR)
    }
}

/// Everybody who looks at the cluster through this node. Who reads slowly misses states, and costs no memory.
#[derive(Default)]
pub(super) struct Viewers {
    shown: watch::Sender<Shown>,
    /// Held by who makes the next state.
    making: tokio::sync::Mutex<()>,
}

impl Viewers {
    pub(super) fn are_there(&self) -> bool {
        self.shown.receiver_count() > 0
    }

    pub(super) fn end(&self) {
        self.shown.send_modify(|shown| shown.has_ended = true);
    }
}

/// An event as it is sent.
fn event<T: Serialize>(name: &str, id: u64, document: &T) -> Bytes {
    let data = serde_json::to_string(document).unwrap_or_else(|error| {
        tracing::error!(%error, "the console has no document");
        "null".to_owned()
    });
    format!("event: {name}\nid: {id}\ndata: {data}\n\n").into()
}

impl Console {
    /// Makes the next state for all viewers; with `only_if_old` unless somebody else has just made one.
    pub(super) async fn show(&self, only_if_old: bool) {
        let _making = self.viewers.making.lock().await;
        if only_if_old && !self.viewers.shown.borrow().is_old() {
            return;
        }
        self.ask_jobs().await;
        let mut before = self.viewers.shown.borrow().clone();
        if before.is_old() {
            before.history = Bytes::new();
        }
        let number = before.number + 1;
        let is_due = number >= before.history_number + OVERVIEWS_PER_HISTORY;
        let mut next = Shown { number, ..before };
        if next.history.is_empty() || is_due {
            match self.history("").await {
                Ok(history) => {
                    next.history = event("history", number, &history);
                    next.history_number = number;
                }
                Err(error) => tracing::error!(%error, "the console has no history"),
            }
        }
        next.made = Some(Instant::now());
        next.overview = event("overview", number, &self.overview());
        self.viewers.shown.send_modify(|shown| {
            next.has_ended = shown.has_ended;
            *shown = next;
        });
    }

    /// The events for one viewer: first the last hour, then a state each second. `last_seen` is the id of the last event that it has got.
    ///
    /// # Errors
    /// OVERLOADED: too many look already.
    pub(crate) async fn events(
        self: &Arc<Console>,
        last_seen: Option<u64>,
    ) -> Result<impl Stream<Item = Result<Bytes, Infallible>> + use<>, ApiError> {
        let receiver = self.viewers.shown.subscribe();
        if self.viewers.shown.receiver_count() > VIEWERS_MAX {
            let what = format!("{VIEWERS_MAX} others look at the cluster through this node");
            let remedy = "Look through another node, or ask for /v1/cluster/overview every few seconds.";
            return Err(ApiError::new(ErrorCode::Overloaded, what).with_remedy(remedy));
        }
        let is_old = self.viewers.shown.borrow().is_old();
        if is_old {
            self.show(true).await;
        }
        // Of an earlier run of gatewayd it may be higher than any of this one.
        let now = self.viewers.shown.borrow().number;
        let seen = last_seen.filter(|seen| *seen <= now).unwrap_or(0);
        let first = (receiver, 0, seen);
        Ok(stream::unfold(first, next_events))
    }
}

/// The next events of a viewer that has got the state `seen`, and a history up to `history_seen`.
async fn next_events(
    (mut receiver, seen, history_seen): (watch::Receiver<Shown>, u64, u64),
) -> Option<(Result<Bytes, Infallible>, (watch::Receiver<Shown>, u64, u64))> {
    let is_new = |shown: &Shown| shown.has_ended || shown.number > seen;
    let shown = receiver.wait_for(is_new).await.ok()?.clone();
    if shown.has_ended {
        return None;
    }
    let events = if shown.history_number > history_seen {
        Bytes::from([shown.history, shown.overview].concat())
    } else {
        shown.overview
    };
    let history_seen = shown.history_number.max(history_seen);
    Some((Ok(events), (receiver, shown.number, history_seen)))
}
