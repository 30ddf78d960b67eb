//! Transactions with their comparisons, operations and results. [`super::command`] re-exports these types.

use super::command::Item;
use super::etcd::{EtcdRequest, EtcdResult};
use super::expiry::{KeyLifetime, OnExpiry};
use super::log::KeyRange;
use super::restore::{Replacement, RestoreStep};
use super::shared_lease::{ClosedKeys, LeaseStep};
use crate::wire::Revision;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A transaction, which runs `success` if all comparisons hold and `failure` otherwise. Operations run in order, and
/// each sees the effects of the earlier ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// Comparisons, all of which must hold.
    pub compare: Vec<Compare>,
    /// The operations to run if all comparisons hold.
    pub success: Vec<Op>,
    /// The operations to run if any comparison fails.
    pub failure: Vec<Op>,
}

/// One comparison of a key's state with a constant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The key.
    pub key: Bytes,
    /// The attribute to compare, and the constant.
    pub target: CompareTarget,
    /// The comparison operator.
    pub op: CompareOp,
}

/// The attribute of a key to compare, and the constant to compare it with. An absent key has version 0 and revisions 0,
/// and a comparison of its value is false.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareTarget {
    /// The value, compared bytewise.
    Value(Bytes),
    /// Number of writes since the key was created.
    Version(u64),
    /// The revision that created the key.
    CreateRevision(u64),
    /// The revision that last wrote the key.
    ModRevision(u64),
}

/// A comparison operator: `state OP constant`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareOp {
    /// `==`
    Equal,
    /// `!=`
    NotEqual,
    /// `<`
    Less,
    /// `>`
    Greater,
    /// `==`, or the key is absent. This and all later variants require level 3.
    EqualOrAbsent,
    /// `!=`, or the key is absent.
    NotEqualOrAbsent,
    /// `<`, or the key is absent.
    LessOrAbsent,
    /// `>`, or the key is absent.
    GreaterOrAbsent,
}

impl CompareOp {
    /// Returns whether the comparison holds for an absent key regardless of the constant.
    pub fn admits_absent(self) -> bool {
        use CompareOp::{Equal, Greater, Less, NotEqual};
        !matches!(self, Equal | NotEqual | Less | Greater)
    }
}

/// The sort order of a range. Keys with the same revision are sorted by key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// By key, ascending.
    Key,
    /// By key, descending.
    KeyDescending,
    /// By modification revision, newest first.
    Newest,
    /// By creation revision, oldest first.
    Oldest,
}

impl Order {
    /// Compares two items by their positions in a range.
    pub fn compare(self, a: &Item, b: &Item) -> std::cmp::Ordering {
        match self {
            Order::Key => a.key.cmp(&b.key),
            Order::KeyDescending => b.key.cmp(&a.key),
            Order::Newest => b.mod_revision.cmp(&a.mod_revision).then_with(|| a.key.cmp(&b.key)),
            Order::Oldest => a.create_revision.cmp(&b.create_revision).then_with(|| a.key.cmp(&b.key)),
        }
    }
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Writes a key.
    Put {
        /// The key.
        key: Bytes,
        /// The value.
        #[serde(with = "crate::wire::large")]
        value: Bytes,
    },
    /// Deletes a key. Deleting an absent key does not count as a write.
    Delete {
        /// The key.
        key: Bytes,
    },
    /// Reads a key.
    Get {
        /// The key.
        key: Bytes,
    },
    /// Reads a range.
    Range {
        /// The inclusive start of the range.
        start: Bytes,
        /// The exclusive end of the range, or empty for no upper bound.
        end: Bytes,
        /// Maximum number of items to return.
        limit: u32,
    },
    /// Writes a key with a TTL or lease. This and all later variants require at least level 3.
    PutExpiring {
        /// The key.
        key: Bytes,
        /// The value.
        #[serde(with = "crate::wire::large")]
        value: Bytes,
        /// The key's TTL or lease.
        lifetime: KeyLifetime,
        /// The put to execute when the key expires.
        on_expiry: Option<Box<OnExpiry>>,
    },
    /// Reads a range in the given order.
    Sorted {
        /// The inclusive start of the range.
        start: Bytes,
        /// The exclusive end of the range, or empty for no upper bound.
        end: Bytes,
        /// Maximum number of items to return.
        limit: u32,
        /// The sort order.
        order: Order,
    },
    /// Counts the keys in a range.
    Count {
        /// The inclusive start of the range.
        start: Bytes,
        /// The exclusive end of the range, or empty for no upper bound.
        end: Bytes,
    },
    /// Deletes the keys in a range, except those that a later operation writes.
    DeleteRange {
        /// The inclusive start of the range.
        start: Bytes,
        /// The exclusive end of the range, or empty for no upper bound.
        end: Bytes,
        /// Whether the deletion may stop at the per-entry limit. Otherwise, exceeding the limit makes the transaction
        /// invalid.
        in_parts: bool,
    },
    /// Reads the first key of a range, and deletes or moves it.
    Take(Box<Take>),
    /// Creates a lease whose id is the entry's revision. This and each later variant must be the only operation in its
    /// transaction.
    Grant {
        /// The time after the last renewal at which the lease expires.
        ttl_ms: u64,
    },
    /// Resets leases to their full TTL.
    Renew {
        /// The lease ids.
        leases: Vec<u64>,
    },
    /// Revokes a lease and removes its keys.
    Revoke {
        /// The lease id.
        lease: u64,
    },
    /// Expires the keys and leases that are due. If none are, it only advances logged time.
    ExpireDue,
    /// Retains the history of a prefix for longer than that of other keys.
    Retain {
        /// The prefix.
        prefix: Bytes,
        /// The retention period, or 0 to remove the override.
        history_ms: u64,
    },
    /// Restores a chunk of a backup.
    Restore(Box<RestoreStep>),
    /// Aborts the restore in progress. Data that was already restored remains.
    AbandonRestore,
    /// Allows keys in this partition to attach to a lease from the first partition, which owns all leases. Since
    /// level 4.
    AdoptLease {
        /// The lease id.
        lease: u64,
    },
    /// Marks adopted leases as expired, which makes their keys due. Since level 4.
    ExpireLeases {
        /// The lease ids.
        leases: Vec<u64>,
    },
    /// A write to the key space of the etcd API. Since level 4.
    Etcd(Box<EtcdRequest>),
    /// A step in sharing leases among partitions. It replaces [`Op::AdoptLease`] from level 5 on.
    SharedLease(Box<LeaseStep>),
    /// Starts a restore that replaces the group's contents. Its results are those of `Restore`. Since level 5.
    Replace(Box<Replacement>),
    /// Replaces a partition's retained prefixes with those of the first partition, unless it has newer ones. One entry
    /// adds at most one prefix, and returns [`OpResult::Expire`] if more remain. Since level 5.
    CopyRetention {
        /// The prefixes that overlap the partition, each with its retention period.
        prefixes: Vec<(Bytes, u64)>,
        /// The first partition's revision when they were read.
        as_of: Revision,
    },
}

