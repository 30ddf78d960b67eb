//! Serves HTTP/2 on the REST and etcd ports with the h2 library. hyper, which serves everything else, cannot send
//! `100 Continue` over HTTP/2, and hides the stream ids that [`super::first_window`] needs.

use super::ServeResult;
use super::client_stream::ClientStream;
use super::fast_path::relay::Grants;
use super::first_window::WithheldWindow;
use super::middleware::{Gate, ReceivedBody};
use super::serving::{LATE_FRAMES_MAX, PENDING_RESETS_MAX, PING_INTERVAL};
use crate::limits::STREAMS_MAX;
use crate::limits::memory::Sizes;
use crate::limits::requests::Uploads;
use crate::limits::responses::{OpenRequest, ResponseBody, Watchdog};
use crate::rest::expects_continue;
use crate::tls::Socket;
use bytes::Bytes;
use futures::future::{FusedFuture, FutureExt};
use h2::server::SendResponse;
use h2::{Ping, PingPong, Reason, RecvStream, SendStream};
use http::response::Parts;
use http::{Method, Request, Response, StatusCode, header};
use hyper::body::{Body, Frame, SizeHint};
use hyper::rt::Executor;
use hyper::service::Service;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, SystemTime};
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

/// The flow control window for request bodies on the REST port, both per stream and per connection.
const WINDOW_BYTES: u32 = 1 << 20;
/// The maximum number of streams per connection on the etcd port. A client may open one for each watch, and its other
/// calls block while it is at the limit.
const ETCD_STREAMS_MAX: u32 = 1 << 15;
/// The flow-control window of a connection on the etcd port. h2 closes a connection that has more than one unread small
/// frame per 512 bytes of this window, and clients send a frame for each new watch and each lease renewal.
const ETCD_WINDOW_BYTES: u32 = 16 << 20;
const HEADER_BYTES_MAX: u32 = 16 << 10;
/// The time limit for the response to a ping, which may be queued behind a slow upload.
const PONG_LIMIT: Duration = Duration::from_secs(60);
/// The same limit on the etcd port, where it is etcd's default.
const ETCD_PONG_LIMIT: Duration = Duration::from_secs(20);
/// The longest delay of a response while the unread rest of its request arrives.
const DISCARD_LIMIT: Duration = Duration::from_millis(500);
/// The most that is received of a request body that nobody reads.
const DISCARD_BYTES_MAX: usize = 4 << 20;

/// Serves a connection until it ends. After `closing` is notified, the client may start no more requests.
/// Only a connection on the etcd port has `etcd_grants`.
pub(super) async fn serve(
    stream: ClientStream<Socket>,
    etcd_grants: Option<Grants>,
    gate: Gate,
    watchdog: &Watchdog,
    closing: &Notify,
) -> ServeResult {
    let (mut builder, Sizes { first_window, stream_window, waiting_requests, .. }) =
        (h2::server::Builder::new(), *gate.sizes());
    builder
        .initial_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        .max_local_error_reset_streams(Some(LATE_FRAMES_MAX));
    if etcd_grants.is_some() {
        builder
            .initial_window_size(stream_window)
            // Requests that wait for memory must not use up the window of those that have it.
            .initial_connection_window_size(ETCD_WINDOW_BYTES + u32::try_from(waiting_requests)?)
            .max_concurrent_streams(ETCD_STREAMS_MAX)
            .max_pending_accept_reset_streams(ETCD_STREAMS_MAX as usize);
    }
    let mut connection = builder.handshake(stream).await?;
    let pings = connection.ping_pong().expect("the ping handle is taken only once");
    let mut hangs = pin!(until_client_hangs(pings, if etcd_grants.is_some() { ETCD_PONG_LIMIT } else { PONG_LIMIT }));
    let (executor, uploads) = (watchdog.stream_executor(), Uploads::default());
    loop {
        tokio::select! {
            biased;
            () = closing.notified() => connection.graceful_shutdown(),
            accepted = connection.accept() => {
                let Some((request, sender)) = accepted.transpose()? else { return Ok(()) };
                let is_head = request.method() == Method::HEAD;
                let mut request = RequestBody::wrap(request);
                if let Some(grants) = &etcd_grants {
                    let (id, withheld) = (sender.stream_id().as_u32(), stream_window - first_window);
                    request.body_mut().window = Some(WithheldWindow::new(grants.clone(), id, withheld));
                    request.extensions_mut().insert(uploads.clone());
                    executor.execute(respond_etcd(gate.call(request), sender, is_head));
                } else {
                    let (body_wanted, (pass_unread, unread)) = (Arc::new(Notify::new()), oneshot::channel());
                    request.body_mut().wanted = expects_continue(request.headers()).then(|| body_wanted.clone());
                    request.body_mut().pass_unread = Some(pass_unread);
                    executor.execute(respond(gate.call(request), sender, body_wanted, unread, is_head));
                }
            }
            () = &mut hangs => return Err("the client does not respond to pings".into()),
        }
    }
}

