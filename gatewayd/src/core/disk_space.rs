//! Rejects writes before the disks are so full that deletes and their cleanup would fail.
//!
//! The check runs before a write is proposed, so applying an entry never depends on a disk. A write is accepted as long as a quorum has space
//! for it: one full disk must not stop a cluster.

use super::Core;
use crate::status::Boards;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::Gauge;
use mareedb_ipc::wire::lasting::command::{Op, Txn};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

const LOW_DISK: &str = "the disk is nearly full on ";

/// Whether a write was rejected for lack of disk space, rather than by `storage.quota_bytes`.
pub(crate) fn is_low_disk(error: &ApiError) -> bool {
    error.message.starts_with(LOW_DISK)
}

/// The free disk space of this node, and estimates for the other members.
///
/// Members report only every few seconds. In between, their files are assumed to grow as this node's do, and to need the same reserve.
#[derive(Default)]
pub(crate) struct DiskSpace {
    boards: OnceLock<Arc<Boards>>,
    /// For each other member, the size of this node's files at which that member's disk would be full.
    capacities: Mutex<BTreeMap<String, u64>>,
    /// The least of those, so that most writes need no lock. It is 0 if there are none.
    least_capacity: AtomicU64,
}

impl DiskSpace {
    /// Starts reading storaged's gauges. Until then no write is rejected.
    pub(crate) fn attach(&self, boards: Arc<Boards>) {
        self.boards.get_or_init(|| boards);
    }

    fn gauge(&self, gauge: Gauge) -> u64 {
        self.boards.get().map_or(0, |boards| boards.storage.get(gauge))
    }

    fn used(&self) -> u64 {
        self.gauge(Gauge::DataBytes) + self.gauge(Gauge::LogFileBytes)
    }

    /// Records the free bytes that another member has just reported, and forgets nodes that are no longer members.
    pub(crate) fn report(&self, node: &str, free_bytes: u64, is_member: impl Fn(&str) -> bool) {
        let mut capacities = self.capacities.lock();
        capacities.insert(node.to_owned(), free_bytes.saturating_add(self.used()));
        capacities.retain(|name, _| is_member(name));
        self.least_capacity.store(capacities.values().copied().min().unwrap_or(0), Ordering::Relaxed);
    }

    /// Whether this node has less than `reserve` free. The gauge is 0 before it is first set.
    fn is_low_here(&self, reserve: u64) -> bool {
        (1..reserve).contains(&self.gauge(Gauge::FreeBytes))
    }

    fn is_low_at(&self, capacity: u64, reserve: u64) -> bool {
        capacity > 0 && capacity.saturating_sub(self.used()) < reserve
    }

    /// Whether any member has less than the reserve for puts free.
    pub(crate) fn is_any_low(&self) -> bool {
        let reserve = self.gauge(Gauge::PutReserveBytes);
        self.is_low_here(reserve) || self.is_low_at(self.least_capacity.load(Ordering::Relaxed), reserve)
    }
}

impl Core {
    /// The names of the online members that have less free space than the gauge `reserve`.
    pub(crate) fn low_disks(&self, reserve: Gauge) -> Vec<String> {
        let (space, Some(view)) = (&self.disk_space, self.view()) else {
            return Vec::new();
        };
        let (reserve, capacities) = (space.gauge(reserve), space.capacities.lock());
        let low = view.members.iter().filter(|member| match Some(member.id) == view.me.id {
            true => space.is_low_here(reserve),
            false => member.online && capacities.get(&member.name).is_some_and(|it| space.is_low_at(*it, reserve)),
        });
        low.map(|member| member.name.clone()).collect()
    }

    /// Rejects a transaction if no quorum of the partition of `key` has disk space for it.
    pub(super) fn check_disk_space(&self, key: &[u8], txn: &Txn) -> Result<(), ApiError> {
        if !self.disk_space.is_any_low() {
            return Ok(());
        }
        let adds_data = txn.ops().any(|op| match op {
            Op::Restore(step) => !step.records.is_empty(),
            op => matches!(op, Op::Put { .. } | Op::PutExpiring { .. }),
        });
        let (reserve, code, remedy) = if adds_data {
            let remedy =
                "Delete keys, or grow the volume. The space of deleted keys comes back after storage.history_ms.";
            (Gauge::PutReserveBytes, ErrorCode::QuotaExceeded, remedy)
        } else if txn.ops().any(|op| matches!(op, Op::Delete { .. } | Op::DeleteRange { .. })) {
            let remedy = "Delete the rest after storage.history_ms, when the space of earlier deletes has come back.";
            (Gauge::DeleteReserveBytes, ErrorCode::Overloaded, remedy)
        } else {
            return Ok(());
        };
        let (low, view) = (self.low_disks(reserve), self.view());
        let Some((view, group)) = view.as_ref().and_then(|view| Some((view, view.partition_of(key)?))) else {
            return Ok(());
        };
        let voters = group.replicas.iter().filter(|(.., is_voter)| *is_voter);
        let quorum = view.bft.as_ref().map_or(voters.clone().count() / 2 + 1, |bft| bft.quorum);
        let online = voters.filter_map(|(_, node, _)| view.member(*node)).filter(|member| member.online);
        let (low, others): (Vec<_>, Vec<_>) = online.map(|it| it.name.clone()).partition(|name| low.contains(name));
        // Without a quorum online, the write fails with the error for that.
        if others.len() >= quorum || others.len() + low.len() < quorum {
            return Ok(());
        }
        let (low, mib) = (low.join(", "), self.disk_space.gauge(reserve) >> 20);
        let why =
            format!("{LOW_DISK}{low}: the last {mib} MiB are reserved for reclaiming space, so the write was rejected");
        Err(ApiError::new(code, why).with_remedy(remedy))
    }
}