/// The parameters of [`Op::Take`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Take {
    /// The inclusive start of the range.
    pub start: Bytes,
    /// The exclusive end of the range, or empty for no upper bound.
    pub end: Bytes,
    /// The sort order that determines the first key.
    pub order: Order,
    /// The key's destination, or `None` to only delete it.
    pub to: Option<Move>,
}

/// The destination of a key that [`Op::Take`] moves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// The new prefix. It replaces the first `start.len()` bytes of the key, where `start` is the start of the range.
    pub prefix: Bytes,
    /// The lifetime of the new key, or `None` if it never expires.
    pub lifetime: Option<KeyLifetime>,
    /// Whether the original key is written back when the new key expires.
    pub puts_back: bool,
}

impl Op {
    /// Returns the key that the operation writes, if it names one explicitly.
    pub fn written_key(&self) -> Option<&Bytes> {
        match self {
            Op::Put { key, .. } | Op::PutExpiring { key, .. } | Op::Delete { key } => Some(key),
            _ => None,
        }
    }

    /// Returns the operation's key, or the start and end of its range. Returns `None` for operations on the group as a
    /// whole.
    pub fn keys(&self) -> Option<(&Bytes, Option<&Bytes>)> {
        match self {
            Op::Put { key, .. } | Op::PutExpiring { key, .. } | Op::Delete { key } | Op::Get { key } => {
                Some((key, None))
            }
            Op::Range { start, end, .. }
            | Op::Sorted { start, end, .. }
            | Op::Count { start, end }
            | Op::DeleteRange { start, end, .. } => Some((start, Some(end))),
            Op::Take(take) => Some((&take.start, Some(&take.end))),
            Op::Grant { .. }
            | Op::Renew { .. }
            | Op::Revoke { .. }
            | Op::ExpireDue
            | Op::Retain { .. }
            | Op::CopyRetention { .. }
            | Op::Restore(_)
            | Op::AbandonRestore
            | Op::Replace(_)
            | Op::AdoptLease { .. }
            | Op::ExpireLeases { .. }
            | Op::Etcd(_)
            | Op::SharedLease(_) => None,
        }
    }

    /// Returns whether the set of written keys depends on the current state.
    pub fn writes_unnamed_keys(&self) -> bool {
        matches!(
            self,
            Op::DeleteRange { .. }
                | Op::Take(_)
                | Op::Revoke { .. }
                | Op::ExpireDue
                | Op::Restore(_)
                | Op::SharedLease(_)
        )
    }
}

