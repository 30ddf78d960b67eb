//! Serves the calls that have no deadline: streams, and the calls that wait for a lock or an election. They are not
//! shed under overload, and they end with `Unavailable` when the node stops, so that clients resume on another node.

use super::calls::{Messages, StreamHandler, UnaryHandler};
use super::decoder::Decoder;
use super::format::{Reply, http_status};
use super::measurement::{Measurement, measure};
use super::{Exchange, Format, Response};
use crate::auth::Caller;
use crate::grpc::PREFIX_BYTES;
use crate::limits::memory::{Budget, OVERHEAD_BYTES, Reservation};
use crate::limits::requests::timed_out;
use crate::limits::responses::ResponseBody;
use crate::limits::shutdown::Phase;
use crate::pipeline::Admitted;
use crate::router::Router;
use crate::service::etcd::{EtcdError, Part};
use crate::when_woken::WhenWoken;
use axum::body::Body;
use axum::extract::Request;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use http::StatusCode;
use http_body_util::BodyExt;
use hyper::body::Frame;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::Code;

/// gRPC messages that are ready together are joined until they reach this size.
const BATCH_BYTES: usize = 8 << 10;

impl Exchange<'_> {
    /// Returns a future that holds the memory of the call's state, and that resolves when the call must end.
    fn interruption(&self, admitted: Admitted) -> BoxFuture<'static, EtcdError> {
        let (service, needs_leader) = (self.api.service.clone(), self.needs_leader);
        let mut phase = self.api.router.shutdown.watch();
        Box::pin(async move {
            let _admitted = admitted;
            tokio::select! {
                // The text must differ from `no leader`, after which Go clients do not resume their watches.
                _ = phase.wait_for(|phase| *phase == Phase::Stopping) => {
                    EtcdError::Other(Code::Unavailable, "etcdserver: server stopped".into())
                }
                () = service.leader_lost(), if needs_leader => EtcdError::NoLeader,
            }
        })
    }

    pub(super) async fn waiting(
        &self,
        handler: UnaryHandler,
        request: Request,
        admitted: Admitted,
    ) -> Result<Response, EtcdError> {
        let response = async {
            let (message, _) = self.read_message(request).await?;
            self.check().await?;
            let deadline = self.deadlines.execution(Instant::now());
            let reply = tokio::select! {
                biased;
                reply = handler(&self.api.service, &self.auth.caller, message, deadline) => reply?,
                error = self.interruption(admitted) => return Err(error),
            };
            Ok(self.response(self.encode(reply.message).await?))
        };
        measure(&self.api.router, self.call, response).await
    }

    pub(super) async fn stream(
        &self,
        handler: StreamHandler,
        mut request: Request,
        admitted: Admitted,
    ) -> Result<Response, EtcdError> {
        let (router, format) = (&self.api.router, self.format);
        let (interruption, decoder) = (self.interruption(admitted), self.decoder(&mut request));
        let requests = Requests {
            body: request.into_body(),
            decoder,
            budget: router.memory.clone(),
            capacity: None,
            message_timeout: Duration::from_millis(router.config.limits.timeout_ms_max),
        };
        let requests = stream::try_unfold(Box::new(requests), |mut requests| async move {
            Ok(requests.next().await?.map(|message| (message, requests)))
        });
        let replies = match self.check().await {
            Ok(()) => handler(
                self.api.service.clone(),
                self.auth.caller.clone(),
                WhenWoken::new(requests.fuse().boxed()).boxed(),
            ),
            // In JSON, the error of a stream has its own form.
            Err(error) => stream::iter([Err(error)]).boxed(),
        };
        let mut replies = Replies {
            format,
            method: self.call.method,
            caller: self.auth.caller.clone(),
            encoded: Vec::new(),
            capacity: None,
            state: State::Open { replies, interruption: WhenWoken::new(interruption) },
            measurement: Measurement::start(router.clone(), self.call),
        };
        let mut status = StatusCode::OK;
        if format == Format::Json {
            // An immediate error determines the HTTP status. Patroni would otherwise conclude that its lease is lost.
            poll_fn(|context| replies.poll_encode(context)).await;
            if let State::Ending(Err(error)) = &replies.state {
                status = http_status(error.code());
            }
        }
        let body = ResponseBody::for_etcd_stream(Body::new(replies), &router.memory);
        let body = body.with_whole_messages().with_rejection(match format {
            Format::Grpc => || Format::Grpc.last_frame(Err(out_of_memory())),
            Format::Json => || Format::Json.last_frame(Err(out_of_memory())),
        });
        Ok(format.response(status, body))
    }
}

