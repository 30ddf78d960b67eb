//! Queries from gatewayd to a replica for data other than keys: changes for watches, leases and backup chunks. Since
//! level 4, they can also be forwarded to a replica on another node.

use super::command::Item;
use super::etcd::{Page, PageQuery, ScanPage, ScanQuery};
use super::forwarded::ReadError;
use super::restore::Record;
use super::shared_lease::SharedLease;
use crate::wire::{GroupId, RandomId, Revision};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A query that one replica serves from its local state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalQuery {
    /// The group.
    pub group: GroupId,
    /// The range epoch used for routing, or 0 to accept any epoch.
    pub epoch: u64,
    /// The index that must be applied before the query runs, or 0 to run it immediately.
    pub min_index: u64,
    /// The query to run.
    pub kind: LocalQueryKind,
}

/// The operation of a [`LocalQuery`]. Unless noted otherwise, it returns the [`LocalQueryResponse`] variant of the same
/// name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LocalQueryKind {
    /// Returns the replica's progress and pending work.
    Status,
    /// Returns a page of changes.
    Changes(ChangesQuery),
    /// Returns the retained changes of one key, newest first.
    Versions {
        /// The key.
        key: Bytes,
        /// Only changes before this revision are returned.
        before: Revision,
        /// Maximum number of changes to return.
        limit: u32,
    },
    /// Returns leases in id order.
    Leases {
        /// The lowest lease id to return.
        from: u64,
        /// Maximum number of leases to return.
        limit: u32,
    },
    /// Returns the keys attached to a lease, in key order.
    LeaseKeys {
        /// The lease id.
        lease: u64,
        /// Maximum number of keys to return.
        limit: u32,
    },
    /// Pins the current state for a backup.
    BeginBackup,
    /// Returns the next records of a backup. Reading the last records releases the pin.
    Backup {
        /// The result of [`LocalQueryKind::BeginBackup`] on this or another node.
        point: BackupPoint,
        /// The cursor from the previous response, or empty to start at the beginning.
        cursor: Bytes,
    },
    /// Pins one of several partitions for a backup at a revision that it has already reached. The response is
    /// [`LocalQueryResponse::BeginBackup`].
    PinBackup {
        /// The backup id.
        backup: RandomId,
        /// The revision to read at.
        revision: Revision,
    },
    /// Extends the lifetime of a backup's pins on this node. The response is [`LocalQueryResponse::Done`].
    KeepBackup {
        /// The backup id.
        backup: RandomId,
    },
    /// Returns the status of every data group on this node in which something can expire, regardless of the query's
    /// group. The response is [`LocalQueryResponse::Expiries`]. This query is never forwarded.
    Expiring,
    /// Returns the items attached to a lease, in key order and without values.
    LeaseItems {
        /// The lease id.
        lease: u64,
        /// The key to start at.
        from: Bytes,
    },
    /// Returns the revision at which the group reached level 4, if it has.
    PartitionLevelSince,
    /// Returns a page of the etcd key space.
    EtcdPage(PageQuery),
    /// Returns a page of the etcd key space, of a given size. Since level 5.
    EtcdScan(ScanQuery),
    /// Returns a live lease and the time that it has left. Since level 5.
    Lease {
        /// The lease id.
        id: u64,
    },
    /// Returns where a lease may have keys, unless it has ended. The response is [`LocalQueryResponse::SharedLeases`].
    /// Since level 5.
    SharedLease {
        /// The lease id.
        id: u64,
    },
    /// Returns a page of the leases that wait to be closed in their adopters, in id order. The response is
    /// [`LocalQueryResponse::SharedLeases`]. Since level 5.
    EndingLeases {
        /// The lowest lease id to return.
        from: u64,
    },
    /// Returns whether the group has ever had a key, a restore or a split. Since level 5.
    IsUsed,
    /// The total size of the keys and values, and that of the files. It is never sent to another node.
    DataBytes,
}

/// A position in the sequence of changes, which is ordered by revision and then by key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The revision.
    pub revision: Revision,
    /// The position is just after this key's change, or after the entire revision if this is `None`.
    pub key: Option<Bytes>,
}

impl Position {
    /// Returns the position after all changes of `revision`.
    pub fn after(revision: Revision) -> Position {
        Position { revision, key: None }
    }

    /// Returns the last revision that is entirely before this position.
    pub fn last_complete_revision(&self) -> Revision {
        Revision(self.revision.0.saturating_sub(self.key.is_some().into()))
    }

    /// Returns whether this position precedes the change to `key` at `revision`.
    pub fn is_before(&self, revision: Revision, key: &[u8]) -> bool {
        let is_later_key = revision == self.revision && self.key.as_ref().is_some_and(|own| key > own);
        revision > self.revision || is_later_key
    }
}