impl Txn {
    /// Returns the request if this is a write to the key space of the etcd API.
    pub fn etcd(&self) -> Option<&EtcdRequest> {
        if let [Op::Etcd(request)] = &self.success[..] { Some(request) } else { None }
    }

    /// Returns the operations of both branches.
    pub fn ops(&self) -> impl Iterator<Item = &Op> + Clone {
        self.success.iter().chain(&self.failure)
    }

    /// Returns whether `range` contains every key that the transaction reads or writes. A partial range deletion only
    /// has to start inside it, because it stops at the boundary and reports where to continue.
    pub fn is_within(&self, range: &KeyRange) -> bool {
        let writes_outside_later =
            |op: &Op| matches!(op, Op::PutExpiring { on_expiry: Some(put), .. } if !range.contains(&put.key));
        self.has_keys_within(range) && !self.ops().any(writes_outside_later)
    }

    /// Like [`Txn::is_within`], but the targets of `on_expiry` puts may lie anywhere, as they may from level 5 on.
    pub fn has_keys_within(&self, range: &KeyRange) -> bool {
        let is_inside = |op: &Op| match (op, op.keys()) {
            (_, None) => true,
            (_, Some((key, None))) | (Op::DeleteRange { in_parts: true, .. }, Some((key, _))) => range.contains(key),
            (Op::Take(take), _) if take.to.as_ref().is_some_and(|to| !range.has_prefix(&to.prefix)) => false,
            (_, Some((start, Some(end)))) => range.covers(start, end),
        };
        self.compare.iter().all(|compare| range.contains(&compare.key)) && self.ops().all(is_inside)
    }

    /// Returns whether the transaction uses a feature that requires [`WATCH_LEVEL`](super::command::WATCH_LEVEL).
    pub fn needs_watch_level(&self) -> bool {
        let is_old = |op: &Op| matches!(op, Op::Put { .. } | Op::Delete { .. } | Op::Get { .. } | Op::Range { .. });
        !self.ops().all(is_old) || self.compare.iter().any(|it| it.op.admits_absent())
    }
}

impl From<Op> for Txn {
    fn from(op: Op) -> Txn {
        Txn { success: vec![op], ..Txn::default() }
    }
}

/// The result of one [`Op`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpResult {
    /// The result of `Put` and `PutExpiring`.
    Put,
    /// The result of `Delete`.
    Delete {
        /// Whether the key existed.
        deleted: bool,
    },
    /// The result of `Get`.
    Get {
        /// The item, if the key exists.
        item: Option<Item>,
    },
    /// The result of `Range` and `Sorted`.
    Range {
        /// The items in the requested order.
        items: Vec<Item>,
        /// Whether a limit truncated the result.
        more: bool,
    },
    /// The result of `Count`. This and all later variants require level 3.
    Count {
        /// Number of keys in the range.
        count: u64,
    },
    /// The result of `DeleteRange`.
    DeleteRange {
        /// Number of deleted keys.
        deleted: u64,
        /// The first remaining key, if any.
        next: Option<Bytes>,
    },
    /// The result of `Take`.
    Take {
        /// The item before it was removed, or `None` if the range is empty.
        item: Option<Item>,
        /// The item's new key, if it was moved.
        moved_to: Option<Bytes>,
    },
    /// The result of `Grant`, `Retain`, `AbandonRestore`, `AdoptLease`, `ExpireLeases` and most lease steps. It is
    /// also the result of revoking a shared lease, which has yet to be closed in its other partitions.
    Done,
    /// The result of `Renew`.
    Renew {
        /// The TTL of each lease, or 0 for a lease that no longer exists.
        ttls_ms: Vec<u64>,
    },
    /// The result of `Revoke` and `ExpireDue`.
    Expire {
        /// Whether more is due than a single log entry may expire.
        more: bool,
    },
    /// The result of `Restore`.
    Restore {
        /// Number of records restored so far.
        records: u64,
        /// Whether all records have been restored.
        is_complete: bool,
    },
    /// The result of `Etcd`. Since level 4.
    Etcd(EtcdResult),
    /// The result of [`LeaseStep::Release`]. Since level 5.
    LeasesReleased {
        /// The leases whose adoption is over.
        leases: Vec<u64>,
    },
    /// The result of [`LeaseStep::Close`]. Since level 5.
    LeasesClosed(Box<ClosedKeys>),
    /// A result of `ExpireDue`. The caller expires these keys in transactions across partitions, and then repeats the
    /// operation. Since level 5.
    ExpiresElsewhere {
        /// Keys that are due, and whose `on_expiry` put writes a key of another partition.
        items: Vec<Item>,
    },
}

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnResult {
    /// Whether the comparisons held.
    pub succeeded: bool,
    /// The revision of the transaction's writes, or the group's latest revision if it wrote nothing.
    pub revision: Revision,
    /// One result for each operation in the executed branch.
    pub results: Vec<OpResult>,
}