/// Returns the error for a stream that exceeds a limit of this node. Clients resume only after this code.
pub(super) fn out_of_memory() -> EtcdError {
    EtcdError::Other(Code::Unavailable, EtcdError::TooManyRequests.to_string())
}

/// The requests of a stream. Only the bytes that are buffered at a time hold capacity.
struct Requests {
    body: Body,
    decoder: Decoder,
    budget: Arc<Budget>,
    capacity: Option<Reservation>,
    /// The time for which an incomplete message may hold capacity.
    message_timeout: Duration,
}

impl Requests {
    /// Returns the next request, or `None` once the client has closed its side of the stream.
    async fn next(&mut self) -> Result<Option<Bytes>, EtcdError> {
        if let Some(message) = self.decode().await? {
            return Ok(Some(message));
        }
        self.decoder.shrink();
        self.charge(0)?;
        let mut deadline = None;
        while let Some(frame) = self.next_frame(&mut deadline).await? {
            self.decoder.push(&frame.into_data().unwrap_or_default());
            self.charge(0)?;
            if let Some(message) = self.decode().await? {
                return Ok(Some(message));
            }
        }
        self.decoder.finish()?;
        Ok(None)
    }

    /// Waits for more of the body. A message gets its `deadline` when it starts to hold capacity.
    async fn next_frame(&mut self, deadline: &mut Option<Instant>) -> Result<Option<Frame<Bytes>>, EtcdError> {
        let frame = if self.decoder.buffered_bytes() > OVERHEAD_BYTES {
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + self.message_timeout);
            let frame = timeout_at(deadline, self.body.frame()).await;
            frame.map_err(|_| EtcdError::Other(Code::Unavailable, timed_out().message))?
        } else {
            self.body.frame().await
        };
        // The body fails when the client resets the stream or disconnects, which alerts must not count as an error.
        frame.transpose().map_err(|error| EtcdError::Other(Code::Cancelled, error.to_string()))
    }

    /// Returns the next buffered message, and charges for it if decompression has made it larger than the buffer.
    async fn decode(&mut self) -> Result<Option<Bytes>, EtcdError> {
        let charged = self.decoder.buffered_bytes().max(OVERHEAD_BYTES);
        let Some(message) = self.decoder.next_offloaded().await? else { return Ok(None) };
        if message.len() > charged {
            self.decoder.shrink();
            self.charge(message.len())?;
            // Streams read hundreds of requests ahead, and decompressing them all in one turn would block the thread.
            tokio::task::yield_now().await;
        }
        Ok(Some(message))
    }

    /// Reserves capacity for the buffer and for a message outside it.
    fn charge(&mut self, message_bytes: usize) -> Result<(), EtcdError> {
        let bytes = self.decoder.buffered_bytes() + message_bytes;
        if self.budget.cover_buffer(&mut self.capacity, bytes) { Ok(()) } else { Err(out_of_memory()) }
    }
}

enum State {
    Open {
        replies: Messages<(Reply, Part)>,
        interruption: WhenWoken<BoxFuture<'static, EtcdError>>,
    },
    /// The outcome has yet to be sent.
    Ending(Result<(), EtcdError>),
    Ended,
}

/// The response body of a stream. It produces messages only when it is polled, and retains no buffer between them.
struct Replies {
    format: Format,
    method: &'static str,
    caller: Caller,
    /// The messages of the next frame.
    encoded: Vec<u8>,
    /// The memory that has been reserved for them.
    capacity: Option<Reservation>,
    state: State,
    measurement: Measurement<Arc<Router>>,
}

