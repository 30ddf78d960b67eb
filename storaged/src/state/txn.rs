//! Carries out transactions: comparisons, then operations in order, each of which sees those before, all at one revision.

use super::StoreError;
use super::apply::ApplyContext;
use super::batch::Batch;
use super::keys::{self, KEY_BYTES_MAX};
use super::records::{self, Version, VersionRef};
use super::tree::after_prefix;
use super::values::LARGE_BYTES;
use bytes::Bytes;
use mareedb_config::bounds;
use mareedb_ipc::wire::lasting::command::{
    Compare, CompareOp, CompareTarget, Item, Op, OpResult, Outcome, Txn, TxnResult,
};
use mareedb_ipc::wire::lasting::log::KeyRange;
use mareedb_ipc::wire::{Revision, encode, encode_into};
use mareedb_ipc::world::{Failpoint, failpoint};
use mareedb_trust::leaf::Write;
use std::collections::BTreeSet;
use std::ops::Bound;

// Limits that no setting can pass. Gateways enforce the configured ones: if they were checked here, nodes that are restarted one by one
// with a raised limit would disagree about an entry in the meantime (DET-1).

/// Bytes of the largest value.
const VALUE_BYTES_MAX: usize = bounds::VALUE_BYTES_MAX;
/// Bytes of all keys and values of a transaction.
const TXN_BYTES_MAX: usize = 16 << 20;
/// Comparisons, and operations of a branch.
const OPERATIONS_MAX: usize = 4096;
/// Bytes after which the result of a range within a transaction is cut.
const RANGE_BYTES_MAX: usize = 1 << 20;
/// Bytes of a transaction's outcome: one largest value of the default settings, and its keys. An outcome is kept, sent over the rings, and
/// is a pair of a snapshot.
const RESULT_BYTES_MAX: usize = bounds::OUTCOME_BYTES_MAX;
/// Bytes of the result of a put or delete.
const WRITE_RESULT_BYTES: usize = 2;
// Hence the outcome of a branch that only writes is never too large, and the branch is never rolled back.
const _: () = assert!(OPERATIONS_MAX * WRITE_RESULT_BYTES <= RESULT_BYTES_MAX);
/// The most bytes that a version takes besides its value.
const VERSION_EXTRA_BYTES: usize = 40;
/// The most bytes that an item takes besides its key and value: three revisions and versions, two lengths.
const ITEM_EXTRA_BYTES: usize = 48;

pub(super) fn transact(
    batch: &mut Batch,
    epoch: u64,
    txn: &Txn,
    context: &ApplyContext,
) -> Result<Outcome, StoreError> {
    if (epoch != context.range.epoch && !failpoint(Failpoint::EpochIgnored))
        || !is_in_range(txn, context.range)
    {
        return Ok(Outcome::WrongEpoch {
            epoch: context.range.epoch,
        });
    }
    if let Some(message) = invalid_reason(txn) {
        return Ok(Outcome::Invalid { message });
    }
    let mut succeeded = true;
    for compare in &txn.compare {
        succeeded &= is_true(batch, compare)?;
    }
    let ops = if succeeded {
        &txn.success
    } else {
        &txn.failure
    };
    if !within_quota(batch, ops, context.rules.quota_bytes)? {
        return Ok(Outcome::QuotaExceeded);
    }
    // TXN-1: from here on all operations take effect, at one revision, or none. Only results of reads can be too large for an outcome:
    // without a read there is nothing to roll back.
    let reads = |op: &Op| matches!(op, Op::Get { .. } | Op::Range { .. });
    if ops.iter().any(reads) {
        batch.set_savepoint();
    }
    let mut results = Vec::with_capacity(ops.len());
    let mut bytes = 0;
    for op in ops {
        let result = run_op(batch, op, context.revision)?;
        bytes += result_bytes(&result);
        if bytes > RESULT_BYTES_MAX {
            batch.roll_back();
            let message = format!(
                "the transaction reads more than {RESULT_BYTES_MAX} bytes: nothing of it was done"
            );
            return Ok(Outcome::Invalid { message });
        }
        results.push(result);
    }
    batch.release_savepoint();
    batch.add_writes(ops.iter().zip(&results).filter_map(written));
    Ok(Outcome::Done(TxnResult {
        succeeded,
        revision: context.revision,
        results,
    }))
}

/// What an operation has written, for the chain.
fn written<'a>((op, result): (&'a Op, &OpResult)) -> Option<Write<'a>> {
    let (key, value) = match (op, result) {
        (Op::Put { key, value }, _) => (key, Some(&value[..])),
        (Op::Delete { key }, OpResult::Delete { deleted: true }) => (key, None),
        _ => return None,
    };
    Some(Write { key, value })
}

