//! Watches that fail over to another node and resume from the last complete revision.

use crate::connection::{SharedChannel, jitter};
use crate::{Client, Connection, Error, List, Repeat, v1};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Streaming;

/// The progress interval that a node uses if `progress_ms` is 0.
const DEFAULT_PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Grace period for an overdue progress notification, after which the watch switches nodes.
const PROGRESS_GRACE: Duration = Duration::from_secs(5);
/// Time for which the watch keeps reading from a stale node before it switches to the next.
const STALE_GRACE: Duration = Duration::from_secs(1);
/// Delay before a closed stream is reopened.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);

/// An event from a watch.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// All matching changes of one revision, in key order.
    Changes {
        /// The revision.
        revision: u64,
        /// The changes; never empty.
        changes: Vec<v1::Change>,
    },
    /// All matching changes up to this revision have been delivered.
    Progress(u64),
    /// No up-to-date node is responding, so changes may be delayed. The watch keeps retrying and misses no change.
    Interrupted(String),
}

struct Stream {
    messages: Streaming<v1::WatchResponse>,
    _channel: SharedChannel,
    /// Index of the stream's endpoint.
    at: usize,
    /// Time at which the stream is abandoned if no message arrives.
    deadline: Instant,
    is_stale: bool,
}

/// A stream of changes to a set of keys. Dropping it cancels the watch.
pub struct Watch {
    connection: Connection,
    /// The request, updated with the revision and cluster id to resume from.
    request: v1::WatchRequest,
    stream: Option<Stream>,
    /// Buffered changes of a revision that spans several messages.
    parts: Vec<v1::Change>,
    ready: VecDeque<Event>,
}

impl Client {
    /// Watches `range` for changes from now on.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails.
    pub async fn watch(&self, range: v1::KeyRange) -> Result<Watch, Error> {
        self.watch_by(v1::WatchRequest { ranges: vec![range], ..v1::WatchRequest::default() }).await
    }

    /// Starts a watch with custom options, such as several ranges, a start revision or previous items.
    ///
    /// # Errors
    /// Returns `REVISION_COMPACTED` if the revision is no longer retained, or another [`Error`] if the request fails.
    pub async fn watch_by(&self, request: v1::WatchRequest) -> Result<Watch, Error> {
        let mut watch = Watch {
            connection: self.connection.clone(),
            request,
            stream: None,
            parts: Vec::new(),
            ready: VecDeque::new(),
        };
        watch.open().await?;
        Ok(watch)
    }

    /// Reads `range` and watches it from the same revision, so that no change is missed or duplicated.
    ///
    /// # Errors
    /// Returns an [`Error`] if the request fails.
    pub async fn list_and_watch(&self, range: v1::KeyRange) -> Result<(List, Watch), Error> {
        // Start the watch first, so that the list's revision belongs to the watched cluster and is a valid starting
        // point.
        let watch = self.watch(range.clone()).await?;
        let request = v1::RangeRequest { revision: watch.revision(), ..crate::kv::range_request(&range)? };
        Ok((self.list_by(request).await?, watch))
    }
}

impl Watch {
    /// Returns the revision up to which all changes have been delivered.
    pub fn revision(&self) -> u64 {
        let next = self.ready.iter().find_map(|event| match event {
            Event::Changes { revision, .. } => Some(revision - 1),
            _ => None,
        });
        next.unwrap_or(self.request.from_revision)
    }

    /// Returns the id of the cluster that the revisions belong to.
    pub fn cluster_id(&self) -> &str {
        &self.request.cluster_id
    }

    async fn open(&mut self) -> Result<(), Error> {
        let opened = self.connection.call_with(Repeat::Read, Some(Duration::ZERO), |channel, timeout_ms| {
            let request = v1::WatchRequest { timeout_ms, ..self.request.clone() };
            async move {
                let mut messages = Connection::kv(channel).watch(request).await?.into_inner();
                let first = messages
                    .message()
                    .await?
                    .ok_or_else(|| tonic::Status::unavailable("the watch stream closed before its first message"))?;
                Ok((first, messages))
            }
        });
        let ((mut first, messages), shared, at) = opened.await?;
        (self.request.cluster_id, self.request.from_unix_ms) = (std::mem::take(&mut first.cluster_id), 0);
        self.parts.clear();
        self.stream = Some(Stream { messages, _channel: shared, at, deadline: Instant::now(), is_stale: false });
        self.handle_message(first, false);
        Ok(())
    }

    fn handle_message(&mut self, message: v1::WatchResponse, report_progress: bool) {
        self.request.from_revision = self.request.from_revision.max(message.revision);
        self.parts.extend(message.changes);
        if !message.more {
            if self.parts.is_empty() && report_progress && !message.stale {
                self.ready.push_back(Event::Progress(message.revision));
            }
            for change in self.parts.drain(..) {
                match self.ready.back_mut() {
                    Some(Event::Changes { revision, changes }) if *revision == change.revision => changes.push(change),
                    _ => self.ready.push_back(Event::Changes { revision: change.revision, changes: vec![change] }),
                }
            }
        }
        let Some(stream) = &mut self.stream else {
            return;
        };
        let progress = if self.request.progress_ms == 0 {
            DEFAULT_PROGRESS_INTERVAL
        } else {
            Duration::from_millis(self.request.progress_ms)
        };
        let was_stale = std::mem::replace(&mut stream.is_stale, message.stale);
        if !message.stale || self.connection.endpoints().len() == 1 {
            stream.deadline = Instant::now() + progress + PROGRESS_GRACE;
        } else if !was_stale {
            stream.deadline = Instant::now() + STALE_GRACE;
        }
        if message.stale && !was_stale {
            let endpoint = self.connection.endpoints().nth(stream.at).unwrap_or_default();
            self.ready.push_back(Event::Interrupted(format!("{endpoint} is not up to date")));
        }
    }

    /// Waits for the next event. This method is cancel safe: dropping the future loses no event.
    ///
    /// # Errors
    /// Returns an error if the watch cannot continue. After `REVISION_COMPACTED`, list the keys again and start a new
    /// watch from that revision.
    pub async fn next(&mut self) -> Result<Event, Error> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Ok(event);
            }
            let Some(stream) = &mut self.stream else {
                sleep(jitter(RECONNECT_DELAY)).await;
                match self.open().await {
                    Err(error) if error.is_temporary() => {
                        return Ok(Event::Interrupted(error.to_string()));
                    }
                    opened => opened?,
                }
                continue;
            };
            match timeout_at(stream.deadline, stream.messages.message()).await {
                Ok(Ok(Some(message))) => {
                    self.handle_message(message, true);
                    continue;
                }
                Ok(Err(status)) => {
                    let error =
                        Error::from_status(self.connection.endpoints().nth(stream.at).unwrap_or_default(), &status);
                    // A broken stream can report any gRPC code, so only API errors are treated as permanent.
                    if matches!(&error, Error::Api(_)) && !error.is_temporary() {
                        self.stream = None;
                        return Err(error);
                    }
                }
                Ok(Ok(None)) | Err(_) => {}
            }
            self.connection.advance_past(stream.at);
            self.stream = None;
        }
    }

    /// Waits for the next revision with matching changes and returns them.
    ///
    /// # Errors
    /// Returns the same errors as [`Watch::next`].
    pub async fn changes(&mut self) -> Result<Vec<v1::Change>, Error> {
        loop {
            if let Event::Changes { changes, .. } = self.next().await? {
                return Ok(changes);
            }
        }
    }
}