impl Replies {
    /// Encodes messages until a frame is full or the stream ends. In JSON a frame has one message, because some clients
    /// parse each HTTP chunk as one document.
    fn poll_encode(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let full_bytes = if self.format == Format::Grpc { BATCH_BYTES } else { 1 };
        while let State::Open { replies, interruption } = &mut self.state
            && self.encoded.len() < full_bytes
        {
            let next = match interruption.poll_unpin(context) {
                Poll::Ready(error) => Some(Err(error)),
                Poll::Pending => ready!(replies.poll_next_unpin(context)),
            };
            match next {
                Some(Ok((mut reply, part))) => {
                    if let Some(capacity) = reply.take_capacity() {
                        self.capacity = Some(capacity.join(self.capacity.take()));
                    }
                    let start = self.encoded.len();
                    self.format.encode_in_stream(self.method, reply, &mut self.encoded);
                    splice(self.format, part, &mut self.encoded, start);
                }
                Some(Err(error)) => self.state = State::Ending(Err(error.for_caller(&self.caller))),
                None => self.state = State::Ending(Ok(())),
            }
        }
        Poll::Ready(())
    }
}

/// Turns the watch response at `encoded[start..]` into a part of a larger one. The events are its last field.
fn splice(format: Format, Part { is_first, bytes_left }: Part, encoded: &mut Vec<u8>, start: usize) {
    match format {
        Format::Grpc if !is_first => drop(encoded.drain(start..start + PREFIX_BYTES)),
        Format::Grpc => {
            let bytes = encoded.len() - start - PREFIX_BYTES + bytes_left;
            let bytes = u32::try_from(bytes).expect("a larger revision is sent in fragments");
            encoded[start + 1..start + PREFIX_BYTES].copy_from_slice(&bytes.to_be_bytes());
        }
        Format::Json => {
            if !is_first {
                encoded.splice(start..start + r#"{"result":{"events":["#.len(), *b",");
            }
            if bytes_left > 0 {
                encoded.truncate(encoded.len() - "]}}\n".len());
            }
        }
    }
}

impl hyper::body::Body for Replies {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let progress = self.poll_encode(context);
        if !self.encoded.is_empty() {
            // The budget is charged only for the length and a fixed overhead.
            let bytes = self.encoded.len() + OVERHEAD_BYTES / 2;
            self.encoded.shrink_to(bytes);
            if let Some(capacity) = self.capacity.take() {
                capacity.pass_to_next_frame();
            }
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.encoded).into()))));
        }
        progress.map(|()| match std::mem::replace(&mut self.state, State::Ended) {
            State::Ending(outcome) => {
                self.measurement.set_outcome(outcome.as_ref().err());
                Some(Ok(self.format.last_frame(outcome)))
            }
            State::Open { .. } | State::Ended => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::decompression::Encoding;
    use flate2::{Compression, write::GzEncoder};
    use std::io::Write;

    #[test]
    fn the_parts_of_a_watch_response_add_up_to_the_whole() {
        use mareedb_api::etcd as pb;
        use prost::Message;
        let event = pb::Event { r#type: 1, ..Default::default() };
        let response =
            |watch_id, count| pb::WatchResponse { watch_id, events: vec![event.clone(); count], ..Default::default() };
        for format in [Format::Grpc, Format::Json] {
            let encode = |response: pb::WatchResponse, out: &mut Vec<u8>| {
                format.encode_in_stream("/etcdserverpb.Watch/Watch", Box::new(response), out)
            };
            let (mut whole, mut parts) = (Vec::new(), Vec::new());
            encode(response(7, 6), &mut whole);
            for (id, left) in [(7, 4), (0, 2), (0, 0)] {
                let (start, part) =
                    (parts.len(), Part { is_first: id == 7, bytes_left: response(0, left).encoded_len() });
                encode(response(id, 2), &mut parts);
                splice(format, part, &mut parts, start);
            }
            assert_eq!(parts, whole, "{format:?}");
        }
    }

    #[tokio::test]
    async fn a_compressed_stream_message_is_charged_at_its_full_size() {
        let compressed = |bytes: usize| {
            let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
            gzip.write_all(&vec![0; bytes]).unwrap();
            let message = gzip.finish().unwrap();
            [&[1], &u32::try_from(message.len()).unwrap().to_be_bytes()[..], &message[..]].concat()
        };
        let mut requests = Requests {
            body: Body::from([50_000, 50_000, 100_000].map(compressed).concat()),
            decoder: Decoder::new(Format::Grpc, "/etcdserverpb.Watch/Watch", Some(Encoding::Gzip), 1 << 20),
            budget: Budget::of_size(80_000),
            capacity: None,
            message_timeout: Duration::from_secs(60),
        };
        for expected in [Ok(50_000), Ok(50_000), Err(out_of_memory())] {
            assert_eq!(requests.next().await.map(|message| message.unwrap().len()), expected);
        }
    }
}