fn is_in_range(txn: &Txn, range: &KeyRange) -> bool {
    let op = |op: &Op| match op {
        Op::Put { key, .. } | Op::Delete { key } | Op::Get { key } => range.contains(key),
        Op::Range { start, end, .. } => {
            start >= &range.start
                && (range.end.is_empty() || (!end.is_empty() && end <= &range.end))
        }
    };
    txn.compare
        .iter()
        .all(|compare| range.contains(&compare.key))
        && txn.success.iter().all(op)
        && txn.failure.iter().all(op)
}

/// Why a transaction is invalid, whatever the state.
fn invalid_reason(txn: &Txn) -> Option<String> {
    let counts = [txn.compare.len(), txn.success.len(), txn.failure.len()];
    if let Some(count) = counts.iter().find(|count| **count > OPERATIONS_MAX) {
        return Some(format!("{count} operations, at most {OPERATIONS_MAX}"));
    }
    let mut sizes = Vec::new();
    for compare in &txn.compare {
        let value = match &compare.target {
            CompareTarget::Value(value) => value.len(),
            _ => 0,
        };
        sizes.push((compare.key.len(), value));
    }
    for ops in [&txn.success, &txn.failure] {
        let mut written = BTreeSet::new();
        for op in ops {
            sizes.push(match op {
                Op::Put { key, value } => (key.len(), value.len()),
                Op::Delete { key } | Op::Get { key } => (key.len(), 0),
                // The bounds of a range may be empty.
                Op::Range { start, end, .. } => (start.len().max(end.len()).max(1), 0),
            });
            if let Op::Put { key, .. } | Op::Delete { key } = op
                && !written.insert(key)
            {
                return Some("a key is written twice".into());
            }
        }
    }
    let mut sum = 0;
    for (key, value) in sizes {
        if key == 0 || key > KEY_BYTES_MAX {
            return Some(format!("a key of {key} bytes, 1 to {KEY_BYTES_MAX}"));
        }
        if value > VALUE_BYTES_MAX {
            return Some(format!(
                "a value of {value} bytes, at most {VALUE_BYTES_MAX}"
            ));
        }
        sum += key + value;
    }
    (sum > TXN_BYTES_MAX)
        .then(|| format!("{sum} bytes of keys and values, at most {TXN_BYTES_MAX}"))
}

/// Whether the operations leave the data within the quota, or do not make it larger. Counts bytes of keys and values, which are the same
/// on all replicas, not bytes on disk.
fn within_quota(batch: &Batch, ops: &[Op], quota: u64) -> Result<bool, StoreError> {
    if quota == 0 {
        return Ok(true);
    }
    let (mut more, mut less) = (0, 0);
    for op in ops {
        if let Op::Put { key, value } = op {
            more += (key.len() + value.len()) as u64;
        }
    }
    if batch.state.data_bytes + more <= quota {
        return Ok(true);
    }
    for op in ops {
        let (Op::Put { key, .. } | Op::Delete { key }) = op else {
            continue;
        };
        if let Some(old) = batch.get(&keys::current(key))? {
            less += size(key, records::read::<VersionRef>(&old)?.value);
        }
    }
    Ok(more <= less || batch.state.data_bytes + (more - less) <= quota)
}

fn size(key: &[u8], value: Option<&[u8]>) -> u64 {
    (key.len() + value.map_or(0, <[u8]>::len)) as u64
}

fn version(batch: &Batch, key: &[u8]) -> Result<Option<Version>, StoreError> {
    batch.read(&keys::current(key))
}

fn is_true(batch: &Batch, compare: &Compare) -> Result<bool, StoreError> {
    let version = version(batch, &compare.key)?;
    let number = |of: fn(&Version) -> u64| version.as_ref().map_or(0, of);
    let ordering = match &compare.target {
        CompareTarget::Value(wanted) => {
            match version.as_ref().and_then(|version| version.value.as_ref()) {
                None => return Ok(false),
                Some(value) => value.cmp(wanted),
            }
        }
        CompareTarget::Version(wanted) => number(|version| version.version).cmp(wanted),
        CompareTarget::CreateRevision(wanted) => number(|version| version.create.0).cmp(wanted),
        CompareTarget::ModRevision(wanted) => number(|version| version.modified.0).cmp(wanted),
    };
    Ok(match compare.op {
        CompareOp::Equal => ordering.is_eq(),
        CompareOp::NotEqual => ordering.is_ne(),
        CompareOp::Less => ordering.is_lt(),
        CompareOp::Greater => ordering.is_gt(),
    })
}

