//! Maintains one outbound stream for a given target and purpose.

use super::clock::{CLOCK_CALL, Clock, POLL_INTERVAL};
use super::frame::{Call, Codec, Frame, MAGIC, Purpose, Reply};
use super::{LiveStream, Peers, RECOVERED, SendQueue, TLS, approximate_bytes, down_reason, rejection, tls_problem};
use crate::limits::pauses::ConnectedAt;
use crate::tls::{Method, Proven, Socket};
use crate::when_woken::polled_when_woken;
use bytes::BytesMut;
use futures::stream::SplitSink;
use futures::{SinkExt, StreamExt};
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::peer::{DownReason, PeerIn};
use mareedb_ipc::wire::stable::hello::PeerHello;
use parking_lot::Mutex;
use socket2::SockRef;
use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{sleep, timeout};
use tokio_util::codec::{Encoder, Framed};

/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_000);
/// Timeout for the response to a hello.
const HELLO_TIMEOUT: Duration = Duration::from_millis(1_000);
/// If sent data stays unacknowledged for this long, the host is presumed dead and the connection is closed.
const UNACKNOWLEDGED_MS: u32 = 1_500;
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(200);
/// Maximum number of frames written between flushes of the socket.
const BATCH: usize = 64;
/// Queued consensusd frames are combined into writes of about this size.
const BATCH_BYTES: usize = 64 << 10;
/// Maximum number of unsent bytes in the kernel, so that newly written data is sent promptly.
const UNSENT_BYTES_MAX: u32 = 128 << 10;
/// A larger command is sent in its own frame, ahead of its timestamp.
const LARGE_BYTES: usize = 16 << 10;

type Sink = SplitSink<Framed<Socket, Codec>, Frame>;

/// A stream on which hellos have been exchanged.
struct Connected {
    stream: Framed<Socket, Codec>,
    hello: PeerHello,
    method: Method,
    proven: Proven,
}

pub(super) struct Dial {
    pub(super) peers: Arc<Peers>,
    pub(super) addr: String,
    pub(super) node: Option<NodeId>,
    pub(super) purpose: Purpose,
    pub(super) queue: SendQueue,
    pub(super) clock: Mutex<Clock>,
}

/// Reports to consensusd that the stream is down, even if the task is aborted.
struct UpGuard<'a>(&'a Dial);
impl Drop for UpGuard<'_> {
    fn drop(&mut self) {
        // Dropping the table fails the pending calls.
        self.0.queue.live.lock().take();
        self.0.report_down(DownReason::Closed);
    }
}

impl Dial {
    fn report_down(&self, reason: DownReason) {
        if let Some(way) = self.purpose.way() {
            let message = PeerIn::Down { addr: self.addr.clone(), reason };
            self.peers.send_to_consensus(&message, way);
        }
    }

    /// Dials the target, and redials whenever the stream closes.
    pub(super) async fn run(self, mut queued: UnboundedReceiver<Frame>) {
        let mut backoff = BACKOFF_MIN;
        let mut reported = None;
        loop {
            let renewals = self.peers.tls.renewals();
            match self.connect().await {
                Ok(Connected { stream, hello, method, proven }) => {
                    backoff = BACKOFF_MIN;
                    reported = None;
                    // Discard the frames queued for the previous stream.
                    while queued.try_recv().is_ok() {}
                    self.queue.bytes.store(0, Ordering::Relaxed);
                    *self.queue.down.lock() = None;
                    let (identity, hello) = (hello.identity.clone(), Box::new(hello));
                    *self.queue.live.lock() = Some(LiveStream { hello: hello.clone(), method, calls: HashMap::new() });
                    let guard = UpGuard(&self);
                    if let Some(way) = self.purpose.way() {
                        let message = PeerIn::Up { addr: self.addr.clone(), peer: hello };
                        self.peers.send_to_consensus(&message, way);
                    } else {
                        self.peers.forwarding_resumed.notify_waiters();
                    }
                    let result = tokio::select! {
                        result = self.run_stream(stream, &mut queued) => result,
                        () = polled_when_woken(self.peers.tls.outdated(renewals, proven.certificate.as_ref())) => Ok(()),
                        () = polled_when_woken(self.peers.tls.distrusted(&identity, &proven)) => Ok(()),
                    };
                    if let Err(error) = result {
                        tracing::debug!(addr = self.addr, purpose = ?self.purpose, %error, "peer stream closed");
                    }
                    drop(guard);
                }
                Err(error) => {
                    let reason = down_reason(&error);
                    *self.queue.down.lock() = Some(reason);
                    // Include the run count so that a restarted consensusd gets a new report.
                    let now = (reason, self.peers.consensus_runs.load(Ordering::Relaxed));
                    let is_repeated = reported == Some(now);
                    if !is_repeated {
                        reported = Some(now);
                        tracing::debug!(addr = self.addr, purpose = ?self.purpose, %error, "failed to connect to peer");
                    }
                    // Report every refused connection. It is evidence for a fast election, and delayed frames from the
                    // dead node can cancel that evidence.
                    let evidence = reason == DownReason::Refused && self.purpose == Purpose::Peer;
                    if !is_repeated || evidence {
                        self.report_down(reason);
                    }
                    tokio::time::sleep(backoff).await;
                    backoff = (backoff * 2).min(BACKOFF_MAX);
                }
            }
        }
    }

