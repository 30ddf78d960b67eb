//! Accepts connections and detects their protocol.

pub(crate) mod admin_socket;
pub mod authority;
pub mod client_stream;
pub mod fast_path;
mod first_window;
mod http2;
pub mod middleware;
mod peer;

use crate::auth::{Client, Transport};
use crate::limits::STREAMS_MAX;
use crate::limits::pauses::{self, AcceptQueue};
use crate::limits::responses::Watchdog;
use crate::peer::Peers;
use crate::peer::frame::MAGIC;
use crate::router::Router;
use crate::service::kv::KvService;
use crate::tls::{HANDSHAKE, Renewals, Socket};
use client_stream::ClientStream;
use fast_path::ClientSocket;
use fast_path::relay::{self, Grants};
use futures::FutureExt;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use mareedb_config::TlsMode;
use mareedb_planted::planted;
use middleware::Gate;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::SockRef;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// A connection is closed if its first bytes do not arrive within this time.
const FIRST_BYTES_LIMIT: Duration = Duration::from_secs(10);
/// The idle timeout for HTTP/1 connections. It exceeds the pool timeout of most clients and proxies (90 s), because a
/// request sent while the server is closing the connection is lost.
const HTTP1_IDLE_LIMIT: Duration = Duration::from_secs(120);
/// The idle timeout advertised to clients. It is shorter than the real one to allow for requests in transit.
pub(crate) const KEEP_ALIVE: &str = "timeout=115";
/// The first bytes of an HTTP/2 connection.
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The maximum number of streams that a client may reset before they are accepted. h2's default of 20 would disconnect
/// a client whose deadlines expire together.
const PENDING_RESETS_MAX: usize = 1_000;
/// The maximum number of frames for closed streams over a connection's lifetime. Each upload rejected under overload
/// may cause a few.
const LATE_FRAMES_MAX: usize = 1 << 20;
/// The size of an HTTP/1 connection's buffers on the etcd port. It limits what arrives of a request that waits for
/// memory, and also the size of the headers.
const ETCD_BUFFER_BYTES: usize = 32 << 10;
/// The HTTP/2 ping interval. Pings detect a client that hangs while its kernel still responds.
const PING_INTERVAL: Duration = Duration::from_secs(20);
/// The idle time before the first TCP keepalive probe.
const KEEPALIVE_IDLE_S: u32 = 30;
/// The interval between TCP keepalive probes.
const KEEPALIVE_INTERVAL_S: u32 = 10;
/// The number of unanswered keepalive probes after which the connection is closed.
const KEEPALIVE_PROBES: u32 = 3;
/// The limit on unsent response bytes in the kernel. By default the kernel accepts megabytes from whichever streams
/// come first and then blocks until a slow client has read them, so the other streams would appear stalled.
const UNSENT_BYTES_MAX: u32 = 128 << 10;
/// The delay after a failed accept. If file descriptors are exhausted, retries fail until a connection closes.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);
/// The grace period for in-flight requests at shutdown.
const STOP_LIMIT: Duration = Duration::from_secs(3);
/// The time after which an idle connection is closed at shutdown. It allows for requests in transit, but is short
/// because new connections wait until this process has exited and the next gatewayd has started.
const IDLE_LIMIT: Duration = Duration::from_millis(200);
/// The reason for closing the connection of a stalled client.
const NOT_READING: &str = "the client is not reading its responses";

/// The port that accepted a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// REST, the console and metrics.
    Rest,
    /// gRPC and peer streams.
    Grpc,
    /// etcd's gRPC API and its JSON gateway.
    Etcd,
}

/// The state shared by all ports.
#[derive(Clone)]
pub struct ServerContext {
    /// Routes and executes requests.
    pub router: Arc<Router>,
    /// Serves the gRPC fast path.
    pub kv: Arc<KvService>,
    /// Streams to other nodes.
    pub peers: Arc<Peers>,
    /// Becomes true when a graceful shutdown starts.
    pub stop: watch::Receiver<bool>,
    /// Whether the node cannot take part in its cluster; see [`watch_blocked`].
    pub blocked: watch::Receiver<bool>,
    /// Tracks client connections, each of which holds a receiver.
    pub clients: Arc<watch::Sender<()>>,
}

