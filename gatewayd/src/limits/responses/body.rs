//! A response body that is written in chunks.

use super::client::{CLIENT, Client, Connection, OpenRequest, UnwrittenChunks};
use super::kinds::{ResponseKind, SHORT_LEVEL};
use super::no_capacity;
use crate::limits::memory::{Backlog, Budget, Class, Holder, OVERHEAD_BYTES, Reservation};
use axum::body::Body;
use bytes::Bytes;
use http::HeaderMap;
use hyper::body::{Body as _, Frame, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use tokio::time::Instant;

/// Chunk size over HTTP/2, equal to one frame.
pub(super) const CHUNK_BYTES: usize = 16 << 10;
/// Chunk size over HTTP/1.1. It is no larger because a client that reads less than one chunk within the time limit is
/// disconnected.
pub(super) const HTTP1_CHUNK_BYTES: usize = 128 << 10;

/// A chunk of a response. hyper drops it once it is written or abandoned.
pub(super) struct Chunk {
    pub(super) bytes: Bytes,
    connection: Arc<Connection>,
    /// The chunk counter of a long HTTP/2 response, or `None` if the connection's counter is used.
    pub(super) unwritten: Option<Arc<UnwrittenChunks>>,
    /// All chunks of a frame share its memory, because each keeps the whole frame alive.
    capacity: Option<Arc<Reservation>>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        if let Some(capacity) = &self.capacity {
            capacity.on_progress();
        }
        let connection = &self.connection.unwritten;
        let Some(unwritten) = &self.unwritten else {
            connection.on_written();
            return;
        };
        unwritten.on_written();
        if !unwritten.is_reset.load(Ordering::Acquire) {
            connection.set_progress(Instant::now());
        }
    }
}

/// A response body that holds its capacity until it has been written.
pub struct ResponseBody {
    pub(super) body: Body,
    /// The accounting state, or `None` if the body needs no capacity.
    pub(super) outgoing: Option<Outgoing>,
    _open_request: Option<OpenRequest>,
}

pub(super) struct Outgoing {
    pub(super) budget: Arc<Budget>,
    pub(super) kind: ResponseKind,
    pub(super) connection: Arc<Connection>,
    http1: bool,
    chunk_bytes_max: usize,
    /// Set for a watch.
    backlog: Option<Arc<Backlog>>,
    /// The unwritten chunks of an HTTP/2 response, set once it turns out to be long.
    pub(super) unwritten: Option<Arc<UnwrittenChunks>>,
    /// Capacity reserved for a body of known length, held here until the body yields its data.
    pub(super) capacity: Option<Reservation>,
    pub(super) data_left: Option<Data>,
    /// Number of bytes handed to hyper.
    pub(super) yielded_bytes: usize,
    /// The end of the body, once known: either trailers or nothing.
    pub(super) end: Option<Option<Frame<Bytes>>>,
    /// Returns the frame that ends the body if there is no capacity for its data.
    rejection: fn() -> Frame<Bytes>,
}

/// Body data that has yet to be split into chunks, with its capacity.
pub(super) struct Data {
    pub(super) bytes: Bytes,
    capacity: Option<Arc<Reservation>>,
}

impl ResponseBody {
    /// Wraps a body and charges it to the budget. Returns `None` if its length is known and does not fit. A body of
    /// unknown length, as in gRPC, reserves memory as its data arrives and can still report a failure in its trailers.
    pub(crate) fn new(body: Body, budget: &Arc<Budget>, kind: ResponseKind) -> Option<ResponseBody> {
        match body.size_hint().exact() {
            Some(0) => Some(ResponseBody::small(body)),
            Some(bytes) => {
                let capacity = budget.try_response(kind, usize::try_from(bytes).unwrap_or(usize::MAX));
                if capacity.is_none() {
                    budget.count_rejected_response();
                }
                Some(ResponseBody::reserved(body, budget, capacity?))
            }
            None if kind == ResponseKind::Watch => Some(ResponseBody::evictable(body, budget, Holder::WatchStream)),
            None => Some(ResponseBody::charged(body, budget, kind, None)),
        }
    }