fn run_op(batch: &mut Batch, op: &Op, revision: Revision) -> Result<OpResult, StoreError> {
    Ok(match op {
        Op::Put { key, value } => {
            put(batch, key, value, revision)?;
            OpResult::Put
        }
        Op::Delete { key } => OpResult::Delete {
            deleted: delete(batch, key, revision)?,
        },
        Op::Get { key } => OpResult::Get {
            item: version(batch, key)?.and_then(|version| item(key, version)),
        },
        Op::Range { start, end, limit } => range(batch, start, end, *limit)?,
    })
}

fn put(batch: &mut Batch, key: &[u8], value: &Bytes, revision: Revision) -> Result<(), StoreError> {
    let current = keys::current(key);
    let before = batch.get(&current)?;
    let (create, number) = match &before {
        None => (revision, 1),
        Some(raw) => {
            let old = records::read::<VersionRef>(raw)?;
            supersede(batch, key, &old, raw, revision)?;
            (old.create, old.version + 1)
        }
    };
    batch.state.data_bytes += size(key, Some(value));
    let new = Version {
        create,
        modified: revision,
        version: number,
        value: Some(value.clone()),
    };
    let mut encoded = Vec::with_capacity(value.len() + VERSION_EXTRA_BYTES);
    encode_into(&new, &mut encoded);
    batch.replace(current, before.as_ref(), Some(encoded.into()));
    Ok(())
}

fn delete(batch: &mut Batch, key: &[u8], revision: Revision) -> Result<bool, StoreError> {
    let current = keys::current(key);
    let Some(raw) = batch.get(&current)? else {
        return Ok(false);
    };
    let old = records::read::<VersionRef>(&raw)?;
    let is_said = supersede(batch, key, &old, &raw, revision)?;
    batch.replace(current, Some(&raw), None);
    if is_said {
        return Ok(true);
    }
    let deletion = Version {
        create: old.create,
        modified: revision,
        version: old.version,
        value: None,
    };
    let history = keys::history(key, revision);
    // A deletion is superseded at once: no current version is left.
    batch.add_history(keys::garbage(revision, &history), Bytes::new());
    batch.add_history(history, encode(&deletion).into());
    Ok(true)
}

/// Moves the current version into the history. `raw` is its encoding, which stays. Returns whether its key there says when that was: else a
/// deletion needs a pair of its own.
fn supersede(
    batch: &mut Batch,
    key: &[u8],
    old: &VersionRef<'_>,
    raw: &Bytes,
    revision: Revision,
) -> Result<bool, StoreError> {
    // SM-5: it was counted when it was written.
    batch.state.data_bytes = batch
        .state
        .data_bytes
        .checked_sub(size(key, old.value))
        .ok_or_else(|| StoreError::Damaged("SM-5: less is counted than is there".into()))?;
    let has_level = batch.state.level > 0;
    // Merges drop small ones. Large ones are removed one by one, since their files count them (SM-13); releases before level 1 know no others.
    if has_level && raw.len() < LARGE_BYTES {
        let history = keys::superseded(key, old.modified, revision);
        batch.add_history(history, raw.clone());
        return Ok(true);
    }
    let history = keys::history(key, old.modified);
    let garbage = if has_level { records::LARGE } else { &[] };
    batch.add_history(
        keys::garbage(revision, &history),
        Bytes::from_static(garbage),
    );
    batch.add_history(history, raw.clone());
    Ok(false)
}

fn range(batch: &Batch, start: &[u8], end: &[u8], limit: u32) -> Result<OpResult, StoreError> {
    let to = if end.is_empty() {
        after_prefix(b"d")
    } else {
        Bound::Excluded(keys::current(end))
    };
    let mut items: Vec<Item> = Vec::new();
    let mut bytes = 0;
    let mut more = false;
    batch.scan(keys::current(start), to, |key, value| {
        if items.len() == limit as usize || bytes > RANGE_BYTES_MAX {
            more = true;
            return Ok(false);
        }
        bytes += key.len() + value.len();
        items.extend(item(&key[1..], records::read(&value)?));
        Ok(true)
    })?;
    Ok(OpResult::Range { items, more })
}

fn result_bytes(result: &OpResult) -> usize {
    let item = |item: &Item| item.key.len() + item.value.len() + ITEM_EXTRA_BYTES;
    match result {
        OpResult::Put | OpResult::Delete { .. } => WRITE_RESULT_BYTES,
        OpResult::Get { item: found } => 2 + found.as_ref().map_or(0, item),
        OpResult::Range { items, .. } => 8 + items.iter().map(item).sum::<usize>(),
    }
}

/// A version as an item; `None` for a deletion.
pub(super) fn item(key: &[u8], version: Version) -> Option<Item> {
    Some(Item {
        key: Bytes::copy_from_slice(key),
        value: version.value?,
        create_revision: version.create,
        mod_revision: version.modified,
        version: version.version,
    })
}