/// Restricts a watch to one type of change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeTypeFilter {
    /// Puts.
    Puts,
    /// Deletions, including those caused by expiry.
    Deletions,
    /// Changes caused by expiry.
    Expired,
}

/// Selects changes by key range and type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filter {
    /// Sorted, non-overlapping `(start, end)` ranges. An empty end means no upper bound.
    ranges: Vec<(Bytes, Bytes)>,
    only: Option<ChangeTypeFilter>,
}

impl Filter {
    /// Creates a filter for the given ranges, which may overlap or be empty.
    pub fn new(mut input: Vec<(Bytes, Bytes)>, only: Option<ChangeTypeFilter>) -> Filter {
        input.retain(|(start, end)| end.is_empty() || start < end);
        input.sort_unstable();
        let mut ranges: Vec<(Bytes, Bytes)> = Vec::with_capacity(input.len());
        for (start, end) in input {
            match ranges.last_mut() {
                Some((_, last)) if last.is_empty() => break,
                Some((_, last)) if start < *last => {
                    if end.is_empty() || end > *last {
                        *last = end;
                    }
                }
                _ => ranges.push((start, end)),
            }
        }
        Filter { ranges, only }
    }

    /// Restricts the filter to `range`. Returns `None` if the two do not intersect.
    pub fn within(&self, range: &super::log::KeyRange) -> Option<Filter> {
        let ranges: Vec<_> = self.ranges.iter().filter_map(|(start, end)| range.clip(start, end)).collect();
        (!ranges.is_empty()).then_some(Filter { ranges, only: self.only })
    }

    /// Returns a filter that matches every change.
    pub fn all() -> Filter {
        Filter::new(vec![(Bytes::new(), Bytes::new())], None)
    }

    /// Returns the `(start, end)` ranges in ascending order.
    pub fn ranges(&self) -> &[(Bytes, Bytes)] {
        &self.ranges
    }

    /// Returns whether a change with this key and kind matches the filter.
    pub fn matches(&self, key: &[u8], kind: ChangeKind) -> bool {
        let is_kind = match self.only {
            None => true,
            Some(ChangeTypeFilter::Puts) => !kind.is_deletion,
            Some(ChangeTypeFilter::Deletions) => kind.is_deletion,
            Some(ChangeTypeFilter::Expired) => kind.is_expiry,
        };
        let before = &self.ranges[..self.ranges.partition_point(|(start, _)| **start <= *key)];
        is_kind && before.last().is_some_and(|(_, end)| end.is_empty() || *key < **end)
    }
}

/// The amount of detail to return for each change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Detail {
    /// Only the revision, key and kind, which does not require reading any version.
    Index,
    /// The items in addition to the revision, key and kind.
    Items {
        /// Whether to include values.
        values: bool,
        /// Whether to include the item as it was before each change.
        previous: bool,
    },
}

/// The parameters of [`LocalQueryKind::Changes`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangesQuery {
    /// Only changes after this position are returned.
    pub after: Position,
    /// The last revision to include.
    pub until: Revision,
    /// Selects the changes to return.
    pub filter: Filter,
    /// The amount of detail to return for each change.
    pub detail: Detail,
    /// Once the page reaches this size, it ends after the current revision.
    pub target_bytes: u32,
}

/// The effect of a change on its key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeKind {
    /// Whether the key was deleted rather than written.
    pub is_deletion: bool,
    /// Whether the expiry of a TTL or an unrenewed lease caused the change.
    pub is_expiry: bool,
}

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The revision of the change.
    pub revision: Revision,
    /// The key.
    pub key: Bytes,
    /// The effect on the key.
    pub kind: ChangeKind,
    /// The user who made the change, or empty if unknown.
    pub by: String,
    /// The item that a put wrote, if requested.
    pub item: Option<Item>,
    /// The item before the change, if requested.
    pub previous: Option<Item>,
}

impl Change {
    /// Returns the approximate size in bytes, in a message or in memory.
    pub fn bytes(&self) -> usize {
        /// Space for the numeric fields of a change and its items.
        const OVERHEAD_BYTES: usize = 96;
        let items = self.item.iter().chain(&self.previous);
        OVERHEAD_BYTES + self.key.len() + self.by.len() + items.map(Item::bytes).sum::<usize>()
    }
}

/// A page of consecutive changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangesPage {
    /// The changes, ordered by revision. Within a revision, native changes are in key order.
    #[serde(deserialize_with = "crate::wire::large::deserialize_together")]
    pub changes: Vec<Change>,
    /// The position up to which all matching changes have been returned. If it is inside a revision, another change of
    /// that revision follows.
    pub upto: Position,
    /// Whether the previous item of the page's only change was omitted because it did not fit.
    pub previous_omitted: bool,
    /// The applied index at the time of the read.
    pub applied_index: u64,
    /// The replica's revision clock at the time of the read.
    pub newest: Revision,
    /// Identifies the replica's most recent rebuild, if any.
    pub rebuild: Option<u64>,
}

