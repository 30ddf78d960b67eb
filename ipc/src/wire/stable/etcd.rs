//! Requests and results for the key space of the etcd API, which is stored in [`crate::wire::ETCD_GROUP`]. Since
//! level 4.

use std::cmp::Ordering;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::command::Item;
use super::restore::{RestoreStep, Update};
use crate::wire::{Revision, decode, encode};

/// The number of revisions that a restore or a recovery skips, because the lost cluster may have issued them.
pub const LOST_REVISIONS_MAX: u64 = 1_000_000_000;

/// Maximum size of a response, which is that of a gRPC message.
pub const RESPONSE_BYTES_MAX: u64 = i32::MAX as u64;
/// The time for which a replica keeps a revision readable after a [`ScanQuery`] that holds it.
pub const HOLD_MS: u64 = 5_000;

/// A write to the etcd key space. Lease ids are the client's signed ids, reinterpreted as unsigned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EtcdRequest {
    /// A put, a delete or a transaction. The result is [`EtcdResult::Steps`].
    Steps {
        /// The steps, which take effect together or not at all.
        steps: Vec<Step>,
        /// Limits the leases to which keys may be attached.
        restriction: Option<Restriction>,
    },
    /// Creates a lease.
    Grant {
        /// The lease id, which must not be 0.
        lease: u64,
        /// The time after the last renewal at which the lease expires.
        ttl_ms: u64,
    },
    /// Resets leases to their full TTL, each for its own caller. The result is [`EtcdResult::Renewed`].
    Renew(Vec<(u64, Option<Restriction>)>),
    /// Revokes a lease and deletes its keys. The result is [`EtcdResult::Revoked`].
    Revoke {
        /// The lease id.
        lease: u64,
        /// Limits the leases that may be revoked.
        restriction: Option<Restriction>,
    },
    /// Discards the history before a revision.
    Compact(Revision),
    /// Restores a chunk of a backup or of another etcd. Its results and outcomes are those of `Op::Restore`.
    Restore {
        /// The records. `above_unix_ms` is not used.
        step: RestoreStep,
        /// The revision of the key space after the restore. All earlier revisions count as compacted.
        revision: Revision,
    },
    /// Like `Revoke`, but rejected with [`Rejection::TooLarge`] if disk space is too scarce. Since level 5.
    RevokeWithin {
        /// The lease id.
        lease: u64,
        /// Limits the leases that may be revoked.
        restriction: Option<Restriction>,
        /// The limit for the [`history_bytes`] of the lease's keys.
        history_bytes_max: u64,
    },
    /// Like `Op::ExpireDue`, but postpones the end of a lease for which disk space is too scarce. Since level 5.
    ExpireWithin {
        /// The limit for the [`history_bytes`] of a lease's keys.
        history_bytes_max: u64,
    },
    /// Like `ExpireWithin`, for concurrent entries that have divided the space. A lease that exceeds this share stays
    /// due, and the result reports no more work, so that the next entry can offer it all of the space. Since level 5.
    ExpireWithinShare {
        /// The limit for the [`history_bytes`] of a lease's keys.
        history_bytes_max: u64,
    },
    /// Changes an import that has started and is unfinished. The result is [`EtcdResult::Imported`]. Since level 5.
    UpdateImport {
        /// The import's id.
        backup: u128,
        /// The number of updates that precede these.
        first: u64,
        /// The next updates. Any that have already been applied are skipped.
        updates: Vec<Update>,
        /// The source's revision, which no key may exceed.
        revision: Revision,
    },
    /// Like a last `Restore` step without records, but a watch can then start at the final revision. Since level 5.
    FinishRestore {
        /// The id of the restore or import.
        backup: u128,
        /// The number of records or updates.
        records: u64,
        /// The revision of the key space after the restore, unless it already has a higher one.
        revision: Revision,
        /// The keys that `revision` has changed, in the order of their events, or `None` if they are unknown.
        last_keys: Option<Vec<Bytes>>,
    },
    /// Like `Steps`, for a wide transaction. The result is [`EtcdResult::PackedSteps`]. Since level 5.
    PackedSteps {
        /// The steps, as encoded by [`super::packed_steps::pack`].
        steps: Bytes,
        /// Limits the leases to which keys may be attached.
        restriction: Option<Restriction>,
    },
}

/// Estimates the size of the tombstones, the change and the old version that deleting a key writes. Outcomes depend on
/// this, so it must not change.
pub fn history_bytes(key: &[u8], value_bytes: u64) -> u64 {
    /// Larger values stay in their files, and are not copied into the history.
    const COPIED_VALUE_BYTES_MAX: u64 = 4096;
    let pair = key.len() as u64 + 80;
    if value_bytes <= COPIED_VALUE_BYTES_MAX { 4 * pair + value_bytes } else { 8 * pair }
}

/// The permissions of a caller who may not write all keys. Clients choose and reuse lease ids, so only the state
/// machine can tell whose lease an id refers to (ETCD-4).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restriction {
    /// The user, who below level 5 must own the lease unless it has no owner.
    pub user: String,
    /// The writable prefixes, which must cover the keys of the lease. From level 5, an entry may also be a
    /// [span](Restriction::entry_of).
    pub prefixes: Vec<Bytes>,
}

