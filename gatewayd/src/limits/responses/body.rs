//! The body of an answer, which is written in pieces.

use super::capacity::{AnswerCapacity, AnswerKind};
use super::client::{CLIENT, Client, Connection, OpenRequest, UnwrittenPieces};
use super::no_capacity;
use super::watches::{Backlog, WatchBudget};
use crate::limits::byte_budget::ByteBudget;
use axum::body::Body;
use bytes::Bytes;
use http::HeaderMap;
use hyper::body::{Body as _, Frame, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use tokio::time::Instant;

/// Size of a piece over HTTP/2: one frame.
pub(super) const PIECE_BYTES: usize = 16 << 10;
/// Size of a piece over HTTP/1.1. Not larger, since a client that reads less than that within the limit is given up.
pub(super) const HTTP1_PIECE_BYTES: usize = 128 << 10;

/// The capacity that a piece holds.
pub(super) enum PieceCapacity {
    /// The piece is all of its answer.
    Whole(AnswerCapacity),
    /// The pieces of an answer share it, since each keeps the whole answer in memory.
    Shared(Arc<AnswerCapacity>),
}

impl PieceCapacity {
    fn get(&self) -> &AnswerCapacity {
        match self {
            PieceCapacity::Whole(capacity) => capacity,
            PieceCapacity::Shared(capacity) => capacity,
        }
    }

    pub(super) fn into_shared(self) -> Arc<AnswerCapacity> {
        match self {
            PieceCapacity::Whole(capacity) => Arc::new(capacity),
            PieceCapacity::Shared(capacity) => capacity,
        }
    }
}

/// A piece of an answer. hyper drops it once it is written or given up.
pub(super) struct Piece {
    pub(super) bytes: Bytes,
    /// Counts the pieces of a long answer over HTTP/2; `None`: the connection does.
    pub(super) unwritten: Option<Arc<UnwrittenPieces>>,
    pub(super) capacity: PieceCapacity,
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        if let Some(backlog) = &self.capacity.get().backlog {
            backlog.on_progress();
        }
        let connection = &self.capacity.get().connection.unwritten;
        let Some(unwritten) = &self.unwritten else {
            connection.on_written();
            return;
        };
        unwritten.on_written();
        if !unwritten.given_up.load(Ordering::Acquire) {
            connection.set_progress(Instant::now());
        }
    }
}

/// The body of an answer, with its capacity until it is written.
pub struct AnswerBody {
    pub(super) body: Body,
    /// `None`: it takes no capacity.
    pub(super) outgoing: Option<Outgoing>,
    _open_request: Option<OpenRequest>,
}

pub(super) struct Outgoing {
    pub(super) budget: Arc<ByteBudget>,
    pub(super) kind: AnswerKind,
    pub(super) connection: Arc<Connection>,
    http1: bool,
    /// Set for a watch.
    backlog: Option<Arc<Backlog>>,
    /// The pieces of a long answer over HTTP/2, once there is one.
    pub(super) unwritten: Option<Arc<UnwrittenPieces>>,
    /// Capacity for a body of known length, until it gives its data.
    pub(super) capacity: Option<AnswerCapacity>,
    pub(super) data_left: Option<Data>,
    /// Bytes that hyper has got.
    pub(super) given_bytes: usize,
    /// What follows them, once it is known: trailers or nothing.
    pub(super) end: Option<Option<Frame<Bytes>>>,
}

/// Data of the body that is still to be cut into pieces, with its capacity.
pub(super) struct Data {
    pub(super) bytes: Bytes,
    pub(super) capacity: PieceCapacity,
}

impl AnswerBody {
    /// A body that takes capacity. `None`: there is none for its known length. One of unknown length, as gRPC's, takes capacity as its data
    /// comes, and can still report a lack of it at its end.
    pub fn with_capacity(body: Body, budget: &Arc<ByteBudget>, kind: AnswerKind) -> Option<AnswerBody> {
        let exact = body.size_hint().exact();
        if exact == Some(0) {
            return Some(AnswerBody::small(body));
        }
        let client = CLIENT.try_with(|client| (client.connection.clone(), client.stream.is_none()));
        let (connection, http1) = client.unwrap_or_default();
        let mut capacity = None;
        if let Some(bytes) = exact {
            let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
            capacity = kind.take_capacity(budget, &connection, bytes);
            if capacity.is_none() {
                budget.count_refusal();
                return None;
            }
        }
        Some(AnswerBody {
            body,
            outgoing: Some(Outgoing {
                budget: budget.clone(),
                kind,
                connection,
                http1,
                backlog: None,
                unwritten: None,
                capacity,
                data_left: None,
                given_bytes: 0,
                end: None,
            }),
            _open_request: None,
        })
    }