async fn until_client_hangs(mut pings: PingPong, limit: Duration) {
    loop {
        sleep(PING_INTERVAL).await;
        if timeout(limit, pings.ping(Ping::opaque())).await.is_err() {
            return;
        }
    }
}

/// Sends the response to a REST request, preceded by `100 Continue` if `body_wanted` is notified first.
async fn respond(
    response: impl Future<Output = Result<Response<ResponseBody>, Infallible>>,
    mut sender: SendResponse<Bytes>,
    body_wanted: Arc<Notify>,
    unread: oneshot::Receiver<RecvStream>,
    is_head: bool,
) -> ServeResult {
    let mut response = pin!(response);
    let mut discarded = pin!(discard(unread).fuse());
    let (mut head, body) = loop {
        tokio::select! {
            biased;
            Ok(response) = &mut response => break response.into_parts(),
            () = body_wanted.notified() => {
                sender.send_informational(Response::builder().status(StatusCode::CONTINUE).body(())?)?;
            }
            _ = poll_fn(|context| sender.poll_reset(context)) => return Ok(()),
            () = &mut discarded => {}
        }
    };
    // A response that precedes the end of its request resets the stream. RFC 9113 allows that, but curl 7.88 then
    // reports a framing error instead of the response.
    if !discarded.is_terminated() {
        // Keep a closing connection open until the response is sent.
        let _open = OpenRequest::start();
        let _ = timeout(DISCARD_LIMIT, discarded).await;
    }
    head.headers.insert(header::DATE, httpdate::fmt_http_date(SystemTime::now()).try_into()?);
    send(head, body, sender, is_head).await
}

/// Sends the response to a request on the etcd port. Its body may continue after the response has started.
async fn respond_etcd(
    response: impl Future<Output = Result<Response<ResponseBody>, Infallible>>,
    mut sender: SendResponse<Bytes>,
    is_head: bool,
) -> ServeResult {
    let (head, body) = tokio::select! {
        biased;
        Ok(response) = response => response.into_parts(),
        _ = poll_fn(|context| sender.poll_reset(context)) => return Ok(()),
    };
    send(head, body, sender, is_head).await
}

async fn send(mut head: Parts, body: ResponseBody, mut sender: SendResponse<Bytes>, is_head: bool) -> ServeResult {
    let is_empty = is_head || body.is_end_stream();
    if let Some(bytes) = body.size_hint().exact().filter(|_| !is_empty) {
        head.headers.entry(header::CONTENT_LENGTH).or_insert(bytes.into());
    }
    let stream = sender.send_response(Response::from_parts(head, ()), is_empty)?;
    if is_empty { Ok(()) } else { send_body(body, stream).await }
}