/// A replica's progress and pending work, as returned by [`LocalQueryKind::Status`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// The group's format level.
    pub level: u32,
    /// The revision of the last command.
    pub revision: Revision,
    /// The expiry clock at `revision`.
    pub clock_ms: u64,
    /// The expiry clock time at which something may next be due, or `None` if nothing can expire.
    pub due_ms: Option<u64>,
    /// Number of leases.
    pub leases: u64,
    /// Whether a restore is in progress.
    pub is_restoring: bool,
    /// The oldest revision that can be read.
    pub oldest: Revision,
    /// The prefixes with extended history, each with its retention period and oldest revision.
    pub retained: Vec<(Bytes, u64, Revision)>,
}

/// The status of a live lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseStatus {
    /// The lease id.
    pub id: u64,
    /// The TTL that each renewal grants.
    pub ttl_ms: u64,
    /// The earliest time at which the lease can expire, in Unix milliseconds.
    pub unix_ms: u64,
    /// The user who granted the lease, or empty if unknown.
    pub by: String,
}

/// The point in time that a backup captures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPoint {
    /// Identifies the pinned state.
    pub pin: RandomId,
    /// The revision of the last command.
    pub revision: Revision,
    /// The expiry clock at `revision`.
    pub clock_ms: u64,
    /// Total size of all keys and values, in bytes.
    pub data_bytes: u64,
}

/// The response to a [`LocalQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LocalQueryResponse {
    /// The response to [`LocalQueryKind::Status`].
    Status(ReplicaStatus),
    /// The response to [`LocalQueryKind::Changes`].
    Changes(ChangesPage),
    /// The response to [`LocalQueryKind::Versions`], and whether more changes remain.
    Versions(Vec<Change>, bool),
    /// The response to [`LocalQueryKind::Leases`].
    Leases(Vec<LeaseStatus>),
    /// The response to [`LocalQueryKind::LeaseKeys`], and whether more keys remain.
    LeaseKeys(Vec<Bytes>, bool),
    /// The response to [`LocalQueryKind::BeginBackup`] and [`LocalQueryKind::PinBackup`].
    BeginBackup(BackupPoint),
    /// The response to [`LocalQueryKind::Backup`], and the next cursor if more records remain.
    Backup(Vec<Record>, Option<Bytes>),
    /// The response to [`LocalQueryKind::KeepBackup`].
    Done,
    /// The response to [`LocalQueryKind::Expiring`] in release 0.3.
    Expiring(Vec<(GroupId, ReplicaStatus)>),
    /// The response to [`LocalQueryKind::LeaseItems`], and whether more items remain.
    LeaseItems(Vec<Item>, bool),
    /// The response to [`LocalQueryKind::PartitionLevelSince`].
    PartitionLevelSince(Option<Revision>),
    /// The response to [`LocalQueryKind::EtcdPage`].
    EtcdPage(Page),
    /// The response to [`LocalQueryKind::EtcdScan`].
    EtcdScan(ScanPage),
    /// The response to [`LocalQueryKind::Lease`], with the remaining milliseconds as of the last applied entry.
    Lease(Option<(LeaseStatus, u64)>),
    /// The response to [`LocalQueryKind::SharedLease`] and [`LocalQueryKind::EndingLeases`].
    SharedLeases(Vec<SharedLease>),
    /// The response to [`LocalQueryKind::IsUsed`].
    IsUsed(bool),
    /// The response to [`LocalQueryKind::Expiring`].
    Expiries(Expiries),
    /// The response to [`LocalQueryKind::DataBytes`].
    DataBytes {
        /// The size of the current keys and values, which the quota limits.
        live: u64,
        /// The size of the replica's files, which also hold its history.
        on_disk: u64,
    },
}

/// The groups in which something can expire.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiries {
    /// The groups with leases, keys with a TTL, or history whose disk space awaits its expiry.
    pub groups: Vec<(GroupId, ReplicaStatus)>,
    /// The groups with many idempotency keys, each with the logged milliseconds until it needs an entry to remove some.
    pub idempotency_ms: Vec<(GroupId, u64)>,
}

/// An error from a [`LocalQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum LocalQueryError {
    /// An error that an ordinary read can also return.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The replica is in quarantine for the given reason.
    #[error("this node's replica is in quarantine: {0}")]
    Quarantined(String),
    /// This node does not hold the backup's pin, and the next records cannot be read from history.
    #[error("the backup's snapshot is not available on this node")]
    PinLost,
}
