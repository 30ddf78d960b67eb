//! Serves HTTP on a connection whose protocol is known, and closes the connection gracefully.

use super::client_stream::ClientStream;
use super::fast_path::relay::Grants;
use super::middleware::Gate;
use super::websocket::Upgrading;
use super::{IDLE_LIMIT, NOT_READING, Port, ServeResult, ServerContext, http2};
use crate::limits::STREAMS_MAX;
use crate::limits::responses::Watchdog;
use crate::tls::{Renewals, Socket};
use crate::when_woken::polled_when_woken;
use futures::FutureExt;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// The idle timeout for HTTP/1 connections. It exceeds the pool timeout of most clients and proxies (90 s), because a
/// request sent while the server is closing the connection is lost.
const HTTP1_IDLE_LIMIT: Duration = Duration::from_secs(120);
/// The idle timeout advertised to clients. It is shorter than the real one to allow for requests in transit.
pub(super) const KEEP_ALIVE: &str = "timeout=115";
/// The maximum number of streams that a client may reset before they are accepted. h2's default of 20 would disconnect
/// a client whose deadlines expire together.
pub(super) const PENDING_RESETS_MAX: usize = 1_000;
/// The maximum number of frames for closed streams over a connection's lifetime. Each upload rejected under overload
/// may cause a few.
pub(super) const LATE_FRAMES_MAX: usize = 1 << 20;
/// The size of an HTTP/1 connection's buffers on the etcd port. It limits what arrives of a request that waits for
/// memory, and also the size of the headers.
const ETCD_BUFFER_BYTES: usize = 32 << 10;
/// The HTTP/2 ping interval. Pings detect a client that hangs while its kernel still responds.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(20);

/// The protocol of a client's connection.
pub(super) enum Protocol {
    Http1,
    Http2,
    /// HTTP/2 on the etcd port.
    Etcd(Grants),
}

/// Serves a client's connection, and closes it when the node stops or the client misbehaves.
pub(super) async fn serve_http(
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
        reason = polled_when_woken(context.until_forced_close(&client, renewals, watchdog, is_etcd_grpc)) => {
            Err(reason.into())
        }
    }
}

/// Serves HTTP/1, a WebSocket or native gRPC until the connection ends. After `closing` is notified, the client
/// may start no more requests.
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
    let service = Arc::new(Upgrading::new(gate));
    let mut connection = pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service.clone()));
    tokio::select! {
        biased;
        () = closing.notified() => {
            connection.as_mut().graceful_shutdown();
            connection.await?;
        }
        served = connection.as_mut() => served?,
    }
    service.serve_websocket().await
}
