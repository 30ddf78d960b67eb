//! Adds the nodes that were announced through the etcd API once they have been started (ADR 72).

use super::ClusterAdmin;
use crate::auth::Caller;
use crate::router::FORWARD_TIMEOUT;
use futures::future::join_all;
use mareedb_ipc::wire::META_GROUP;
use mareedb_ipc::wire::stable::members::MembersAction;
use mareedb_ipc::wire::view::ClusterView;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause between two attempts, each of which waits several seconds for its node.
const PAUSE: Duration = Duration::from_millis(500);

/// Returns the addresses of the expected nodes if this node is the coordinator.
fn due_addrs(view: &ClusterView) -> Vec<String> {
    let leads = view.group(META_GROUP).is_some_and(|meta| meta.leader.is_some() && meta.leader == view.me.id);
    view.unstarted().filter(|_| leads).map(|(_, announced)| announced.addr.clone()).collect()
}

impl ClusterAdmin {
    /// Keeps asking the coordinator to add each expected node, for the lifetime of the process.
    pub(crate) async fn admit_expected(self: Arc<Self>) {
        let (mut views, mut logged) = (self.router.calls().watch_view(), Vec::new());
        loop {
            let addrs = views.borrow_and_update().as_deref().map(due_addrs).unwrap_or_default();
            if addrs.is_empty() {
                logged.clear();
                if views.changed().await.is_err() {
                    return;
                }
                continue;
            }
            let obstacles = join_all(addrs.into_iter().map(|addr| self.admit(addr))).await;
            let obstacles: Vec<String> = obstacles.into_iter().flatten().collect();
            for obstacle in obstacles.iter().filter(|obstacle| !logged.contains(*obstacle)) {
                tracing::warn!("{obstacle}");
            }
            logged = obstacles;
            sleep(PAUSE).await;
        }
    }

    /// Makes one attempt, and returns the reason why it has failed.
    async fn admit(&self, addr: String) -> Option<String> {
        let action = MembersAction::Admit { addr: addr.clone() };
        let error = self.change_members(Caller::internal(), action, Instant::now() + FORWARD_TIMEOUT).await.err()?;
        Some(format!("the member that is expected at {addr} has not joined yet: {}", error.message))
    }
}
