//! The holds of a partition, and the claims of the writes that wait for them (ADR 70).
//!
//! Both are stored as pairs. A replica also keeps them in memory, so that a write or a get needs no lookup in the tree.

use super::footprint::{Footprint, Span};
use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::tree::{Pin, after_prefix};
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::{IdempotencyKey, TxnResult};
use mareedb_ipc::wire::stable::expiry::Expiry;
use mareedb_ipc::wire::stable::two_phase::TxnId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// A partition's part of a transaction that is not finished yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HoldRecord {
    pub(crate) deadline: Revision,
    pub(crate) footprint: Footprint,
    pub(crate) success: Effects,
    pub(crate) failure: Effects,
    /// The expiry clock from which the TTLs in the effects were counted.
    pub(crate) clock_ms: u64,
    pub(crate) user: String,
    pub(crate) is_expiry: bool,
    pub(crate) idempotency: Option<IdempotencyKey>,
    /// The result to store with the idempotency key, unless the decision has one.
    pub(crate) result: Option<TxnResult>,
    /// The closed leases that end with the `success` branch.
    pub(crate) ends_leases: Vec<u64>,
    /// The pieces that have arrived of the transaction's next hold.
    pub(crate) pieces: Bytes,
}

/// The changes that a branch makes. They are computed when the part is held, so applying them cannot fail.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Effects {
    pub(crate) writes: Vec<HeldWrite>,
    /// The keys that the branch deletes whether or not they exist (LEASE-9).
    pub(crate) cleared: Vec<Span>,
    /// The bytes by which the data grows, which count towards the quota from now on.
    pub(crate) growth: u64,
}

/// A put, or the deletion of an existing key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HeldWrite {
    pub(crate) key: Bytes,
    pub(crate) value: Option<Bytes>,
    pub(crate) expiry: Option<Box<Expiry>>,
}

/// Bars new holds for a short time, so that overlapping holds cannot starve a command that waits for them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub(crate) wanted: Wanted,
    /// The claim lapses after this logged time. Revisions would not do, because they crawl while they are ahead of the
    /// wall clock, as after a restore.
    pub(crate) until_ms: u64,
}

/// What a blocked command needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Wanted {
    /// An ordinary write or an expiry needs these keys.
    Keys(Span),
    /// Below level 6, a part needs to write these keys. This bars only the parts that read them.
    KeysForPart(Span),
    /// The lease is to be closed.
    Lease(u64),
    /// A split or a restore needs the whole partition.
    Partition,
    /// A recovered partition must repeat a split whose child already serves its keys. This bars all writes (REC-3).
    MissedSplit,
    /// A family of attempts waits for these keys. This bars the conflicting parts of the families whose first such
    /// claim is later in the list, or that have none (TXN-13). Since level 6.
    Turn { id: TxnId, span: Span, writes: bool },
}

/// A hold in memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredHold {
    pub(crate) record: Arc<HoldRecord>,
    /// The size of the encoded record.
    pub(crate) bytes: usize,
}

/// The contents of a partition's `p` and `u` pairs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Holds {
    pub(crate) by_id: BTreeMap<TxnId, StoredHold>,
    pub(crate) claims: Vec<Claim>,
}

impl Holds {
    pub(crate) fn read(pin: &Pin) -> Result<Holds, StoreError> {
        let mut encoded = BTreeMap::<TxnId, Vec<u8>>::new();
        for pair in pin.range(Bound::Included(b"p".to_vec()), after_prefix(b"p")) {
            let (key, chunk) = pair?;
            let id = keys::parse_hold(&key).ok_or_else(|| StoreError::Damaged("invalid key of a hold".into()))?;
            encoded.entry(id).or_default().extend_from_slice(&chunk);
        }
        let mut holds = Holds::default();
        for (id, bytes) in encoded {
            holds.by_id.insert(id, StoredHold { record: Arc::new(super::read(&bytes)?), bytes: bytes.len() });
        }
        if let Some(claims) = pin.get(keys::CLAIMS)? {
            holds.claims = super::read(&claims)?;
        }
        Ok(holds)
    }

    /// Returns whether there is nothing that a command has to check.
    pub(crate) fn is_idle(&self) -> bool {
        self.by_id.is_empty() && self.claims.is_empty()
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = (TxnId, &HoldRecord)> {
        self.by_id.iter().map(|(id, hold)| (*id, &*hold.record))
    }

    /// Returns the holds of all transactions but one.
    pub(crate) fn others(&self, own: Option<TxnId>) -> impl Iterator<Item = &HoldRecord> {
        self.records().filter(move |(id, _)| Some(*id) != own).map(|(_, record)| record)
    }

    /// Returns the bytes of the quota that the other transactions have reserved.
    pub(crate) fn reserved_bytes(&self, own: Option<TxnId>) -> u64 {
        self.others(own).map(|hold| hold.success.growth.max(hold.failure.growth)).sum()
    }

    /// Returns whether a key of `[start, end)` is held for writing.
    pub(crate) fn may_write(&self, start: &[u8], end: &[u8]) -> bool {
        self.others(None).any(|hold| hold.footprint.written.overlaps(start, end))
    }

    pub(crate) fn has_lease(&self, id: u64) -> bool {
        self.others(None).any(|hold| hold.footprint.leases.binary_search(&id).is_ok())
    }

    pub(crate) fn awaits_missed_split(&self) -> bool {
        self.claims.iter().any(|claim| claim.wanted == Wanted::MissedSplit)
    }
}
