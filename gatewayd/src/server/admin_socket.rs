//! Serves `admin.sock`, with gRPC for HTTP/2 clients and REST for all others. The socket's file mode controls access.

use super::middleware::Gate;
use super::{STOP_LIMIT, ServerContext, serve_admin};
use crate::auth::{Client, Transport};
use crate::daemons::StatusPages;
use mareedb_ipc::file_broker::{ADMIN_FD, inherited};
use mareedb_ipc::{Cell, DaemonStatus, Role};
use mareedb_planted::planted;
use nix::unistd::{Pid, getpgid};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixListener;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Returns whether a process is, or may have been, a daemon of this node (BOX-3).
///
/// storaged can access the socket's directory and could connect through io_uring. Daemons cannot fork, so checking the
/// PID is sufficient. The order of the checks matters: a daemon that is no longer on the status page has already been
/// reaped.
fn is_daemon(pid: i32, status_pages: &StatusPages) -> bool {
    planted!(DaemonsServed => return false);
    let status = |role: &Role| status_pages.supervisor.read::<DaemonStatus>(Cell::Daemon(*role));
    let is_on_status_page = Role::DAEMONS.iter().any(|role| status(role).is_none_or(|it| it.pid.cast_signed() == pid));
    // A PID of 0 means that the process is outside this node's container.
    pid != 0 && (is_on_status_page || getpgid(Some(Pid::from_raw(pid))).is_err())
}

/// Serves the admin socket until shutdown. `gates` are those of the REST and gRPC ports.
pub(crate) async fn serve(context: ServerContext, status_pages: Arc<StatusPages>, gates: [Gate; 2]) {
    let listener = inherited(ADMIN_FD).map(std::os::unix::net::UnixListener::from);
    let listener = listener.and_then(|it| it.set_nonblocking(true).and_then(|()| UnixListener::from_std(it)).ok());
    let Some(listener) = listener else { return };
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
        let Some(caller) =
            stream.peer_cred().ok().filter(|it| it.pid().is_some_and(|pid| !is_daemon(pid, &status_pages)))
        else {
            continue;
        };
        let client = Arc::new(Client { uid: Some(caller.uid()), ..Client::local(Transport::Socket) });
        let connected_at = context.router.pauses.connected_now();
        let gates = gates.each_ref().map(|gate| gate.for_connection(connected_at).with_client(client.clone()));
        connections.spawn(serve_admin(context.clone(), Box::new(stream), gates));
    }
    let _ = timeout(STOP_LIMIT, connections.join_all()).await;
}