    /// The messages of a watch, which take the budget of watches.
    pub fn of_watch(body: Body, budget: &WatchBudget) -> Option<AnswerBody> {
        let mut answer = AnswerBody::with_capacity(body, &budget.bytes, AnswerKind::Read)?;
        if let Some(outgoing) = &mut answer.outgoing {
            let backlog = budget.new_backlog(outgoing.connection.clone(), !outgoing.http1);
            let _ = CLIENT.try_with(|client| client.serve_watch(&backlog));
            outgoing.backlog = Some(backlog);
        }
        Some(answer)
    }

    /// A body so short that it takes no capacity.
    pub fn small(body: Body) -> AnswerBody {
        AnswerBody { body, outgoing: None, _open_request: None }
    }

    /// Counts the request as open until this body is dropped.
    pub fn for_request(mut self, open_request: Option<OpenRequest>) -> AnswerBody {
        self._open_request = open_request;
        self
    }
}

impl Outgoing {
    pub(super) fn next_piece(&mut self) -> Option<Bytes> {
        let mut data = self.data_left.take()?;
        let most = if self.http1 { HTTP1_PIECE_BYTES } else { PIECE_BYTES };
        let (bytes, capacity) = if data.bytes.len() <= most {
            (data.bytes, data.capacity)
        } else {
            let bytes = data.bytes.split_to(most);
            let capacity = data.capacity.into_shared();
            self.data_left = Some(Data { bytes: data.bytes, capacity: PieceCapacity::Shared(capacity.clone()) });
            (bytes, PieceCapacity::Shared(capacity))
        };
        self.given_bytes = self.given_bytes.saturating_add(bytes.len());
        let unwritten = self.count_piece();
        Some(Bytes::from_owner(Piece { bytes, unwritten, capacity }))
    }

    /// Counts a piece that hyper gets: for its stream, or for the connection. An answer of one piece, as most are, ends its stream with it,
    /// and costs nothing more.
    pub(super) fn count_piece(&mut self) -> Option<Arc<UnwrittenPieces>> {
        if self.http1 {
            self.connection.unwritten.on_given();
            return None;
        }
        let short = self.unwritten.is_none() && self.data_left.is_none() && self.given_bytes <= PIECE_BYTES;
        if short {
            let _ = CLIENT.try_with(Client::on_short_answer);
            return None;
        }
        let unwritten = self.unwritten.get_or_insert_with(|| {
            let unwritten = Arc::default();
            let _ = CLIENT.try_with(|client| client.watch(&unwritten));
            unwritten
        });
        unwritten.on_given();
        Some(unwritten.clone())
    }

    /// Takes data of the body; `false`: there is no capacity for it.
    pub(super) fn take_data(&mut self, data: Bytes) -> bool {
        if data.is_empty() {
            return true;
        }
        let capacity = self.capacity.take();
        let capacity = capacity.or_else(|| match &self.backlog {
            Some(backlog) => AnswerCapacity::of_watch(&self.budget, &self.connection, backlog, data.len()),
            None => self.kind.take_capacity(&self.budget, &self.connection, data.len()),
        });
        let Some(capacity) = capacity else {
            self.budget.count_refusal();
            return false;
        };
        self.data_left = Some(Data { bytes: data, capacity: PieceCapacity::Whole(capacity) });
        true
    }

    /// Ready when the answer may end. A long one waits until all pieces are written: a stream that has not ended can be reset alone.
    pub(super) fn poll_end(&self, context: &Context<'_>) -> Poll<()> {
        match &self.unwritten {
            Some(unwritten) => unwritten.poll_all_written(context),
            None => Poll::Ready(()),
        }
    }
}

impl hyper::body::Body for AnswerBody {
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
        if outgoing.given_bytes > 0 {
            // hyper asks for more when it has passed on what it had.
            let _ = CLIENT.try_with(Client::on_passed_on);
        }
        loop {
            if let Some(piece) = outgoing.next_piece() {
                return Poll::Ready(Some(Ok(Frame::data(piece))));
            }
            if outgoing.end.is_some() {
                ready!(outgoing.poll_end(context));
                return Poll::Ready(outgoing.end.take().flatten().map(Ok));
            }
            if let Some(backlog) = &outgoing.backlog {
                ready!(backlog.poll_room(context));
            }
            match ready!(Pin::new(&mut this.body).poll_frame(context)) {
                None => outgoing.end = Some(None),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => {
                        if !outgoing.take_data(data) {
                            this.body = Body::empty();
                            outgoing.end = Some(Some(Frame::trailers(refusal_trailers())));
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

/// The trailers of an answer over gRPC that was refused for want of capacity.
fn refusal_trailers() -> HeaderMap {
    let mut trailers = HeaderMap::new();
    // It has no bytes that a header cannot carry.
    let _ = no_capacity().to_status().add_header(&mut trailers);
    trailers
}
