//! Serves etcd's JSON gateway over WebSockets.
//!
//! As in etcd, a WebSocket carries one call. The client's messages become the body of a POST request, and each line of
//! the response becomes a message. That request passes through the [`Gate`] in the task of its connection, so it has
//! the permissions, limits and budgets of any other.

pub mod frames;
mod handshake;

use super::client_stream::RequestGuard;
use super::middleware::{Gate, ReceivedBody};
use super::{Port, ServeResult};
use crate::etcd::{Format, Target};
use crate::limits::responses::ResponseBody;
use bytes::{Buf, Bytes, BytesMut};
use frames::{FrameDecoder, ProtocolError, Received};
use futures::future::{Either, ready};
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming};
use hyper::service::Service;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use std::convert::Infallible;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};

/// The size of a read between frames, which is the buffer of an idle WebSocket.
const READ_BYTES_MIN: usize = 4 << 10;
/// The size of a read within a large frame, as for an HTTP/1 body. Each part of a large request is passed to another
/// thread for parsing, so smaller parts would be slow. At most two parts wait for the call to consume them.
const READ_BYTES_MAX: usize = 32 << 10;
/// The time limit for writing a control frame. The connection's watchdog sees only the frames of the response.
const CONTROL_LIMIT: Duration = Duration::from_secs(10);
/// The time that a client has to close its side. Closing earlier could reset the connection, and lose the response.
const LINGER_LIMIT: Duration = Duration::from_secs(2);

type Socket = TokioIo<Upgraded>;

/// A WebSocket whose handshake has been accepted.
struct WebSocket {
    upgrade: OnUpgrade,
    call: Request<()>,
    /// Whether the call accepts more than one request.
    is_stream: bool,
    /// Keeps the timeout for HTTP headers from applying to messages.
    _open: RequestGuard,
}

/// A control frame that the client is owed.
#[derive(Clone)]
enum Reply {
    Pong(Bytes),
    Close(CloseCode),
}

/// The client's messages, as a request body.
struct Messages(mpsc::Receiver<Bytes>);

impl Body for Messages {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(context).map(|bytes| bytes.map(Frame::data).map(Ok))
    }
}

impl ReceivedBody for Messages {}

/// The service of a connection that may become a WebSocket. It passes all other requests to the [`Gate`].
pub(super) struct Upgrading {
    gate: Gate,
    accepted: Mutex<Option<Box<WebSocket>>>,
}

impl Upgrading {
    pub(super) fn new(gate: Gate) -> Upgrading {
        Upgrading { gate, accepted: Mutex::default() }
    }

    /// Serves the WebSocket, if one was accepted. Call this when hyper has finished with the connection.
    pub(super) async fn serve_websocket(&self) -> ServeResult {
        let Some(websocket) = self.accepted.lock().take() else { return Ok(()) };
        // Boxed, because it would make the future of every connection larger.
        Box::pin(websocket.serve(&self.gate)).await
    }
}

impl Service<Request<Incoming>> for Upgrading {
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = <Gate as Service<Request<Incoming>>>::Future;

    /// Accepts every valid handshake. As in etcd, the errors of the call are messages, because a page cannot read the
    /// response to a failed handshake.
    fn call(&self, mut request: Request<Incoming>) -> Self::Future {
        let is_in_gateway = self.gate.port() == Port::Etcd && Target::is_in_json_gateway(request.uri().path());
        if !is_in_gateway || !handshake::is_requested(&request) {
            return self.gate.call(request);
        }
        let (response, open) = (handshake::respond(request.headers()), self.gate.requests().open());
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            *self.accepted.lock() = Some(Box::new(WebSocket {
                upgrade: hyper::upgrade::on(&mut request),
                is_stream: Target::find(Format::Json, request.uri().path()).is_stream(),
                call: handshake::into_call(request),
                _open: open,
            }));
        }
        Either::Left(ready(Ok(response)))
    }
}

impl WebSocket {
    /// Serves the call until it ends, or until the client closes the WebSocket and thereby cancels it.
    async fn serve(self, gate: &Gate) -> ServeResult {
        let WebSocket { upgrade, call, is_stream, _open } = self;
        let (reader, socket) = tokio::io::split(TokioIo::new(upgrade.await?));
        let ((body, messages), (replies, owed)) = (mpsc::channel(1), watch::channel(Reply::Pong(Bytes::new())));
        let mut receiving = pin!(receive(reader, body, is_stream, replies));
        let mut writer = Writer { socket, owed, is_in_message: false };
        let responding = async {
            let code = writer.respond(gate, call.map(|()| Messages(messages))).await?;
            writer.write_control(Control::Close, &u16::from(code).to_be_bytes()).await?;
            timeout(CONTROL_LIMIT, writer.socket.shutdown()).await?
        };
        tokio::select! {
            responded = responding => responded?,
            received = &mut receiving => return Ok(received?),
        }
        let _ = timeout(LINGER_LIMIT, receiving).await;
        Ok(())
    }
}

