//! Transactions: their comparisons, operations and results. [`super::command`] carries and exports them.

use super::command::Item;
use super::expiry::{Life, OnExpiry};
use super::log::KeyRange;
use super::restore::RestoreStep;
use crate::wire::Revision;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A transaction: if all comparisons hold, `success`, else `failure`; in order, a later operation sees the earlier ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// Comparisons, all of which must hold.
    pub compare: Vec<Compare>,
    /// Operations when they hold.
    pub success: Vec<Op>,
    /// Operations when one does not.
    pub failure: Vec<Op>,
}

/// One comparison of a key's state with a constant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The key.
    pub key: Bytes,
    /// What is compared, with the constant.
    pub target: CompareTarget,
    /// How.
    pub op: CompareOp,
}

/// The left side of a comparison and its constant. An absent key has version and revisions 0; a comparison of its value is false.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareTarget {
    /// The value, bytewise.
    Value(Bytes),
    /// Number of writes since the key was created.
    Version(u64),
    /// Revision of its creation.
    CreateRevision(u64),
    /// Revision of its last write.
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
    /// `==`, or the key is absent. Since level 3, like the next ones.
    EqualOrAbsent,
    /// `!=`, or the key is absent.
    NotEqualOrAbsent,
    /// `<`, or the key is absent.
    LessOrAbsent,
    /// `>`, or the key is absent.
    GreaterOrAbsent,
}

impl CompareOp {
    /// Whether the comparison holds for an absent key, whatever the constant.
    pub fn admits_absent(self) -> bool {
        use CompareOp::{Equal, Greater, Less, NotEqual};
        !matches!(self, Equal | NotEqual | Less | Greater)
    }
}

/// The order of a range's keys. Keys of one revision are in key order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// By key.
    Key,
    /// By key, the last one first.
    KeyDescending,
    /// By the revision of the last write, the newest first.
    Newest,
    /// By the revision of the creation, the oldest first.
    Oldest,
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
    /// Deletes a key; deleting an absent one is no write.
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
        /// First key.
        start: Bytes,
        /// First key beyond; empty: to the end of the key space.
        end: Bytes,
        /// At most so many items.
        limit: u32,
    },
    /// Writes a key that ends. Since level 3, like all that follow.
    PutExpiring {
        /// The key.
        key: Bytes,
        /// The value.
        #[serde(with = "crate::wire::large")]
        value: Bytes,
        /// When it ends.
        life: Life,
        /// What is written then.
        on_expiry: Option<Box<OnExpiry>>,
    },
    /// Reads a range in an order.
    Sorted {
        /// First key.
        start: Bytes,
        /// First key beyond; empty: to the end of the key space.
        end: Bytes,
        /// At most so many items.
        limit: u32,
        /// Which come first.
        order: Order,
    },
    /// Counts the keys of a range.
    Count {
        /// First key.
        start: Bytes,
        /// First key beyond; empty: to the end of the key space.
        end: Bytes,
    },
    /// Deletes the keys of a range, but for those that a later operation writes.
    DeleteRange {
        /// First key.
        start: Bytes,
        /// First key beyond; empty: to the end of the key space.
        end: Bytes,
        /// Whether it may stop when an entry has deleted as much as it may. Else the transaction is invalid then.
        in_parts: bool,
    },
    /// Reads the first key of a range, and deletes or moves it.
    Take(Box<Take>),
    /// Makes a lease, whose id is the entry's revision. Alone in its transaction, like all that follow.
    Grant {
        /// It ends so long after its last renewal.
        ttl_ms: u64,
    },
    /// Gives leases their whole TTL again.
    Renew {
        /// Their ids.
        leases: Vec<u64>,
    },
    /// Ends a lease with its keys.
    Revoke {
        /// Its id.
        lease: u64,
    },
    /// Ends the keys and leases that are due. Too early it only logs time.
    EndDue,
    /// Keeps the history of a prefix for longer than that of other keys.
    Retain {
        /// The prefix.
        prefix: Bytes,
        /// For how long; 0: no longer.
        history_ms: u64,
    },
    /// Brings a part of a backup.
    Restore(Box<RestoreStep>),
    /// Ends a restore that is under way. What it has brought stays.
    AbandonRestore,
    /// Lets the keys of this partition have a lease of the first one, where all leases live. Since level 4, like the next one.
    AdoptLease {
        /// Its id.
        lease: u64,
    },
    /// Notes that adopted leases have ended: their keys are due.
    ExpireLeases {
        /// Their ids.
        leases: Vec<u64>,
    },
}