    /// Wraps a body with a single data frame, for which `capacity` has been reserved.
    pub(crate) fn reserved(body: Body, budget: &Arc<Budget>, capacity: Reservation) -> ResponseBody {
        ResponseBody::charged(body, budget, ResponseKind::Read, Some(capacity))
    }

    /// Wraps a body whose frames hold their own memory, so that only its client's progress is monitored.
    pub(crate) fn streamed(body: Body, budget: &Arc<Budget>) -> ResponseBody {
        ResponseBody::charged(body, budget, ResponseKind::Streamed, None)
    }

    /// Wraps the messages of an etcd stream, which must never be reset.
    pub(crate) fn for_etcd_stream(body: Body, budget: &Arc<Budget>) -> ResponseBody {
        ResponseBody::evictable(body, budget, Holder::EtcdStream)
    }

    fn charged(body: Body, budget: &Arc<Budget>, kind: ResponseKind, capacity: Option<Reservation>) -> ResponseBody {
        let client = CLIENT.try_with(|client| (client.connection.clone(), client.stream.is_none()));
        let (connection, http1) = client.unwrap_or_default();
        ResponseBody {
            body,
            outgoing: Some(Outgoing {
                budget: budget.clone(),
                kind,
                connection,
                http1,
                backlog: None,
                chunk_bytes_max: if http1 { HTTP1_CHUNK_BYTES } else { CHUNK_BYTES },
                unwritten: None,
                capacity,
                data_left: None,
                yielded_bytes: 0,
                end: None,
                rejection: || Frame::trailers(rejection_trailers()),
            }),
            _open_request: None,
        }
    }

    fn evictable(body: Body, budget: &Arc<Budget>, over_http2: Holder) -> ResponseBody {
        let mut response = ResponseBody::charged(body, budget, ResponseKind::Watch, None);
        if let Some(outgoing) = &mut response.outgoing {
            let holder = if outgoing.http1 { Holder::WatchConnection } else { over_http2 };
            let backlog = budget.new_backlog(Class::Events, outgoing.connection.clone(), holder);
            let _ = CLIENT.try_with(|client| client.serve_watch(&backlog));
            outgoing.backlog = Some(backlog);
        }
        response
    }

    /// Wraps a body that is too short to be charged to the budget.
    pub fn small(body: Body) -> ResponseBody {
        ResponseBody { body, outgoing: None, _open_request: None }
    }

    /// Replaces the frame that ends this body if there is no capacity for its data.
    pub(crate) fn with_rejection(mut self, rejection: fn() -> Frame<Bytes>) -> ResponseBody {
        if let Some(outgoing) = &mut self.outgoing {
            outgoing.rejection = rejection;
        }
        self
    }

    /// Sends each message as one HTTP/1.1 chunk, for clients that parse every chunk as a document.
    pub(crate) fn with_whole_messages(mut self) -> ResponseBody {
        if let Some(outgoing) = self.outgoing.as_mut().filter(|outgoing| outgoing.http1) {
            outgoing.chunk_bytes_max = usize::MAX;
        }
        self
    }

    /// Counts the request as open until this body is dropped.
    pub fn for_request(mut self, open_request: Option<OpenRequest>) -> ResponseBody {
        self._open_request = open_request;
        self
    }
}

impl Outgoing {
    pub(super) fn next_chunk(&mut self) -> Option<Bytes> {
        let Data { mut bytes, capacity } = self.data_left.take()?;
        if bytes.len() > self.chunk_bytes_max {
            self.data_left = Some(Data { bytes: bytes.split_off(self.chunk_bytes_max), capacity: capacity.clone() });
        }
        self.yielded_bytes = self.yielded_bytes.saturating_add(bytes.len());
        let unwritten = self.count_chunk();
        Some(Bytes::from_owner(Chunk { bytes, connection: self.connection.clone(), unwritten, capacity }))
    }