/// Passes the client's messages to `body` until the connection is closed. Unless the call `is_stream`, the body ends
/// with the first message.
async fn receive(
    mut socket: ReadHalf<Socket>,
    body: mpsc::Sender<Bytes>,
    is_stream: bool,
    replies: watch::Sender<Reply>,
) -> io::Result<()> {
    let (mut body, mut decoder, mut input) = (Some(body), FrameDecoder::default(), BytesMut::new());
    let code = loop {
        match decoder.decode(&mut input) {
            Ok(Some(Received::Data { bytes, is_last })) => {
                if let Some(body) = &body {
                    // This fails if the call needs no more requests, which are then discarded.
                    let _ = body.send(bytes).await;
                }
                body = body.filter(|_| is_stream || !is_last);
            }
            // RFC 6455 allows responding only to the latest ping.
            Ok(Some(Received::Ping(payload))) => drop(replies.send_replace(Reply::Pong(payload))),
            Ok(Some(Received::Close)) => break CloseCode::Normal,
            Err(ProtocolError) => break CloseCode::Protocol,
            Ok(None) => {
                // Less than a control frame is left in `input`, so there is always room to read.
                let mut buffer = BytesMut::with_capacity(decoder.bytes_left().clamp(READ_BYTES_MIN, READ_BYTES_MAX));
                buffer.extend_from_slice(&input);
                input = buffer;
                if socket.read_buf(&mut input).await? == 0 {
                    return Ok(());
                }
            }
        }
    };
    // BODY-1: `body` stays open, so that the call does not take a truncated message for a whole one.
    replies.send_replace(Reply::Close(code));
    tokio::io::copy(&mut socket, &mut tokio::io::sink()).await.map(drop)
}

/// Writes the response, with the control frames that the client is owed between its frames.
struct Writer {
    socket: WriteHalf<Socket>,
    owed: watch::Receiver<Reply>,
    /// Whether the next data frame continues a message.
    is_in_message: bool,
}

impl Writer {
    /// Executes the call and writes its response. Returns the code with which to close the WebSocket.
    async fn respond(&mut self, gate: &Gate, call: Request<Messages>) -> io::Result<CloseCode> {
        let mut body = match self.unless_closed(gate.call(call)).await? {
            Ok(Ok(response)) => response.into_body(),
            Err(code) => return Ok(code),
        };
        loop {
            // The chunk holds its share of the memory budget until it has been written.
            let chunk = match self.unless_closed(body.frame()).await? {
                Ok(Some(Ok(frame))) => frame.into_data().unwrap_or_default(),
                Ok(Some(Err(_))) => return Ok(CloseCode::Error),
                Ok(None) => break,
                Err(code) => return Ok(code),
            };
            let is_last_chunk = body.is_end_stream();
            for part in chunk.split_inclusive(|byte| *byte == b'\n') {
                let line = part.strip_suffix(b"\n");
                self.write_data(line.unwrap_or(part), line.is_some() || is_last_chunk).await?;
            }
        }
        if self.is_in_message {
            self.write_data(&[], true).await?;
        }
        Ok(CloseCode::Normal)
    }

    /// Awaits `work` and responds to pings meanwhile. Returns the close code instead if the WebSocket must be closed.
    async fn unless_closed<T>(&mut self, work: impl Future<Output = T>) -> io::Result<Result<T, CloseCode>> {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                output = &mut work => return Ok(Ok(output)),
                Ok(()) = self.owed.changed() => {}
            }
            let reply = self.owed.borrow_and_update().clone();
            match reply {
                Reply::Pong(payload) => self.write_control(Control::Pong, &payload).await?,
                Reply::Close(code) => return Ok(Err(code)),
            }
        }
    }

    async fn write_data(&mut self, payload: &[u8], is_final: bool) -> io::Result<()> {
        let kind = if std::mem::replace(&mut self.is_in_message, !is_final) { Data::Continue } else { Data::Text };
        self.write(OpCode::Data(kind), is_final, payload).await
    }

    async fn write_control(&mut self, kind: Control, payload: &[u8]) -> io::Result<()> {
        timeout(CONTROL_LIMIT, self.write(OpCode::Control(kind), true, payload)).await?
    }

    async fn write(&mut self, opcode: OpCode, is_final: bool, payload: &[u8]) -> io::Result<()> {
        let header = frames::header(opcode, is_final, payload.len());
        self.socket.write_all_buf(&mut Buf::chain(&header[..], payload)).await?;
        self.socket.flush().await
    }
}
