//! Serves `admin.sock`: gRPC to who speaks HTTP/2, else REST. The file's mode has let the caller in.

use super::middleware::Gate;
use super::{Port, ServerContext, serve_admin};
use crate::auth::{Client, Transport};
use crate::daemons::Boards;
use mareedb_ipc::posted::{ADMIN_FD, inherited};
use mareedb_ipc::{Cell, DaemonStatus, Role};
use nix::unistd::{Pid, getpgid};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixListener;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Time that requests in flight have to end at a stop.
const STOP_LIMIT: Duration = Duration::from_secs(3);

/// BOX-3: whether a process is a daemon of this node, or may have been one. storaged has the directory, and io_uring connects for it. No daemon
/// can fork. In this order: one that is no longer on the board was reaped.
fn is_daemon(pid: i32, boards: &Boards) -> bool {
    let status = |role: &Role| boards.supervisor.read::<DaemonStatus>(Cell::Daemon(*role));
    let is_on_board = Role::DAEMONS.iter().any(|role| status(role).is_none_or(|it| it.pid.cast_signed() == pid));
    // 0: it is outside of this node's container.
    pid != 0 && (is_on_board || getpgid(Some(Pid::from_raw(pid))).is_err())
}

/// Serves until the stop.
pub(crate) async fn serve(context: ServerContext, boards: Arc<Boards>, rest: axum::Router, grpc: axum::Router) {
    let listener = inherited(ADMIN_FD).map(std::os::unix::net::UnixListener::from);
    let listener = listener.and_then(|it| it.set_nonblocking(true).and_then(|()| UnixListener::from_std(it)).ok());
    let Some(listener) = listener else { return };
    let gates =
        [(rest, Port::Rest), (grpc, Port::Grpc)].map(|(routes, port)| Gate::new(routes, port, context.router.clone()));
    let (mut stop, mut connections) = (context.stop.clone(), JoinSet::new());
    loop {
        let accepted = tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => break,
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept() => accepted,
        };
        let Ok((stream, _)) = accepted else {
            sleep(Duration::from_millis(20)).await;
            continue;
        };
        let Some(caller) = stream.peer_cred().ok().filter(|it| it.pid().is_some_and(|pid| !is_daemon(pid, &boards)))
        else {
            continue;
        };
        let client = Arc::new(Client { uid: Some(caller.uid()), ..Client::local(Transport::Socket) });
        let connected_at = context.router.pauses.connected_now();
        let gates = gates.each_ref().map(|gate| gate.for_connection(connected_at).of(client.clone()));
        connections.spawn(serve_admin(context.clone(), Box::new(stream), gates));
    }
    let _ = timeout(STOP_LIMIT, connections.join_all()).await;
}