    /// Counts a chunk handed to hyper against its stream or its connection. Most responses are a single chunk that ends
    /// the stream, and need no counter of their own.
    pub(super) fn count_chunk(&mut self) -> Option<Arc<UnwrittenChunks>> {
        if self.http1 {
            self.connection.unwritten.on_queued();
            return None;
        }
        let short = self.unwritten.is_none() && self.data_left.is_none() && self.yielded_bytes <= CHUNK_BYTES;
        if short {
            let _ = CLIENT.try_with(Client::on_short_response);
            return None;
        }
        let unwritten = self.unwritten.get_or_insert_with(|| {
            let unwritten = Arc::default();
            let _ = CLIENT.try_with(|client| client.track(&unwritten));
            unwritten
        });
        unwritten.on_queued();
        Some(unwritten.clone())
    }

    /// Buffers data from the body. Returns `false` if there is no capacity for it.
    pub(super) fn buffer_data(&mut self, data: Bytes) -> bool {
        if data.is_empty() {
            return true;
        }
        let capacity = if self.kind == ResponseKind::Streamed {
            None
        } else {
            let Some(capacity) = self.reserve(data.len()) else { return false };
            Some(Arc::new(capacity))
        };
        self.data_left = Some(Data { bytes: data, capacity });
        true
    }

    /// Returns the memory of a data frame, which its producer has usually reserved.
    fn reserve(&mut self, bytes: usize) -> Option<Reservation> {
        let passed = self.capacity.take().or_else(|| CLIENT.try_with(|client| client.next_frame.take()).ok()?);
        if let Some(backlog) = &self.backlog {
            // A message without events, or of a call other than a watch, has not waited for memory.
            let capacity =
                passed.or_else(|| self.budget.try_reserve(Class::Events, bytes + OVERHEAD_BYTES, SHORT_LEVEL))?;
            capacity.fit_message(bytes);
            return Some(capacity.into_backlog(backlog));
        }
        let capacity = passed.or_else(|| self.budget.try_response(self.kind, bytes));
        if capacity.is_none() {
            self.budget.count_rejected_response();
        }
        Some(capacity?.into_response(bytes))
    }

    /// Polls whether the response may end. A long response waits until all chunks are written, because only an open
    /// stream can be reset without closing the connection.
    pub(super) fn poll_end(&self, context: &Context<'_>) -> Poll<()> {
        match &self.unwritten {
            Some(unwritten) => unwritten.poll_all_written(context),
            None => Poll::Ready(()),
        }
    }
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        let Some(outgoing) = &mut this.outgoing else {
            return Pin::new(&mut this.body).poll_frame(context);
        };
        if outgoing.yielded_bytes > 0 {
            // hyper polls again only after it has passed on the previous chunk.
            let _ = CLIENT.try_with(Client::on_passed_on);
        }
        loop {
            if let Some(chunk) = outgoing.next_chunk() {
                return Poll::Ready(Some(Ok(Frame::data(chunk))));
            }
            if outgoing.end.is_some() {
                ready!(outgoing.poll_end(context));
                return Poll::Ready(outgoing.end.take().flatten().map(Ok));
            }
            if let Some(backlog) = &outgoing.backlog {
                ready!(backlog.poll_capacity(context));
            }
            match ready!(Pin::new(&mut this.body).poll_frame(context)) {
                None => outgoing.end = Some(None),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => {
                        if !outgoing.buffer_data(data) {
                            this.body = Body::empty();
                            outgoing.end = Some(Some((outgoing.rejection)()));
                        }
                    }
                    Err(trailers) => outgoing.end = Some(Some(trailers)),
                },
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        let ended = match &self.outgoing {
            None => true,
            Some(outgoing) => outgoing.data_left.is_none() && outgoing.end.is_none() && outgoing.unwritten.is_none(),
        };
        ended && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let data_left = self.outgoing.as_ref().and_then(|outgoing| outgoing.data_left.as_ref());
        let data_left = data_left.map_or(0, |data| data.bytes.len() as u64);
        let hint = self.body.size_hint();
        match hint.exact() {
            Some(bytes) => SizeHint::with_exact(bytes + data_left),
            None => hint,
        }
    }
}

/// Returns the trailers for a gRPC response that was rejected for lack of capacity.
fn rejection_trailers() -> HeaderMap {
    let mut trailers = HeaderMap::new();
    // This cannot fail, because the status contains only bytes that are valid in a header.
    let _ = no_capacity().to_status().add_header(&mut trailers);
    trailers
}
