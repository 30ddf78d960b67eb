//! Rejects writes before the disks are so full that deletes and their cleanup would fail.
//!
//! The check runs before a write is proposed, so applying an entry never depends on a disk. A write is accepted as long
//! as a quorum has space for it: one full disk must not stop a cluster.

use super::Router;
use crate::daemons::StatusPages;
use crate::peer::frame::RejectedPut;
use crate::view::quorum_size;
use mareedb_api::{ApiError, ErrorCode, v1};
use mareedb_config::bounds::{
    DISK_RESERVE_BYTES, DISK_RESERVE_FACTOR, DISK_RESERVE_STORED_MIN, DISK_RESERVE_TABLES_MAX,
};
use mareedb_ipc::wire::ETCD_GROUP;
use mareedb_ipc::wire::stable::command::{Op, Txn};
use mareedb_ipc::wire::stable::etcd::{EtcdRequest, Step};
use mareedb_ipc::wire::view::{ClusterView, GroupView, MemberView};
use mareedb_ipc::{Cell, EtcdUsage, Gauge};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

const LOW_DISK: &str = "the disk is nearly full on ";
/// A replica keeps this much history of a delete in memory if its disk is full.
const ALWAYS_ALLOWED_BYTES: u64 = 160 << 20;

/// Whether a write was rejected for lack of disk space, rather than by `storage.quota_bytes`.
pub(crate) fn is_low_disk(error: &ApiError) -> bool {
    error.message.starts_with(LOW_DISK)
}

/// The disk space of one node, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Space {
    /// Free space. This is 0 only while it is unknown.
    free: u64,
    used: u64,
    pub(crate) put_reserve: u64,
    pub(crate) delete_reserve: u64,
}

/// The effect of a write on stored data, which selects the reserve that applies to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WriteKind {
    Put,
    Delete,
}

impl WriteKind {
    /// Returns `None` for an operation that is allowed however full the disk is.
    fn of(op: &Op) -> Option<WriteKind> {
        let of_step = |step: &Step| match step {
            Step::Put { .. } => Some(WriteKind::Put),
            Step::Delete { .. } => Some(WriteKind::Delete),
            _ => None,
        };
        match op {
            Op::Put { .. } | Op::PutExpiring { .. } => Some(WriteKind::Put),
            Op::Restore(step) if !step.records.is_empty() => Some(WriteKind::Put),
            Op::Delete { .. } | Op::DeleteRange { .. } => Some(WriteKind::Delete),
            Op::Etcd(request) => match &**request {
                EtcdRequest::Steps { steps, .. } => steps.iter().filter_map(of_step).min(),
                EtcdRequest::Restore { step, .. } if !step.records.is_empty() => Some(WriteKind::Put),
                EtcdRequest::UpdateImport { updates, .. } if !updates.is_empty() => Some(WriteKind::Put),
                _ => None,
            },
            _ => None,
        }
    }
}

impl Space {
    /// Returns the free space that puts may still use, or `None` if it is unknown.
    pub(crate) fn available_for_puts(&self) -> Option<u64> {
        (self.free > 0).then(|| self.free.saturating_sub(self.put_reserve))
    }

    /// Returns the most space that is left once `bytes` have passed through a log that retains `retained_bytes`.
    pub(crate) fn after_logging(self, bytes: u64, retained_bytes: u64) -> Space {
        let growth = bytes.min(retained_bytes).saturating_sub(self.used);
        Space { free: self.free.saturating_sub(growth).max(self.free.min(1)), ..self }
    }

    /// Returns the least space that is missing for `bytes` of new keys and values and for the reserve that they cause,
    /// once `freed_bytes` are deleted. `table_bytes` of them are stored in tables. Returns `None` if they may fit.
    pub(crate) fn shortfall(&self, bytes: u64, table_bytes: u64, freed_bytes: u64) -> Option<u64> {
        // The reserve for the present data may go with it.
        let before = if freed_bytes > 0 { 0 } else { self.put_reserve };
        let for_tables = before.max(DISK_RESERVE_BYTES).saturating_add(table_bytes);
        let after = for_tables
            .min(DISK_RESERVE_BYTES + DISK_RESERVE_TABLES_MAX)
            .min(bytes.saturating_mul(DISK_RESERVE_FACTOR).saturating_add(before));
        let reserve = if before == 0 && bytes < DISK_RESERVE_STORED_MIN { 0 } else { after.max(before) };
        let missing = bytes.saturating_add(reserve).saturating_sub(self.free.saturating_add(freed_bytes));
        (self.free > 0 && missing > 0).then_some(missing)
    }

    fn is_low(&self, kind: WriteKind) -> bool {
        let reserve = match kind {
            WriteKind::Put => self.put_reserve,
            WriteKind::Delete => self.delete_reserve,
        };
        (1..reserve).contains(&self.free)
    }
}

/// The space that another member has reported, and this node's space at that time.
struct Report {
    member: Space,
    local: Space,
}