impl ServerContext {
    /// Waits until shutdown has started and all clients, whose requests may need other nodes, have disconnected.
    async fn all_clients_gone(&self) {
        // The sender lives as long as this process.
        let _ = self.stop.clone().wait_for(|stop| *stop).await;
        self.clients.closed().await;
    }

    /// Waits until the node cannot take part in its cluster.
    async fn until_blocked(&self) {
        let _ = self.blocked.clone().wait_for(|is_blocked| *is_blocked).await;
    }

    /// Waits until the client's certificate may no longer be valid.
    async fn until_outdated(&self, client: &Client, renewals: Renewals) {
        match client.certificate.as_ref() {
            certificate @ Some(_) => self.peers.tls.outdated(renewals, certificate).await,
            None => std::future::pending().await,
        }
    }

    /// Waits until a connection must be closed despite its open requests, and returns the reason. In-flight requests
    /// get a grace period, after which watches and lease renewals move to another connection.
    async fn until_forced_close(
        &self,
        client: &Client,
        renewals: Renewals,
        watchdog: &Watchdog,
        is_etcd_grpc: bool,
    ) -> &'static str {
        tokio::select! {
            () = watchdog.unread_response() => NOT_READING,
            () = self.until_outdated(client, renewals).then(|()| sleep(STOP_LIMIT)) => {
                "the client certificate may no longer be valid"
            }
            () = self.until_blocked().then(|()| sleep(STOP_LIMIT)), if is_etcd_grpc => {
                "the node cannot take part in its cluster"
            }
        }
    }
}

/// Tracks whether the node cannot take part in its cluster, for example because it was removed. Such a node closes the
/// gRPC connections of etcd clients, which spread writes over all open connections and do not retry them.
pub fn watch_blocked(router: &Router) -> watch::Receiver<bool> {
    let (sender, receiver) = watch::channel(false);
    let mut views = router.calls().watch_view();
    // The view changes too often for every connection to watch it.
    tokio::spawn(async move {
        loop {
            let is_blocked = views.borrow_and_update().as_ref().is_some_and(|view| view.is_excluded());
            sender.send_if_modified(|known| std::mem::replace(known, is_blocked) != is_blocked);
            if views.changed().await.is_err() {
                return;
            }
        }
    });
    receiver
}

/// Serves one port until shutdown, then gives in-flight requests a grace period to finish.
pub async fn serve(context: ServerContext, listener: TcpListener, gate: Gate) {
    let slots = usize::try_from(context.router.config.limits.connections_max).unwrap_or(usize::MAX);
    let slots = Arc::new(Semaphore::new(slots.min(Semaphore::MAX_PERMITS)));
    let mut connections = JoinSet::new();
    let mut stop = context.stop.clone();
    let mut paused = context.router.pauses.watch();
    let mut queue = AcceptQueue::default();
    loop {
        queue.check(&context.router.pauses, &listener);
        let accepted = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => break,
            Some(_) = connections.join_next() => continue,
            Ok(()) = paused.changed() => continue,
            accepted = listener.accept() => accepted,
        };
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                // Either there are too many open files, or the connection was aborted before it was accepted.
                tracing::warn!(%error, "failed to accept a connection");
                queue.on_accept_error(&listener);
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        // Peers need no slot, so one is acquired only once the connection is known to be a client's.
        let (context, gate, slots) = (context.clone(), gate.for_connection(queue.on_accepted()), slots.clone());
        connections.spawn(async move {
            if let Err(error) = serve_connection(context, stream, gate, slots).await {
                tracing::debug!(%error, "connection closed");
            }
        });
    }
    drop(listener);
    let drained = timeout(STOP_LIMIT, async { while connections.join_next().await.is_some() {} });
    if drained.await.is_err() {
        tracing::info!("closing connections that are still open after the shutdown grace period");
    }
}

/// The protocol of a client's connection.
enum Protocol {
    Http1,
    Http2,
    /// HTTP/2 on the etcd port.
    Etcd(Grants),
}

type ServeResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// Identifies the client and reads enough bytes to detect the protocol. Returns `None` if the connection closes first,
/// as with a TCP health check.
async fn open(context: &ServerContext, stream: TcpStream) -> io::Result<Option<(Socket, Client, Vec<u8>)>> {
    let (tls, from) = (&context.peers.tls, stream.peer_addr()?.ip().to_canonical());
    let mut client = Client { address: Some(from), is_local: is_local(&stream), ..Client::local(Transport::Plain) };
    let mut first = [0];
    let mut socket: Socket = if tls.mode() != TlsMode::Off && stream.peek(&mut first).await? > 0 && first == [HANDSHAKE]
    {
        let secured = tls.accept(stream, from).await.inspect_err(|error| {
            if let Some(reason) = mareedb_tls::tls_error(error) {
                context.router.audit.handshake_failed(from, &mareedb_tls::explain(reason));
            }
        })?;
        client.transport = if secured.is_node { Transport::Node } else { Transport::Tls };
        client.certificate = secured.certificate;
        secured.socket
    } else {
        Box::new(stream)
    };
    Ok(first_bytes(&mut socket).await.ok().map(|first| (socket, client, first)))
}

/// Awaits the setup of a connection. Returns `None` if it times out (SEC-6) or the node shuts down.
async fn with_setup_timeout<T>(context: &ServerContext, setup: impl Future<Output = T>) -> Option<T> {
    let mut stop = context.stop.clone();
    let idle = async {
        let _ = stop.wait_for(|stop| *stop).await;
        sleep(IDLE_LIMIT).await;
    };
    let limit = FIRST_BYTES_LIMIT;
    planted!(SetupUnlimited => let limit = Duration::MAX);
    tokio::select! {
    result = timeout(limit, setup) => result.ok(),
    () = idle => None,
    }
}

/// Serves an `admin.sock` connection through the REST or gRPC middleware. It needs no connection slot, so an operator
/// can connect even when all are in use.
pub(crate) async fn serve_admin(context: ServerContext, mut stream: Socket, [rest, grpc]: [Gate; 2]) -> ServeResult {
    let _client = context.clients.subscribe();
    let Some(Ok(first)) = with_setup_timeout(&context, first_bytes(&mut stream)).await else {
        return Ok(());
    };
    let watchdog = Watchdog::new(Duration::from_millis(context.router.config.limits.timeout_ms_max));
    let renewals = context.peers.tls.renewals();
    if first == PREFACE {
        let stream = ClientStream::http2(first, stream, true);
        return serve_http(&context, stream, grpc, renewals, &watchdog, Protocol::Http2).await;
    }
    let stream = ClientStream::http1(first, stream, rest.requests());
    serve_http(&context, stream, rest, renewals, &watchdog, Protocol::Http1).await
}

async fn serve_connection(context: ServerContext, stream: TcpStream, gate: Gate, slots: Arc<Semaphore>) -> ServeResult {
    let port = gate.port();
    stream.set_nodelay(true)?;
    keep_alive(&stream)?;
    // On a peer stream this affects only replies, since nothing else is sent on an accepted connection.
    SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    let (connected, renewals) = (context.clients.subscribe(), context.peers.tls.renewals());
    // The future is boxed because the handshake briefly needs several kilobytes.
    let Some((stream, client, first)) =
        with_setup_timeout(&context, Box::pin(open(&context, stream))).await.transpose()?.flatten()
    else {
        return Ok(());
    };
    if port == Port::Grpc && first == MAGIC {
        drop(connected);
        tokio::select! {
        served = Box::pin(peer::serve(context.router.clone(), context.peers.clone(), stream, client, renewals)) => served?,
        () = context.all_clients_gone() => {}
        }
        return Ok(());
    }
    // Close connections beyond limits.connections_max immediately, so that the client can try another node.
    let Ok(_slot) = slots.try_acquire_owned() else {
        return Ok(());
    };
    let gate = gate.with_client(Arc::new(client));
    // The maximum request timeout also limits how long a client may take to read a response.
    let limit = Duration::from_millis(context.router.config.limits.timeout_ms_max);
    let watchdog = Watchdog::new(limit);
    if first != PREFACE {
        let stream = ClientStream::http1(first, stream, gate.requests());
        return serve_http(&context, stream, gate, renewals, &watchdog, Protocol::Http1).await;
    }
    if port == Port::Etcd && *context.blocked.borrow() {
        return Ok(());
    }
    // If required TLS is missing, only health checks are admitted, so the fast path would have nothing to serve.
    if port == Port::Rest || (port == Port::Grpc && context.router.check_transport(gate.client()).is_err()) {
        let stream = ClientStream::http2(first, stream, port == Port::Grpc);
        return serve_http(&context, stream, gate, renewals, &watchdog, Protocol::Http2).await;
    }
    let ((near, far), etcd) = (relay::pipe(), gate.etcd_api());
    let protocol = if etcd.is_some() { Protocol::Etcd(far.grants()) } else { Protocol::Http2 };
    let client = gate.client().clone();
    let socket = ClientSocket::new(context.kv.clone(), etcd, client.clone(), stream, near, watchdog.responses());
    // Most requests do not involve hyper, so the fast path runs in a separate task, which is aborted with this one.
    let mut serving = JoinSet::new();
    serving.spawn(pauses::serve(gate.connected_at(), socket.run()));
    let stream = ClientStream::http2(first, Box::new(far) as Socket, true);
    let served = serve_http(&context, stream, gate, renewals, &watchdog, protocol).await;
    if served.is_err() {
        // Allow time to tell the client why the connection is closing and which calls were executed.
        let _ = timeout(IDLE_LIMIT, serving.join_next()).await;
        return served;
    }
    // Let the remaining calls finish. No new calls are accepted.
    let is_etcd = port == Port::Etcd;
    tokio::select! {
        Some(served) = serving.join_next() => Ok(served??),
        reason = context.until_forced_close(&client, renewals, &watchdog, is_etcd) => Err(reason.into()),
        // A streamed etcd response may take any time, as long as its client keeps reading.
        () = sleep(2 * limit), if !is_etcd => Err("the remaining calls did not finish in time".into()),
    }
}