/// See [`Op::Take`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Take {
    /// First key.
    pub start: Bytes,
    /// First key beyond; empty: to the end of the key space.
    pub end: Bytes,
    /// Which key is the first.
    pub order: Order,
    /// `None`: the key is only deleted.
    pub to: Option<Move>,
}

/// Where a key that is taken goes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// It replaces as many first bytes of the key as the range's start has.
    pub prefix: Bytes,
    /// When the new key ends; `None`: never.
    pub life: Option<Life>,
    /// Whether the old key is written again then.
    pub puts_back: bool,
}

impl Op {
    /// The key that it writes, if it names one.
    pub fn written_key(&self) -> Option<&Bytes> {
        match self {
            Op::Put { key, .. } | Op::PutExpiring { key, .. } | Op::Delete { key } => Some(key),
            _ => None,
        }
    }

    /// The key that it is about, or the start and end of its range. `None`: it is about the group.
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
            | Op::EndDue
            | Op::Retain { .. }
            | Op::Restore(_)
            | Op::AbandonRestore
            | Op::AdoptLease { .. }
            | Op::ExpireLeases { .. } => None,
        }
    }

    /// Whether the state decides which keys it writes.
    pub fn writes_unnamed_keys(&self) -> bool {
        matches!(self, Op::DeleteRange { .. } | Op::Take(_) | Op::Revoke { .. } | Op::EndDue | Op::Restore(_))
    }
}

impl Txn {
    /// The operations of both branches.
    pub fn ops(&self) -> impl Iterator<Item = &Op> + Clone {
        self.success.iter().chain(&self.failure)
    }

    /// Whether a partition with this range holds all that it reads and writes. A deletion in parts ends at the border, and says where it goes on.
    pub fn is_within(&self, range: &KeyRange) -> bool {
        let is_inside = |op: &Op| match (op, op.keys()) {
            (_, None) => true,
            (Op::PutExpiring { key, on_expiry: Some(put), .. }, _) => range.contains(key) && range.contains(&put.key),
            (_, Some((key, None))) | (Op::DeleteRange { in_parts: true, .. }, Some((key, _))) => range.contains(key),
            (Op::Take(take), _) if take.to.as_ref().is_some_and(|to| !range.has_prefix(&to.prefix)) => false,
            (_, Some((start, Some(end)))) => range.covers(start, end),
        };
        self.compare.iter().all(|compare| range.contains(&compare.key)) && self.ops().all(is_inside)
    }

    /// Whether it has something that nodes below [`WATCH_LEVEL`](super::command::WATCH_LEVEL) do not know.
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
    /// Of `Put` and `PutExpiring`.
    Put,
    /// Of `Delete`: whether the key was there.
    Delete {
        /// Whether the key was there.
        deleted: bool,
    },
    /// Of `Get`.
    Get {
        /// The item, when there is one.
        item: Option<Item>,
    },
    /// Of `Range` and `Sorted`.
    Range {
        /// Items in key order.
        items: Vec<Item>,
        /// Whether the limit cut the answer.
        more: bool,
    },
    /// Of `Count`. Since level 3, like all that follow.
    Count {
        /// How many keys there are.
        count: u64,
    },
    /// Of `DeleteRange`.
    DeleteRange {
        /// How many keys were deleted.
        deleted: u64,
        /// The first key that is left; `None`: there is none.
        next: Option<Bytes>,
    },
    /// Of `Take`.
    Take {
        /// The key as it was; `None`: the range is empty.
        item: Option<Item>,
        /// The key that it has now, if it was moved.
        moved_to: Option<Bytes>,
    },
    /// Of `Grant`, `Retain`, `AbandonRestore`, `AdoptLease` and `ExpireLeases`.
    Done,
    /// Of `Renew`.
    Renew {
        /// The TTL of each lease; 0: it has ended.
        ttls_ms: Vec<u64>,
    },
    /// Of `Revoke` and `EndDue`.
    End {
        /// Whether more is due than one entry ends.
        more: bool,
    },
    /// Of `Restore`.
    Restore {
        /// How many records are there.
        records: u64,
        /// Whether those are all.
        is_whole: bool,
    },
}

/// What a transaction answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnResult {
    /// Whether the comparisons held.
    pub succeeded: bool,
    /// The revision of its writes; the group's last revision when it wrote nothing.
    pub revision: Revision,
    /// One result an operation of the branch taken.
    pub results: Vec<OpResult>,
}