    /// Connects with the best method that works.
    async fn connect(&self) -> io::Result<Connected> {
        let (mut methods, mut problem) = (self.peers.tls.methods().into_iter().peekable(), None);
        let connected = loop {
            let method = methods.next().expect("there is at least one method");
            let error = match self.connect_with(method).await {
                Ok(connected) => break Ok(connected),
                Err(error) => error,
            };
            let has_other = methods.peek().is_some();
            // Release 0.4 treats an unknown handshake as a client's, and closes it at its connection limit.
            let may_be_full = self.peers.tls.is_upgrading()
                && matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset);
            if has_other && (may_be_full || mareedb_tls::tls_error(&error).is_some_and(mareedb_tls::is_unsupported)) {
                continue;
            }
            let is_certificate_rejected = method == Method::Certificate && tls_problem(&error).is_some();
            problem = problem.or_else(|| tls_problem(&error));
            if !has_other || !is_certificate_rejected {
                break Err(error);
            }
        };
        let mut known = self.queue.tls_problem.lock();
        if let Some(reason) = problem.as_ref().filter(|_| problem != *known && self.purpose == Purpose::Peer) {
            tracing::warn!(addr = self.addr, "TLS connection to peer failed: {reason}");
        }
        *known = problem;
        connected
    }

    /// Connects, exchanges hellos, and requests the peer's clock if the stream is for calls.
    async fn connect_with(&self, method: Method) -> io::Result<Connected> {
        let timed_out = |_| io::Error::from(io::ErrorKind::TimedOut);
        let mine =
            self.peers.hello(self.node).ok_or_else(|| io::Error::other("this node's identity is not known yet"))?;
        let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(&self.addr)).await.map_err(timed_out)??;
        stream.set_nodelay(true)?;
        nix::sys::socket::setsockopt(&stream, nix::sys::socket::sockopt::TcpUserTimeout, &UNACKNOWLEDGED_MS)?;
        if self.purpose == Purpose::Client {
            SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
        }
        let (tls, me, mut first) = (&self.peers.tls, mine.identity.clone(), BytesMut::from(&MAGIC[..]));
        Codec::default().encode(Frame::Open(Box::new((self.purpose, mine))), &mut first)?;
        let connected = timeout(CONNECT_TIMEOUT + HELLO_TIMEOUT, tls.connect(stream, method, &first));
        let (stream, proven) = connected.await.map_err(timed_out)??;
        let mut framed = Framed::new(stream, Codec::HELLOS);
        let response = timeout(HELLO_TIMEOUT, framed.next()).await.map_err(timed_out)?;
        let hello = match response {
            Some(Ok(Frame::Accept(hello))) => match rejection(&me, &hello) {
                None => *hello,
                Some(reason) => return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason)),
            },
            // SEC-4: a node that trusts this rejection stops serving permanently.
            Some(Ok(Frame::Reject(reason)))
                if reason.starts_with(RECOVERED)
                    && (proven.certificate.is_some() || !tls.is_upgrading())
                    && !self.peers.is_member(&proven) =>
            {
                self.peers.pass_on_introduction(&reason);
                return Err(io::Error::other("ignoring a recovery reported by a node that is not a member"));
            }
            Some(Ok(Frame::Reject(reason))) => {
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason.lines().next().unwrap_or_default()));
            }
            Some(Ok(_)) => return Err(io::Error::other("the peer did not respond with a hello")),
            Some(Err(error)) => return Err(error),
            None => return Err(io::ErrorKind::ConnectionReset.into()),
        };
        let mismatch = |certificate| self.peers.identity_mismatch(&self.addr, &hello.identity, certificate);
        let mismatch = proven.certificate.as_ref().and_then(mismatch);
        if let Some(reason) = mismatch.or_else(|| tls.peer_problem(&hello.identity, &proven)) {
            return Err(io::Error::other(format!("{TLS}{reason}")));
        }
        if self.purpose == Purpose::Peer {
            tls.set_dialled(&self.addr, proven.key.map(|key| (hello.identity.incarnation, key)));
        }
        // BFT-14: only calls have replies, and BFT mode makes no calls.
        *framed.codec_mut() = if self.purpose == Purpose::Client { Codec::default() } else { Codec::NOTHING };
        if self.purpose != Purpose::Client {
            // Calls keep the small default, because a command ages while it is buffered (LIVE-6).
            framed.set_backpressure_boundary(BATCH_BYTES);
            return Ok(Connected { stream: framed, hello, method, proven });
        }
        let clock_request = self.clock.lock().for_start(hello.start).request();
        framed.send(clock_request).await?;
        let response = timeout(HELLO_TIMEOUT, framed.next()).await.map_err(timed_out)?;
        match response.transpose()? {
            Some(Frame::Reply(CLOCK_CALL, reply)) if self.on_clock_reply(&reply) => {
                Ok(Connected { stream: framed, hello, method, proven })
            }
            _ => Err(io::Error::other("the peer did not respond to the clock request")),
        }
    }

    /// Handles a clock reply. Returns `false` for any other reply.
    fn on_clock_reply(&self, reply: &Reply) -> bool {
        let pauses = &self.peers.pauses;
        let missed_pause = self.clock.lock().on_reply(reply, pauses.last_end_us());
        missed_pause.inspect(|missed_pause| pauses.on_missed_pause(*missed_pause)).is_some()
    }

    /// Writes a frame. A command is stamped with the peer's own clock, so the peer can detect that it arrived late
    /// (ONCE-2). The timestamp is sent last, because a large command may take arbitrarily long on a slow link (LIVE-6).
    async fn write(&self, sink: &mut Sink, frame: Frame, connected_at: ConnectedAt) -> io::Result<()> {
        let (number, ms, call) = match frame {
            Frame::Call(number, ms, call) if number != CLOCK_CALL => (number, ms, call),
            other => return sink.feed(other).await,
        };
        if !self.queue.is_pending(number) {
            return Ok(());
        }
        let mut call = *call;
        if let Call::Propose { group, command } = &mut call {
            let (group, mut command) = (*group, std::mem::take(command));
            if command.len() > LARGE_BYTES {
                let large = Call::Command(std::mem::take(&mut command));
                sink.send(Frame::Call(number, ms, Box::new(large))).await?;
                if !self.queue.is_pending(number) {
                    return Ok(());
                }
            }
            let clock_us = self.clock.lock().now().unwrap_or_default();
            // Check after reading the clock, so that a pause that this check misses makes the timestamp stale.
            if self.peers.pauses.permit(connected_at).is_none() {
                return Err(io::Error::other("this node was paused"));
            }
            call = Call::ProposeSoon { group, command, clock_us_min: clock_us };
        }
        sink.feed(Frame::Call(number, ms, Box::new(call))).await?;
        self.queue.on_sent(number);
        Ok(())
    }

    async fn run_stream(&self, stream: Framed<Socket, Codec>, queued: &mut UnboundedReceiver<Frame>) -> io::Result<()> {
        let pauses = &self.peers.pauses;
        let connected_at = pauses.connected_now();
        let (mut sink, mut source) = stream.split();
        let write = async {
            let mut batch = Vec::with_capacity(BATCH);
            while queued.recv_many(&mut batch, BATCH).await > 0 {
                // ONCE-2: calls that were queued during a pause are discarded with their stream.
                if self.purpose == Purpose::Client && pauses.permit(connected_at).is_none() {
                    break;
                }
                for frame in batch.drain(..) {
                    self.queue.bytes.fetch_sub(approximate_bytes(&frame), Ordering::Relaxed);
                    self.write(&mut sink, frame, connected_at).await?;
                }
                sink.flush().await?;
            }
            Ok(())
        };
        let read = async {
            while let Some(frame) = source.next().await {
                let Frame::Reply(number, reply) = frame? else {
                    continue;
                };
                if self.on_clock_reply(&reply) {
                    continue;
                }
                let mut live = self.queue.live.lock();
                let Some(live) = live.as_mut() else { continue };
                if let Some(open) = live.calls.remove(&number) {
                    let _ = open.reply.send(*reply);
                }
            }
            Err(io::Error::from(io::ErrorKind::UnexpectedEof))
        };
        let clock_request = async {
            loop {
                sleep(POLL_INTERVAL).await;
                let clock_request = self.clock.lock().next_request();
                if let Some(clock_request) = clock_request {
                    // Bypass the queue limit, because no further clock request is sent until this one has a reply.
                    self.queue.force_push(clock_request, |_| true);
                }
            }
        };
        tokio::select! {
            result = write => result,
            result = read => result,
            result = clock_request, if self.purpose == Purpose::Client => result,
            () = pauses.wait_for_pause(connected_at), if self.purpose == Purpose::Client => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