/// Receives and drops the part of a request body that its handler did not read.
async fn discard(unread: oneshot::Receiver<RecvStream>) {
    let Ok(mut stream) = unread.await else { return };
    let mut bytes = 0;
    while let Some(Ok(data)) = stream.data().await {
        bytes += data.len();
        if stream.flow_control().release_capacity(data.len()).is_err() || bytes > DISCARD_BYTES_MAX {
            return;
        }
    }
}

/// Sends a body no faster than the client reads it.
async fn send_body(mut body: ResponseBody, mut stream: SendStream<Bytes>) -> ServeResult {
    loop {
        let next = poll_fn(|context| match Pin::new(&mut body).poll_frame(context) {
            Poll::Pending => stream.poll_reset(context).map(|_| None),
            // h2 keeps one waker for resets and for capacity. This task would wake itself by reserving capacity.
            Poll::Ready(frame) => {
                Poll::Ready(stream.poll_reset(&mut Context::from_waker(Waker::noop())).is_pending().then_some(frame))
            }
        });
        let Some(frame) = next.await else { return Ok(()) };
        let data = match frame.transpose().inspect_err(|_| stream.send_reset(Reason::INTERNAL_ERROR))? {
            Some(frame) => match frame.into_data() {
                Ok(data) => data,
                Err(trailers) => {
                    stream.reserve_capacity(0);
                    return Ok(stream.send_trailers(trailers.into_trailers().unwrap_or_default())?);
                }
            },
            None => return Ok(stream.send_data(Bytes::new(), true)?),
        };
        stream.reserve_capacity(data.len().min(1));
        while !data.is_empty() && stream.capacity() == 0 {
            poll_fn(|context| stream.poll_capacity(context)).await.ok_or("the stream was reset")??;
        }
        let is_last = body.is_end_stream();
        stream.send_data(data, is_last)?;
        if is_last {
            return Ok(());
        }
    }
}

struct RequestBody {
    /// The stream. Only `drop` takes it.
    open: Option<RecvStream>,
    /// Receives the stream if it is dropped before its end.
    pass_unread: Option<oneshot::Sender<RecvStream>>,
    window: Option<WithheldWindow>,
    /// The number of bytes remaining according to `content-length`.
    left_bytes: Option<u64>,
    /// Notified on the first read if the client waits for `100 Continue`, so that a request can be rejected before its
    /// body is sent.
    wanted: Option<Arc<Notify>>,
}

impl RequestBody {
    fn wrap(request: Request<RecvStream>) -> Request<Self> {
        let left_bytes = request.headers().get(header::CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
        request.map(|stream| RequestBody {
            open: Some(stream),
            pass_unread: None,
            window: None,
            left_bytes,
            wanted: None,
        })
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        // A client that still waits for `100 Continue` sends nothing more.
        if let Some((stream, sender)) = self.open.take().zip(self.pass_unread.take())
            && !stream.is_end_stream()
            && self.wanted.is_none()
        {
            let _ = sender.send(stream);
        }
    }
}

impl ReceivedBody for RequestBody {}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        if let Some(wanted) = self.wanted.take() {
            wanted.notify_one();
        }
        let RequestBody { open: Some(stream), window, .. } = &mut *self else { return Poll::Ready(None) };
        let data = stream.poll_data(context);
        match window {
            Some(window) if data.is_ready() => window.on_data(),
            Some(window) => window.on_wait(),
            None => {}
        }
        let Some(data) = ready!(data).transpose()? else {
            return stream.poll_trailers(context).map_ok(|it| it.map(Frame::trailers)).map(Result::transpose);
        };
        stream.flow_control().release_capacity(data.len())?;
        self.left_bytes = self.left_bytes.map(|left| left.saturating_sub(data.len() as u64));
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.open.as_ref().is_none_or(RecvStream::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.left_bytes.or(self.is_end_stream().then_some(0)).map(SizeHint::with_exact).unwrap_or_default()
    }
}