impl Report {
    /// Members report only every few seconds. In between, their files and reserves are assumed to grow as the local
    /// ones do.
    fn estimate(&self, local: Space) -> Space {
        let growth = |of: fn(&Space) -> u64| of(&local).saturating_sub(of(&self.local));
        Space {
            free: self.member.free.saturating_sub(growth(|space| space.used)).max(1),
            put_reserve: self.member.put_reserve.saturating_add(growth(|space| space.put_reserve)),
            // This reserve jumps from 0 when a cleanup becomes pending, and the member may have made that jump already.
            delete_reserve: self.member.delete_reserve.max(growth(|space| space.delete_reserve)),
            ..self.member
        }
    }
}

/// The disk space of this node, and estimates for the other members.
#[derive(Default)]
pub(crate) struct DiskSpace {
    status_pages: OnceLock<Arc<StatusPages>>,
    reports: RwLock<BTreeMap<String, Report>>,
    /// The last put of the etcd API that a member has rejected, unless its alarm was disarmed.
    pub(crate) rejected_put: Mutex<Option<RejectedPut>>,
}

impl DiskSpace {
    /// Starts reading storaged's gauges. Until then no write is rejected.
    pub(crate) fn attach(&self, status_pages: Arc<StatusPages>) {
        self.status_pages.get_or_init(|| status_pages);
    }

    /// Reads this node's space from storaged's gauges.
    pub(crate) fn local(&self) -> Space {
        let gauge = |gauge| self.status_pages.get().map_or(0, |status_pages| status_pages.storage.get(gauge));
        Space {
            free: gauge(Gauge::FreeBytes),
            used: gauge(Gauge::DataBytes) + gauge(Gauge::LogFileBytes),
            put_reserve: gauge(Gauge::PutReserveBytes),
            delete_reserve: gauge(Gauge::DeleteReserveBytes),
        }
    }

    /// Returns the size of this node's replica of the etcd key space, if it has one.
    pub(crate) fn etcd_usage(&self) -> Option<EtcdUsage> {
        self.status_pages.get()?.storage.read(Cell::EtcdUsage).flatten()
    }

    /// Records the space that another member has just reported, and forgets nodes that are no longer members.
    pub(crate) fn report(&self, node: &str, stats: &v1::VitalsResponse, is_member: impl Fn(&str) -> bool) {
        let disk = stats.status.as_ref().and_then(|status| status.disk.as_ref());
        let Some(disk) = disk.filter(|disk| disk.free_bytes > 0) else { return };
        let local = self.local();
        let member = Space {
            free: disk.free_bytes,
            used: disk.data_bytes,
            // Releases that report no reserve have no partitions either, so they store the same data as this node.
            put_reserve: stats.put_reserve_bytes.unwrap_or(local.put_reserve),
            delete_reserve: stats.delete_reserve_bytes.unwrap_or(local.delete_reserve),
        };
        let mut reports = self.reports.write();
        reports.insert(node.to_owned(), Report { member, local });
        reports.retain(|name, _| is_member(name));
    }

    /// Returns the space that every member has for the history of a delete, or `None` if all stored data would fit. The
    /// history of very short keys can be several times as large as they are in a table.
    pub(crate) fn history_bytes_max(&self) -> Option<u64> {
        self.scarce_bytes().map(|free| ALWAYS_ALLOWED_BYTES.max(free / 2))
    }

    /// Returns the space that every member has for copies of stored values, or `None` if all stored data would fit.
    pub(crate) fn copied_bytes_max(&self) -> Option<u64> {
        self.scarce_bytes().map(|free| free / 2)
    }

    /// Returns the least free space among the members that have less than four times their data.
    fn scarce_bytes(&self) -> Option<u64> {
        let (local, reports) = (self.local(), self.reports.read());
        let spaces = reports.values().map(|report| report.estimate(local)).chain([local]);
        spaces.filter(|space| (1..space.used.saturating_mul(4)).contains(&space.free)).map(|space| space.free).min()
    }

    /// Whether any member has less free space than its reserve for puts.
    pub(crate) fn is_any_low(&self) -> bool {
        let (local, reports) = (self.local(), self.reports.read());
        reports.values().map(|report| report.estimate(local)).chain([local]).any(|space| space.is_low(WriteKind::Put))
    }
}

impl Router {
    /// Returns how many of `leases` etcd leases may end together, and the limit for the history that each may write, if
    /// there is one (ETCD-16).
    pub(crate) fn share_lease_history(&self, leases: u64) -> (u64, Option<u64>) {
        let Some(bytes) = self.disk_space.history_bytes_max() else { return (leases, None) };
        // A lease that exceeds its share needs a round of its own, so the shares must not become small.
        let leases = leases.min(bytes / ALWAYS_ALLOWED_BYTES);
        (leases, Some(bytes / leases))
    }

    /// Returns the space of a member, or `None` if it is offline or has not reported it.
    pub(crate) fn space_of(&self, view: &ClusterView, member: &MemberView) -> Option<Space> {
        let local = self.disk_space.local();
        if Some(member.id) == view.me.id {
            return Some(local);
        }
        self.disk_space.reports.read().get(&member.name).filter(|_| member.online).map(|it| it.estimate(local))
    }

