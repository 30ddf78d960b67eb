//! Selects the replicas of one shard, which flushes and compacts them independently of the other shards.

use super::Store;
use crate::state::replica::Replica;
use mareedb_ipc::wire::{GroupId, ReplicaId};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Some of the store's replicas. It holds handles rather than group ids, because a replica may be dropped concurrently.
pub struct Selection(pub(super) Vec<Arc<Replica>>);

impl Selection {
    /// Returns the size of the data that is applied but not yet flushed.
    pub fn unflushed_bytes(&self) -> u64 {
        self.0.iter().map(|replica| replica.unflushed()).sum()
    }

    /// Estimates the time that a restart would spend applying entries again.
    pub fn replay_time(&self) -> Duration {
        self.0.iter().map(|replica| replica.replay_time()).sum()
    }
}

impl Store {
    /// Returns the replicas for which `is_selected` holds.
    pub fn select(&self, is_selected: impl Fn(GroupId, ReplicaId) -> bool) -> Selection {
        let mut replicas = self.all_replicas();
        replicas.retain(|replica| is_selected(replica.group, replica.id));
        Selection(replicas)
    }

    /// Returns whether a group has more unflushed data than its equal share of `bytes`.
    pub fn exceeds_share(&self, group: GroupId, bytes: u64) -> bool {
        let replicas = self.0.replicas.read();
        replicas.get(&group).is_some_and(|replica| replica.unflushed() > bytes / replicas.len() as u64)
    }

    /// Counts a log other than the first. The logs share the disk reserve and the budget for unflushed data.
    pub fn add_log(&self) {
        self.0.further_logs.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of the node's logs.
    pub fn logs(&self) -> u64 {
        1 + self.0.further_logs.load(Ordering::Relaxed)
    }
}