impl Restriction {
    /// No prefix starts with this byte, because prefixes are UTF-8.
    const SPAN_MARKER: u8 = 0xff;

    /// Returns the entry of `prefixes` that stands for a span.
    pub fn entry_of(span: &Span) -> Bytes {
        encode(&(Self::SPAN_MARKER, span)).into()
    }

    /// Returns the span that an entry of `prefixes` stands for, or `None` if it is a prefix.
    pub fn span_of(entry: &[u8]) -> Option<Span> {
        decode(entry.strip_prefix(&[Self::SPAN_MARKER])?).ok()
    }
}

/// The keys in `[start, end)`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Span {
    /// The inclusive start.
    pub start: Bytes,
    /// The exclusive end, or empty for no upper bound.
    pub end: Bytes,
}

impl Span {
    /// Converts etcd's notation, in which an empty `range_end` selects one key and a zero byte means no upper bound.
    pub fn new(key: Bytes, range_end: Bytes) -> Span {
        let end = match range_end[..] {
            [] => [&key[..], &[0]].concat().into(),
            [0] => Bytes::new(),
            _ => range_end,
        };
        Span { start: key, end }
    }

    /// Returns the only key that the span can contain, if there is exactly one.
    pub fn single_key(&self) -> Option<&Bytes> {
        (self.end.strip_suffix(&[0]) == Some(&self.start)).then_some(&self.start)
    }

    /// Returns whether the span contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && (self.end.is_empty() || *key < *self.end)
    }
}

/// One step of a transaction. Nested transactions are flattened, so that decoding and applying them needs no
/// recursion: each becomes an `If`, its success branch, a `Skip` and its failure branch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Skips steps unless all conditions held before the request.
    If {
        /// The conditions.
        conditions: Vec<Condition>,
        /// The number of steps to skip.
        skip: usize,
    },
    /// Skips this number of steps. It has no result.
    Skip(usize),
    /// Reads keys, including the writes of earlier steps.
    Range(Box<Selection>),
    /// Writes a key.
    Put {
        /// The key.
        key: Bytes,
        /// The value, or `None` to keep the value of the existing key.
        value: Option<Bytes>,
        /// The lease or 0, or `None` to keep the lease of the existing key.
        lease: Option<u64>,
        /// Whether to return the previous item.
        previous: bool,
    },
    /// Deletes keys.
    Delete {
        /// The keys.
        span: Span,
        /// Whether to return the deleted items.
        previous: bool,
    },
    /// Reads keys at a past revision. History differs between replicas (DET-1), so the gateway reads them before it
    /// proposes the request, and the state machine only checks the revision.
    Historical {
        /// The keys.
        selection: Box<Selection>,
        /// The revision, or the reason why the gateway could not read it.
        revision: Result<Revision, Rejection>,
    },
}

impl Step {
    /// Returns whether the step is a put or a delete.
    pub fn is_write(&self) -> bool {
        self.written_key().is_some()
    }

    /// Returns the key of a put, or the first key of a delete.
    pub fn written_key(&self) -> Option<&Bytes> {
        match self {
            Step::Put { key, .. } | Step::Delete { span: Span { start: key, .. }, .. } => Some(key),
            _ => None,
        }
    }
}

/// A comparison that must hold for every key of a span.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The keys.
    pub span: Span,
    /// The attribute to compare, and the constant.
    pub operand: Operand,
    /// Whether the condition holds if the attribute is less than, equal to and greater than the constant.
    pub accepts: [bool; 3],
}

/// The attribute that a [`Condition`] compares, and the constant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operand {
    /// The number of writes since the key was created.
    Version(i64),
    /// The revision that created the key.
    Created(i64),
    /// The revision that last wrote the key.
    Modified(i64),
    /// The value.
    Value(Bytes),
    /// The lease id, or 0.
    Lease(i64),
}

/// Returns the id of the lease to which an item is attached, or 0.
pub fn lease_of(item: &Item) -> u64 {
    item.expiry.as_ref().map_or(0, |expiry| expiry.lease)
}

impl Condition {
    /// Evaluates the condition for one item, or with `None` for a span that has no keys.
    pub fn holds(&self, item: Option<&Item>) -> bool {
        let number = |of: fn(&Item) -> u64| item.map_or(0, of).cast_signed();
        let ordering = match (&self.operand, item) {
            (Operand::Value(_), None) => return false,
            (Operand::Value(value), Some(item)) => item.value.cmp(value),
            (Operand::Version(version), _) => number(|item| item.version).cmp(version),
            (Operand::Created(revision), _) => number(|item| item.create_revision.0).cmp(revision),
            (Operand::Modified(revision), _) => number(|item| item.mod_revision.0).cmp(revision),
            (Operand::Lease(lease), _) => number(lease_of).cmp(lease),
        };
        let [less, equal, greater] = self.accepts;
        match ordering {
            Ordering::Less => less,
            Ordering::Equal => equal,
            Ordering::Greater => greater,
        }
    }
}