    /// The names of the online members that have too little free space for this kind of write.
    pub(crate) fn low_disks(&self, kind: WriteKind) -> Vec<String> {
        let Some(view) = self.view() else {
            return Vec::new();
        };
        let low = view.members.iter().filter(|member| self.space_of(&view, member).is_some_and(|it| it.is_low(kind)));
        low.map(|member| member.name.clone()).collect()
    }

    /// Returns the voters of a group whose disks keep it from accepting this kind of write, or none if it accepts them.
    pub(crate) fn blocking_disks<'a>(
        &self,
        view: &'a ClusterView,
        group: &GroupView,
        kind: WriteKind,
    ) -> Vec<&'a MemberView> {
        let low = self.low_disks(kind);
        let voters = group.replicas.iter().filter(|(.., is_voter)| *is_voter);
        let quorum = quorum_size(view, voters.clone().count());
        let online = voters.filter_map(|(_, node, _)| view.member(*node)).filter(|member| member.online);
        let (low, others): (Vec<_>, Vec<_>) = online.partition(|member| low.contains(&member.name));
        // If no quorum is online, a write fails with a quorum error instead.
        if others.len() >= quorum || others.len() + low.len() < quorum { Vec::new() } else { low }
    }

    /// Rejects a transaction if no quorum of the partition of `key` has disk space for it.
    pub(super) fn check_disk_space(&self, key: &[u8], txn: &Txn) -> Result<(), ApiError> {
        if !self.disk_space.is_any_low() {
            return Ok(());
        }
        let Some(kind) = txn.ops().filter_map(WriteKind::of).min() else { return Ok(()) };
        let (code, remedy) = match kind {
            WriteKind::Put => (
                ErrorCode::QuotaExceeded,
                "Delete keys or grow the volume. The space of deleted keys is reclaimed after storage.history_ms.",
            ),
            WriteKind::Delete => (
                ErrorCode::Overloaded,
                "Delete the remaining keys after storage.history_ms, when the space of earlier deletes has been \
                 reclaimed.",
            ),
        };
        let view = self.view();
        let Some(view) = view.as_deref() else { return Ok(()) };
        let Some(group) = (if txn.etcd().is_some() { view.group(ETCD_GROUP) } else { view.partition_of(key) }) else {
            return Ok(());
        };
        let low: Vec<&str> = self.blocking_disks(view, group, kind).into_iter().map(|it| it.name.as_str()).collect();
        if low.is_empty() {
            return Ok(());
        }
        let reason = format!(
            "{LOW_DISK}{}: the remaining space is reserved for compaction, so the write was rejected",
            low.join(", ")
        );
        let compact = view.group(ETCD_GROUP).map_or("", |_| " Old versions of etcd keys need etcdctl compact.");
        Err(ApiError::new(code, reason).with_remedy(format!("{remedy}{compact}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_without_data_enforces_the_reserve_that_a_member_reports() {
        let space = DiskSpace::default();
        for (put_reserve_bytes, is_low) in [(None, false), (Some(101), true), (Some(100), false)] {
            let mut stats = v1::VitalsResponse { put_reserve_bytes, ..Default::default() };
            stats.status.get_or_insert_default().disk.get_or_insert_default().free_bytes = 100;
            space.report("node2", &stats, |_| true);
            assert_eq!(space.is_any_low(), is_low);
        }
    }

    #[test]
    fn new_data_needs_space_for_itself_and_for_its_reserve() {
        for ([free, put_reserve], [bytes, table_bytes, freed], expected) in [
            ([0, 0], [500, 0, 0], None),
            ([3, 0], [3, 3, 0], None),
            ([40, 0], [10, 0, 0], Some(10)),
            ([200, 0], [104, 0, 0], None),
            ([200, 0], [104, 104, 0], Some(104)),
            ([200, 150], [30, 30, 0], Some(10)),
            ([200, 150], [300, 0, 196], None),
            ([9_000, 0], [8_000, 8_000, 0], Some(632)),
        ] {
            let space = Space { free: free << 20, put_reserve: put_reserve << 20, ..Space::default() };
            let missing = space.shortfall(bytes << 20, table_bytes << 20, freed << 20);
            assert_eq!(missing.map(|it| it >> 20), expected, "{space:?}, {bytes} MiB");
        }
        let free_after = |free, used| Space { free, used, ..Space::default() }.after_logging(500, 32).free;
        assert_eq!([free_after(100, 10), free_after(100, 40), free_after(5, 0), free_after(0, 0)], [78, 100, 1, 0]);
    }

    #[test]
    fn local_growth_stops_puts_first_and_deletes_only_while_a_cleanup_is_pending() {
        let local = Space { free: 9_000, used: 500, put_reserve: 300, delete_reserve: 0 };
        let report = Report { member: Space { free: 120, put_reserve: 100, ..local }, local };
        for (used, delete_reserve, expected) in
            [(520, 50, [false, false]), (521, 50, [true, false]), (571, 50, [true, true]), (900, 0, [true, false])]
        {
            let estimate = report.estimate(Space { used, delete_reserve, ..local });
            assert_eq!([WriteKind::Put, WriteKind::Delete].map(|kind| estimate.is_low(kind)), expected, "{estimate:?}");
        }
    }
}
