//! A watch that goes on at another node, from the last whole revision that it has got.

use crate::connection::{SharedChannel, jitter};
use crate::{Client, Connection, Error, List, Repeat, v1};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Streaming;

/// What a node takes for `progress_ms` 0.
const PROGRESS: Duration = Duration::from_secs(10);
/// A node whose progress is so late is left.
const PROGRESS_LATE: Duration = Duration::from_secs(5);
/// So long a node that is not up to date may tell what it has, before the next one is asked.
const STALE_STAY: Duration = Duration::from_secs(1);
/// The pause before a stream that has ended is opened anew.
const PAUSE: Duration = Duration::from_millis(20);

/// What a watch tells.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// All wanted changes of one revision, in key order.
    Changes {
        /// The revision.
        revision: u64,
        /// One at least.
        changes: Vec<v1::Change>,
    },
    /// No other change up to this revision is wanted.
    Progress(u64),
    /// No node that is up to date answers: changes may come late. The watch goes on trying, and misses none.
    Interrupted(String),
}

struct Stream {
    messages: Streaming<v1::WatchResponse>,
    _channel: SharedChannel,
    /// Index of its endpoint.
    at: usize,
    /// When it is given up without a message.
    until: Instant,
    is_stale: bool,
}

/// A watch. It ends when it is dropped.
pub struct Watch {
    connection: Connection,
    /// With the revision and cluster to go on from.
    request: v1::WatchRequest,
    stream: Option<Stream>,
    /// The first changes of a revision that takes several messages.
    parts: Vec<v1::Change>,
    ready: VecDeque<Event>,
}

impl Client {
    /// Watches some keys from now on.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn watch(&self, range: v1::KeyRange) -> Result<Watch, Error> {
        self.watch_by(v1::WatchRequest { ranges: vec![range], ..v1::WatchRequest::default() }).await
    }

    /// Watches in any way: several ranges, from a revision, with previous items.
    ///
    /// # Errors
    /// See [`Error`]; `REVISION_COMPACTED` if the revision is no longer kept.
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

    /// Reads a range, and watches it from there: nothing is missed, and nothing comes twice.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn list_and_watch(&self, range: v1::KeyRange) -> Result<(List, Watch), Error> {
        // First, since the list then has a revision of the cluster that this names, and one that can be watched from.
        let watch = self.watch(range.clone()).await?;
        let request = v1::RangeRequest { revision: watch.revision(), ..crate::kv::range_request(&range)? };
        Ok((self.list_by(request).await?, watch))
    }
}

impl Watch {
    /// The revision up to which all changes have been returned.
    pub fn revision(&self) -> u64 {
        let next = self.ready.iter().find_map(|event| match event {
            Event::Changes { revision, .. } => Some(revision - 1),
            _ => None,
        });
        next.unwrap_or(self.request.from_revision)
    }

    /// The cluster whose revisions these are.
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
                    .ok_or_else(|| tonic::Status::unavailable("the watch has ended at once"))?;
                Ok((first, messages))
            }
        });
        let ((mut first, messages), shared, at) = opened.await?;
        (self.request.cluster_id, self.request.from_unix_ms) = (std::mem::take(&mut first.cluster_id), 0);
        self.parts.clear();
        self.stream = Some(Stream { messages, _channel: shared, at, until: Instant::now(), is_stale: false });
        self.take(first, false);
        Ok(())
    }

    fn take(&mut self, message: v1::WatchResponse, tells_progress: bool) {
        self.request.from_revision = self.request.from_revision.max(message.revision);
        self.parts.extend(message.changes);
        if !message.more {
            if self.parts.is_empty() && tells_progress && !message.stale {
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
        let progress =
            if self.request.progress_ms == 0 { PROGRESS } else { Duration::from_millis(self.request.progress_ms) };
        let was_stale = std::mem::replace(&mut stream.is_stale, message.stale);
        if !message.stale || self.connection.endpoints().len() == 1 {
            stream.until = Instant::now() + progress + PROGRESS_LATE;
        } else if !was_stale {
            stream.until = Instant::now() + STALE_STAY;
        }
        if message.stale && !was_stale {
            let endpoint = self.connection.endpoints().nth(stream.at).unwrap_or_default();
            self.ready.push_back(Event::Interrupted(format!("{endpoint} is not up to date")));
        }
    }

    /// Waits for the next event. The future may be dropped at any moment: nothing is lost.
    ///
    /// # Errors
    /// The watch cannot go on. After `REVISION_COMPACTED` list the keys anew, and watch from there.
    pub async fn next(&mut self) -> Result<Event, Error> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Ok(event);
            }
            let Some(stream) = &mut self.stream else {
                sleep(jitter(PAUSE)).await;
                match self.open().await {
                    Err(error) if error.is_temporary() => {
                        return Ok(Event::Interrupted(error.to_string()));
                    }
                    opened => opened?,
                }
                continue;
            };
            match timeout_at(stream.until, stream.messages.message()).await {
                Ok(Ok(Some(message))) => {
                    self.take(message, true);
                    continue;
                }
                Ok(Err(status)) => {
                    let error =
                        Error::from_status(self.connection.endpoints().nth(stream.at).unwrap_or_default(), &status);
                    // A stream that breaks may have any code of gRPC.
                    if matches!(&error, Error::Api(_)) && !error.is_temporary() {
                        self.stream = None;
                        return Err(error);
                    }
                }
                Ok(Ok(None)) | Err(_) => {}
            }
            self.connection.leave(stream.at);
            self.stream = None;
        }
    }

    /// Waits for the changes of the next revision that has any.
    ///
    /// # Errors
    /// As [`Watch::next`].
    pub async fn changes(&mut self) -> Result<Vec<v1::Change>, Error> {
        loop {
            if let Event::Changes { changes, .. } = self.next().await? {
                return Ok(changes);
            }
        }
    }
}