/// The parameters of a range read. [`crate::wire::selector::Selector`] evaluates them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    /// The keys.
    pub span: Span,
    /// The number of leading keys that are filtered and sorted. The others are only counted.
    pub candidates: u64,
    /// The inclusive bounds of the creation revision.
    pub created: (i64, i64),
    /// The inclusive bounds of the modification revision.
    pub modified: (i64, i64),
    /// The attribute to sort by. Ties are in ascending key order.
    pub sort: SortBy,
    /// Whether the largest attribute comes first.
    pub is_descending: bool,
    /// Maximum number of items to return.
    pub limit: u64,
    /// Whether to omit the values.
    pub keys_only: bool,
}

/// The attribute by which a [`Selection`] is sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SortBy {
    /// The key.
    Key,
    /// The number of writes since the key was created.
    Version,
    /// The revision that created the key.
    Created,
    /// The revision that last wrote the key.
    Modified,
    /// The value.
    Value,
}

/// The result of an [`EtcdRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EtcdResult {
    /// The request had no effect.
    Rejected(Rejection),
    /// The result of each executed step other than `Skip`, with the step's index.
    Steps(Vec<(usize, StepResult)>),
    /// The result of `Grant` and `Compact`.
    Done,
    /// The TTL of each lease in milliseconds, or the reason why it was not renewed.
    Renewed(Vec<Result<u64, Rejection>>),
    /// The lease is revoked.
    Revoked {
        /// Whether it has more keys than one entry deletes. `Op::ExpireDue` deletes the rest.
        more: bool,
    },
    /// The contents of an import after `UpdateImport`. Since level 5.
    Imported {
        /// The number of keys.
        keys: u64,
        /// The number of leases.
        leases: u64,
        /// The sum of the keys' checksums, in big-endian order.
        checksum: [u8; 16],
    },
    /// Like `Steps`, with [distances](super::packed_steps::to_distances) in place of the indexes. Since level 5.
    PackedSteps(Vec<(usize, StepResult)>),
}

/// The result of a [`Step`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepResult {
    /// Whether the conditions of an `If` held.
    If(bool),
    /// The keys that a step has read or replaced. It is empty for `Historical`.
    Keys(Selected),
    /// The step's items are too large for an outcome, so the gateway reads them from the history. A key that an earlier
    /// step has changed is read at the request's revision, and any other key at the revision before it. Since level 5.
    Deferred {
        /// The number of keys that the step has changed.
        changed: u64,
    },
}

/// The keys that were read or replaced.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selected {
    /// The requested items.
    pub items: Vec<Item>,
    /// The number of keys in the span before filters and limits. A put counts as one.
    pub count: u64,
    /// Whether the limit truncated `items`.
    pub more: bool,
}

/// The reason why an [`EtcdRequest`] had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rejection {
    /// A put keeps the value or lease of a key that does not exist.
    KeyNotFound,
    /// The request puts a key twice, or below level 5 changes it twice.
    DuplicateKey,
    /// The lease has expired, was revoked or never existed.
    LeaseNotFound,
    /// The lease id is in use.
    LeaseExists,
    /// The caller's [`Restriction`] does not allow using the lease.
    LeaseForbidden,
    /// The revision has been compacted.
    Compacted,
    /// The revision has not been reached yet.
    FutureRevision,
    /// The request scans, deletes or returns more than it may.
    TooLarge,
}

/// Requests the next page of a span from a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageQuery {
    /// The keys.
    pub span: Span,
    /// The revision to read at, or `None` for the latest.
    pub revision: Option<Revision>,
    /// Maximum number of items to return.
    pub limit: u64,
    /// Whether to omit the values.
    pub keys_only: bool,
    /// Whether to go on counting keys after `limit` items.
    pub counts: bool,
}

/// The response to a [`PageQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The items in key order.
    pub items: Vec<Item>,
    /// The number of keys that the page covers, including `items`.
    pub count: u64,
    /// The first key that the page does not cover, if any. A long key may be cut to a prefix that follows the page.
    pub next: Option<Bytes>,
    /// The replica's latest revision.
    pub newest: Revision,
    /// The replica's applied index.
    pub applied_index: u64,
}

/// Requests a page of a response that is streamed. Other nodes understand it since level 5.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanQuery {
    /// The keys and the revision.
    pub page: PageQuery,
    /// If not empty, these keys are read in the given order instead of the span. Absent keys are skipped.
    pub keys: Vec<Bytes>,
    /// Maximum size of the items, as counted by [`crate::wire::selector::item_bytes`]. A page whose first item is
    /// larger is empty, and its `next` is that item's key.
    pub bytes_max: u32,
    /// Whether the revision was valid when the request started. It is then read even if it has been compacted since,
    /// provided that the replica still has it, and it is held for [`HOLD_MS`]. So is that of any incomplete page.
    pub is_continued: bool,
}

/// The response to a [`ScanQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanPage {
    /// The items and the count.
    pub page: Page,
    /// The length of each item's value if the query omits the values, and otherwise empty.
    pub value_bytes: Vec<u32>,
}
