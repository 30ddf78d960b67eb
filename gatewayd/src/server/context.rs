//! The state that all ports share, and the events for which their connections close.

use super::{NOT_READING, STOP_LIMIT};
use crate::auth::Client;
use crate::limits::responses::Watchdog;
use crate::peer::Peers;
use crate::router::Router;
use crate::service::kv::KvService;
use crate::tls::Renewals;
use crate::workers::Workers;
use futures::FutureExt;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::sleep;

/// The state shared by all ports.
#[derive(Clone)]
pub struct ServerContext {
    /// Routes and executes requests.
    pub router: Arc<Router>,
    /// Serves the gRPC fast path.
    pub kv: Arc<KvService>,
    /// Streams to other nodes.
    pub peers: Arc<Peers>,
    /// The threads that serve connections.
    pub workers: Arc<Workers>,
    /// Becomes true when a graceful shutdown starts.
    pub stop: watch::Receiver<bool>,
    /// Whether the node cannot take part in its cluster; see [`watch_blocked`].
    pub blocked: watch::Receiver<bool>,
    /// Tracks client connections, each of which holds a receiver.
    pub clients: Arc<watch::Sender<()>>,
}

impl ServerContext {
    /// Waits until shutdown has started and all clients, whose requests may need other nodes, have disconnected.
    pub(super) async fn all_clients_gone(&self) {
        // The sender lives as long as this process.
        let _ = self.stop.clone().wait_for(|stop| *stop).await;
        self.clients.closed().await;
    }

    /// Waits until the node cannot take part in its cluster.
    pub(super) async fn until_blocked(&self) {
        let _ = self.blocked.clone().wait_for(|is_blocked| *is_blocked).await;
    }

    /// Waits until the client's certificate may no longer be valid.
    pub(super) async fn until_outdated(&self, client: &Client, renewals: Renewals) {
        match client.certificate.as_ref() {
            certificate @ Some(_) => self.peers.tls.outdated(renewals, certificate).await,
            None => std::future::pending().await,
        }
    }

    /// Waits until a connection must be closed despite its open requests, and returns the reason. In-flight requests
    /// get a grace period, after which watches and lease renewals move to another connection.
    pub(super) async fn until_forced_close(
        &self,
        client: &Client,
        renewals: Renewals,
        watchdog: &Watchdog,
        is_etcd_grpc: bool,
    ) -> &'static str {
        tokio::select! {
            () = watchdog.must_close() => NOT_READING,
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
