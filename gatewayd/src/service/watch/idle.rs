//! Lets the watches of idle partitions make progress. A list returns a ticket, which an idle partition's own clock never
//! reaches, but a client may wait for its watch to report that revision (WATCH-7).

use super::feed::WAIT;
use crate::router::{PartitionRef, Router};
use futures::StreamExt;
use mareedb_ipc::wire::GroupId;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use tokio::time::{Instant, sleep};

/// Maximum number of partitions that close a ticket concurrently.
const CONCURRENCY_MAX: usize = 64;

/// The watched partitions that have recently had no change.
#[derive(Default)]
pub(super) struct IdlePartitions(Mutex<BTreeSet<GroupId>>);

impl IdlePartitions {
    pub(super) fn add(&self, router: &Router, parts: &[PartitionRef]) {
        if router.is_partitioned() {
            self.0.lock().extend(parts.iter().map(|part| part.group).filter(|group| !group.is_etcd()));
        }
    }

    /// Periodically closes a new ticket in the idle partitions, which their next pages then reach. Never returns.
    pub(super) async fn keep_closing(&self, router: &Router) {
        loop {
            sleep(WAIT).await;
            let mut groups = std::mem::take(&mut *self.0.lock());
            groups.retain(|group| router.leader_of(*group).is_ok());
            // After a failure, the watches still deliver changes, and their partitions are added again.
            if !groups.is_empty()
                && let Ok(ticket) = router.take_ticket(Instant::now() + WAIT).await
            {
                let close = |group| async move { drop(router.close(group, ticket, Instant::now() + WAIT).await) };
                futures::stream::iter(groups).for_each_concurrent(CONCURRENCY_MAX, close).await;
            }
        }
    }
}
