//! Accepts connections and detects their protocol.

pub(crate) mod admin_socket;
pub mod authority;
pub mod client_stream;
mod connections;
mod context;
pub mod fast_path;
mod first_window;
mod http2;
mod local_user;
pub mod middleware;
mod peer;
mod serving;
#[cfg(test)]
mod tests;
pub mod websocket;

pub use context::{ServerContext, watch_blocked};

use crate::auth::{Client, Locality, Transport};
use crate::limits::pauses::{self, AcceptQueue};
use crate::limits::responses::Watchdog;
use crate::peer::frame::MAGIC;
use crate::tls::{HANDSHAKE, Socket};
use crate::workers::MovableStream;
use client_stream::ClientStream;
use connections::{ClientSlot, ConnectionLimits, PROBE_LIMIT, Setup};
use fast_path::{ClientSocket, relay};
use mareedb_planted::planted;
use middleware::Gate;
use nix::sys::socket::{MsgFlags, recv, setsockopt, sockopt};
use serving::{Protocol, serve_http};
use socket2::SockRef;
use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// A connection is closed if its first bytes do not arrive within this time.
const FIRST_BYTES_LIMIT: Duration = Duration::from_secs(10);
/// The first bytes of an HTTP/2 connection.
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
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

/// Serves one port until shutdown, then gives in-flight requests a grace period to finish.
pub async fn serve(context: ServerContext, listener: TcpListener, gate: Gate) {
    let limits = ConnectionLimits::new(&context.router);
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
        let (is_peer, stream) = match accepted {
            Ok((stream, _)) => (gate.port() == Port::Grpc && has_sent_magic(&stream), MovableStream::new(stream)),
            Err(error) => {
                // Either there are too many open files, or the connection was aborted before it was accepted.
                tracing::warn!(%error, "failed to accept a connection");
                queue.on_accept_error(&listener);
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        // ONCE-2: the worker cannot know that this thread has stalled while the connection waited.
        context.router.pauses.check();
        let gate = gate.for_connection(queue.on_accepted());
        let Some(setup) = limits.start_setup() else { continue };
        // The connection counts from now on, so that a shutdown keeps the peer streams until it has been served.
        let (connected, shared, limits) = (context.clients.subscribe(), context.clone(), limits.clone());
        let connection = async move {
            if let Err(error) = serve_connection(shared, stream, connected, gate, (&limits, setup)).await {
                tracing::debug!(%error, "connection closed");
            }
        };
        // After a restart, the peers' streams must not wait on a worker behind the clients that depend on them.
        if is_peer {
            connections.spawn(connection);
        } else {
            context.workers.serve(&mut connections, connection);
        }
    }
    drop(listener);
    let drained = timeout(STOP_LIMIT, async { while connections.join_next().await.is_some() {} });
    if drained.await.is_err() {
        tracing::info!("closing connections that are still open after the shutdown grace period");
    }
}

/// Returns whether the first bytes of a plaintext peer stream have already arrived.
fn has_sent_magic(stream: &TcpStream) -> bool {
    let mut first = [0; MAGIC.len()];
    recv(stream.as_raw_fd(), &mut first, MsgFlags::MSG_PEEK) == Ok(first.len()) && first == *MAGIC
}

type ServeResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// Identifies the client and reads enough bytes to detect the protocol. Returns `None` if the connection closes first,
/// as with a TCP health check.
async fn open(
    context: &ServerContext,
    mut stream: MovableStream,
    port: Port,
) -> io::Result<Option<(Socket, Client, Vec<u8>)>> {
    let tcp = stream.get()?;
    let (tls, from) = (&context.peers.tls, tcp.peer_addr()?.ip().to_canonical());
    let mut client = Client { address: Some(from), is_local: is_local(tcp), ..Client::remote(Transport::Plain) };
    if client.is_local {
        client.uid = local_user::owner(tcp.peer_addr()?, tcp.local_addr()?).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot identify a local client, which therefore needs credentials");
            None
        });
        client.locality = client.uid.map_or(Locality::Remote, |uid| local_user::locality(&context.router.config, uid));
    }
    let mut first = [0];
    let mut socket: Socket = if tcp.peek(&mut first).await? > 0 && first == [HANDSHAKE] {
        let secured = tls.accept(stream, from, port == Port::Etcd).await.inspect_err(|error| {
            let is_fault = |error: &&_| **error != mareedb_tls::rustls::Error::NoApplicationProtocol;
            if let Some(reason) = mareedb_tls::tls_error(error).filter(is_fault) {
                context.router.audit.handshake_failed(from, &mareedb_tls::explain(reason));
            }
        })?;
        client.transport = if secured.is_node { Transport::Node } else { Transport::Tls };
        (client.certificate, client.node_key) = (secured.proven.certificate, secured.proven.key);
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

/// Serves an `admin.sock` connection through the REST or gRPC middleware. It needs neither a slot nor memory, so an
/// operator can always connect.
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
    let stream = ClientStream::http1(first, stream, rest.requests(), None);
    serve_http(&context, stream, rest, renewals, &watchdog, Protocol::Http1).await
}

async fn serve_connection(
    context: ServerContext,
    mut stream: MovableStream,
    connected: watch::Receiver<()>,
    gate: Gate,
    (limits, setup): (&ConnectionLimits, Setup),
) -> ServeResult {
    let (port, tcp) = (gate.port(), &*stream.get()?);
    tcp.set_nodelay(true)?;
    keep_alive(tcp)?;
    // On a peer stream this affects only replies, since nothing else is sent on an accepted connection.
    SockRef::from(tcp).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    let renewals = context.peers.tls.renewals();
    // The maximum request timeout also limits how long a client may take to read a response.
    let limit = Duration::from_millis(context.router.config.limits.timeout_ms_max);
    let watchdog = Watchdog::new(limit);
    // The future is boxed because the handshake briefly needs several kilobytes.
    let opened = Box::pin(limits.unless_evicted(&watchdog, with_setup_timeout(&context, open(&context, stream, port))));
    let Some((stream, client, first)) = opened.await.flatten().transpose()?.flatten() else { return Ok(()) };
    if port == Port::Grpc && first == MAGIC {
        let _memory = setup.into_memory();
        drop(connected);
        let serving = Box::pin(peer::serve(&context, stream, client, renewals));
        tokio::select! {
            served = serving => served?,
            () = context.all_clients_gone() => {}
        }
        return Ok(());
    }
    // A connection beyond a limit is closed immediately, so that the client can try another node.
    let admitted = limits.admit(setup, &first, client.transport != Transport::Plain);
    let Some(ClientSlot { slot: _slot, memory, unreserved }) = admitted else { return Ok(()) };
    let gate = gate.with_client(Arc::new(client));
    if first != PREFACE {
        let stream = ClientStream::http1(first, stream, gate.requests(), Some(memory));
        if unreserved.is_some() {
            gate.requests().allow_only_one();
            let serving = Box::pin(serve_http(&context, stream, gate, renewals, &watchdog, Protocol::Http1));
            return timeout(PROBE_LIMIT, serving).await?;
        }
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
    let socket = ClientSocket::new(context.kv.clone(), etcd, client.clone(), stream, near, watchdog.connection());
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