/// Serves HTTP/1 or native gRPC until the connection ends. After `closing` is notified, the client may start no more requests.
async fn serve_with_hyper(
    stream: ClientStream<Socket>,
    gate: Gate,
    watchdog: &Watchdog,
    closing: &Notify,
) -> ServeResult {
    let mut builder = auto::Builder::new(watchdog.stream_executor());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HTTP1_IDLE_LIMIT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        .max_local_error_reset_streams(LATE_FRAMES_MAX);
    if gate.port() == Port::Etcd {
        builder.http1().max_buf_size(ETCD_BUFFER_BYTES);
    }
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), gate));
    tokio::select! {
        biased;
        () = closing.notified() => connection.as_mut().graceful_shutdown(),
        served = connection.as_mut() => return served,
    }
    connection.await
}

/// Serves a client's connection, and closes it when the node stops or the client misbehaves.
async fn serve_http(
    context: &ServerContext,
    stream: ClientStream<Socket>,
    gate: Gate,
    renewals: Renewals,
    watchdog: &Watchdog,
    protocol: Protocol,
) -> ServeResult {
    let client = gate.client().clone();
    let (pauses, connected_at) = (context.router.pauses.clone(), gate.connected_at());
    let mut stop = context.stop.clone();
    let mut shutdown = context.router.shutdown.watch();
    shutdown.mark_unchanged();
    let is_http2 = !matches!(protocol, Protocol::Http1);
    let etcd_grants = if let Protocol::Etcd(grants) = protocol { Some(grants) } else { None };
    let is_etcd_grpc = etcd_grants.is_some();
    let closing = Notify::new();
    let mut serving = pin!(if is_http2 && gate.port() != Port::Grpc {
        Box::pin(http2::serve(stream, etcd_grants, gate, watchdog, &closing)).left_future()
    } else {
        serve_with_hyper(stream, gate, watchdog, &closing).right_future()
    });
    let served = async {
        // When draining starts, HTTP/2 clients immediately get a GOAWAY. HTTP/1 clients get `Connection: close` with
        // their next response, and idle connections stay open because a request may be in transit.
        let must_close = async {
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => false,
                () = pauses.wait_to_close(connected_at, is_http2) => false,
                () = context.until_outdated(&client, renewals) => false,
                () = context.until_blocked(), if is_etcd_grpc => false,
                Ok(()) = shutdown.changed(), if is_http2 => true,
            }
        };
        let is_draining = tokio::select! {
            served = serving.as_mut() => return served,
            is_draining = polled_when_woken(must_close) => is_draining,
        };
        closing.notify_one();
        if is_draining {
            // Clients that have not seen the GOAWAY yet are served until shutdown.
            tokio::select! {
                served = serving.as_mut() => return served,
                _ = stop.wait_for(|stop| *stop) => {}
            }
        }
        tokio::select! {
            served = serving.as_mut() => served,
            // hyper would keep waiting for a partial request or an unresponsive HTTP/2 client.
            () = watchdog.idle_for(IDLE_LIMIT) => Ok(()),
        }
    };
    tokio::select! {
        served = watchdog.serve(served) => served.unwrap_or_else(|| Err(NOT_READING.into())),
        reason = context.until_forced_close(&client, renewals, watchdog, is_etcd_grpc) => Err(reason.into()),
    }
}

/// Wraps a future that waits for rare events, so that it is not polled for every request of its task.
fn polled_when_woken<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let one = futures::stream::FuturesUnordered::from_iter([future]);
    futures::StreamExt::into_future(one).map(|(output, _)| output.expect("the set has one future"))
}

/// Reads enough to detect the protocol: eight bytes, which is less than the shortest request. An HTTP/2 preface is read
/// in full, because hyper would wait for the rest indefinitely.
async fn first_bytes(stream: &mut Socket) -> io::Result<Vec<u8>> {
    let mut first = vec![0; MAGIC.len()];
    stream.read_exact(&mut first).await?;
    if PREFACE.starts_with(&first) {
        let mut rest = [0; PREFACE.len() - MAGIC.len()];
        stream.read_exact(&mut rest).await?;
        first.extend_from_slice(&rest);
    }
    Ok(first)
}

/// Returns whether a connection comes from this machine.
fn is_local(stream: &TcpStream) -> bool {
    let (Ok(own), Ok(peer)) = (stream.local_addr(), stream.peer_addr()) else {
        return false;
    };
    peer.ip() == own.ip() || peer.ip().to_canonical().is_loopback()
}

/// Enables TCP keepalive, so that an unreachable host does not hold its connection slot forever.
fn keep_alive(stream: &TcpStream) -> nix::Result<()> {
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    setsockopt(stream, sockopt::TcpKeepIdle, &KEEPALIVE_IDLE_S)?;
    setsockopt(stream, sockopt::TcpKeepInterval, &KEEPALIVE_INTERVAL_S)?;
    setsockopt(stream, sockopt::TcpKeepCount, &KEEPALIVE_PROBES)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::tests::gateway;
    use axum::routing::post;
    use mareedb_config::Config;
    use mareedb_ipc::once::Sessions;
    use mareedb_ipc::testing::NodeInProcess;
    use std::net::SocketAddr;
    use tokio::io::AsyncWriteExt;
    use tokio::task::JoinHandle;
    use tokio::time::Instant;

    /// Starts a gRPC server. Returns its address, its stop signal and its task.
    async fn serve_port(
        node: &NodeInProcess,
        routes: axum::Router,
    ) -> (SocketAddr, watch::Sender<bool>, JoinHandle<()>) {
        let pump = gateway(node);
        let (calls, peers) = (pump.calls.clone(), pump.peers.clone());
        let (stop, stopping) = watch::channel(false);
        let router = Router::new(calls, peers.clone(), Sessions::new(), Config::default());
        let context = ServerContext {
            blocked: watch_blocked(&router),
            kv: KvService::new(router.clone()),
            router,
            peers,
            stop: stopping,
            clients: Arc::default(),
        };
        context.router.offer_policy(&bytes::Bytes::new());
        context.router.access.confirm(Instant::now());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let gate = Gate::new(middleware::Api::Grpc(routes), context.router.clone());
        let serving = tokio::spawn(serve(context, listener, gate));
        (addr, stop, serving)
    }

    /// The server has no routes, so any call that reaches hyper fails with UNIMPLEMENTED.
    #[tokio::test]
    async fn from_the_second_request_on_keys_are_served_without_hyper() {
        use mareedb_api::v1::{GetRequest, kv_client::KvClient};
        let node = NodeInProcess::small("{}");
        let (addr, _stop, _serving) = serve_port(&node, axum::Router::new()).await;
        let mut client = KvClient::connect(format!("http://{addr}")).await.unwrap();
        let mut codes = Vec::new();
        for _ in 0..4 {
            let get = GetRequest { key: "key".into(), timeout_ms: 1, ..GetRequest::default() };
            codes.push(client.get(get).await.unwrap_err().code());
        }
        // The node has not joined a cluster yet.
        assert_eq!(codes[2..], [tonic::Code::Unavailable; 2], "{codes:?}");
    }

    /// Simulates a node that was busy for longer than the deadlines of a client's calls.
    #[tokio::test]
    async fn calls_that_are_cancelled_together_leave_the_connection_open() {
        let node = NodeInProcess::small("{}");
        let (addr, _stop, _serving) = serve_port(&node, axum::Router::new()).await;
        let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
            let len = u8::try_from(payload.len()).unwrap();
            [&[0, 0, len, kind, flags, 0, 0, 0, stream], payload].concat()
        };
        let mut sent = [&PREFACE[..], &frame(4, 0, 0, &[])].concat();
        for stream in (1..100).step_by(2) {
            // Send HEADERS for `POST /`, followed by RST_STREAM with CANCEL.
            sent.extend(frame(1, 4, stream, &[0x83, 0x86, 0x84]));
            sent.extend(frame(3, 0, stream, &[0, 0, 0, 8]));
        }
        sent.extend(frame(6, 0, 0, b"is there"));
        let mut connection = TcpStream::connect(addr).await.unwrap();
        connection.write_all(&sent).await.unwrap();
        loop {
            let mut head = [0; 9];
            connection.read_exact(&mut head).await.unwrap();
            let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
            connection.read_exact(&mut payload).await.unwrap();
            assert_ne!(head[3], 7, "GOAWAY: {payload:?}");
            if payload == b"is there" {
                break;
            }
        }
    }

    /// Simulates a client that sends the entire request before reading, as Python's does.
    #[tokio::test]
    async fn upload_rejected_before_its_body_still_gets_the_response() {
        let node = NodeInProcess::small("{}");
        let (addr, _stop, _serving) = serve_port(&node, axum::Router::new()).await;
        let mut connection = TcpStream::connect(addr).await.unwrap();
        let head = b"PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 8000000\r\n\r\n";
        connection.write_all(head).await.unwrap();
        connection.readable().await.unwrap();
        connection.write_all(&vec![0; 8_000_000]).await.unwrap();
        let mut response = String::new();
        connection.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 415"), "{response}");
    }

    #[tokio::test]
    async fn a_stop_waits_for_requests_and_not_for_idle_connections() {
        let node = NodeInProcess::small("{}");
        let routes = axum::Router::new().route("/", post(async |body: String| body));
        let (addr, stop, serving) = serve_port(&node, routes).await;
        let connect = async |bytes: &[u8]| {
            let mut stream = TcpStream::connect(addr).await.unwrap();
            stream.write_all(bytes).await.unwrap();
            stream
        };
        let mut upload =
            connect(b"POST / HTTP/1.1\r\nhost: a\r\ncontent-type: application/grpc\r\ncontent-length: 5\r\n\r\nwh")
                .await;
        let mut peer = connect(MAGIC).await;
        let settings = [&PREFACE[..], &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat();
        // The last client never responds, not even to the ping of an HTTP/2 graceful shutdown.
        let silent: [&[u8]; 4] = [b"", b"GET", b"GET / HTTP/1.1\r\n", &settings];
        let mut connections = Vec::new();
        for bytes in silent {
            connections.push(connect(bytes).await);
        }
        // Once the last connection has been accepted, so have all the others.
        let mut first = [0];
        connections[3].read_exact(&mut first).await.unwrap();
        let stopped = Instant::now();
        stop.send_replace(true);
        for (mut connection, bytes) in connections.into_iter().zip(silent) {
            // Expect EOF, or a reset if the server left data unread.
            let _ = connection.read_to_end(&mut Vec::new()).await;
            assert!(stopped.elapsed() < STOP_LIMIT, "shutdown waited for {bytes:?}");
        }
        assert!(!serving.is_finished());
        let mut end = [0];
        let ended = timeout(IDLE_LIMIT, peer.read(&mut end)).await;
        assert!(ended.is_err(), "peer streams must stay open during an upload: {ended:?}");
        upload.write_all(b"ole").await.unwrap();
        let mut response = String::new();
        upload.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with("\r\n\r\nwhole"), "{response}");
        serving.await.unwrap();
        // Expect EOF or a reset.
        assert!(matches!(peer.read(&mut end).await, Ok(0) | Err(_)));
        assert!(stopped.elapsed() < STOP_LIMIT);
    }
}
