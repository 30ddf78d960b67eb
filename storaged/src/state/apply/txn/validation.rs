//! Stateless validation of transactions.
//!
//! These are hard limits that no setting can exceed. Gateways enforce the configured limits. If those were checked
//! here, replicas would disagree about an entry during a rolling restart that raises a limit (DET-1).
//!
//! The messages are stored in outcomes, so all replicas must produce exactly the same text.

use crate::state::keys::KEY_BYTES_MAX;
use crate::state::records::StateRecord;
use mareedb_config::bounds::{
    ETCD_KEY_BYTES_MAX, ETCD_TTL_MS_MAX, ON_EXPIRY_BYTES_MAX, TTL_MS_MAX, TTL_MS_MIN, USER_BYTES_MAX, VALUE_BYTES_MAX,
};
use mareedb_ipc::wire::stable::command::{CompareTarget, Op, Txn};
use mareedb_ipc::wire::stable::expiry::{KeyLifetime, OnExpiry};
use mareedb_ipc::wire::stable::partition::BOUNDARY_BYTES_MAX;
use mareedb_ipc::wire::stable::shared_lease::LeaseStep;
use std::collections::BTreeSet;

/// Maximum total size of a transaction's keys and values.
const TXN_BYTES_MAX: usize = 16 << 20;
/// Maximum number of comparisons, of operations per branch, and of leases per renewal.
pub(super) const OPERATIONS_MAX: usize = 4096;
pub(crate) const WRITTEN_TWICE: &str = "a key is written twice";

pub(crate) fn invalid_ttl(ttl_ms: u64) -> Option<String> {
    let is_valid = (TTL_MS_MIN..=TTL_MS_MAX).contains(&ttl_ms);
    (!is_valid).then(|| format!("a TTL of {ttl_ms} ms, {TTL_MS_MIN} to {TTL_MS_MAX}"))
}

/// Like [`invalid_ttl`], but allows as much as etcd in its key space.
pub(crate) fn invalid_etcd_ttl(state: &StateRecord, ttl_ms: u64) -> Option<String> {
    let has_long_ttls = state.etcd.is_some() && !state.legacy().limits_etcd_ttls();
    let is_long = has_long_ttls && (TTL_MS_MAX..=ETCD_TTL_MS_MAX).contains(&ttl_ms);
    if is_long { None } else { invalid_ttl(ttl_ms) }
}

pub(crate) fn invalid_user(user: &str) -> Option<String> {
    let is_valid = user.len() <= USER_BYTES_MAX && user.bytes().all(|byte| byte.is_ascii_graphic());
    (!is_valid).then(|| "an impossible name of a user".into())
}

fn invalid_life(life: KeyLifetime) -> Option<String> {
    match life {
        KeyLifetime::Ttl(ttl_ms) => invalid_ttl(ttl_ms),
        KeyLifetime::Lease(_) => None,
    }
}

pub(crate) fn invalid_on_expiry(put: &OnExpiry) -> Option<String> {
    let bytes = put.bytes();
    if bytes > ON_EXPIRY_BYTES_MAX {
        return Some(format!("{bytes} bytes that are written at an expiry, at most {ON_EXPIRY_BYTES_MAX}"));
    }
    invalid_sizes(put.key.len(), 0)
}

pub(crate) fn invalid_sizes(key: usize, value: usize) -> Option<String> {
    invalid_sizes_within(KEY_BYTES_MAX, key, value)
}

/// Like [`invalid_sizes`], but allows long keys in the etcd key space.
pub(crate) fn invalid_sizes_in(state: &StateRecord, key: usize, value: usize) -> Option<String> {
    let has_long_keys = state.etcd.is_some() && !state.legacy().limits_etcd_key_length();
    invalid_sizes_within(if has_long_keys { ETCD_KEY_BYTES_MAX } else { KEY_BYTES_MAX }, key, value)
}

fn invalid_sizes_within(key_bytes_max: usize, key: usize, value: usize) -> Option<String> {
    if key == 0 || key > key_bytes_max {
        return Some(format!("a key of {key} bytes, 1 to {key_bytes_max}"));
    }
    (value > VALUE_BYTES_MAX).then(|| format!("a value of {value} bytes, at most {VALUE_BYTES_MAX}"))
}

fn invalid_count(leases: &[u64]) -> Option<String> {
    (leases.len() > OPERATIONS_MAX).then(|| format!("{} leases, at most {OPERATIONS_MAX}", leases.len()))
}

fn invalid_range((start, end): &(bytes::Bytes, bytes::Bytes)) -> Option<String> {
    (start.len().max(end.len()) > BOUNDARY_BYTES_MAX).then(|| "an impossible partition boundary".into())
}

fn invalid_op(op: &Op) -> Option<String> {
    match op {
        Op::PutExpiring { lifetime: life, on_expiry, .. } => {
            invalid_life(*life).or_else(|| invalid_on_expiry(on_expiry.as_deref()?))
        }
        Op::Take(take) => invalid_life(take.to.as_ref()?.lifetime?),
        Op::Grant { ttl_ms } => invalid_ttl(*ttl_ms),
        Op::Renew { leases } | Op::ExpireLeases { leases } => invalid_count(leases),
        Op::SharedLease(step) => match &**step {
            LeaseStep::Share { range, .. } => invalid_range(range),
            LeaseStep::Narrow { leases, range, .. } => invalid_count(leases).or_else(|| invalid_range(range)),
            LeaseStep::Close { leases } | LeaseStep::Release { leases } => invalid_count(leases),
            LeaseStep::Adopt { .. } => None,
        },
        _ => None,
    }
}

/// Returns the reason why a transaction is invalid, if any.
pub(crate) fn invalid_reason(txn: &Txn) -> Option<String> {
    invalid_within(OPERATIONS_MAX, txn)
}

/// Like [`invalid_reason`], for a partition's part of a transaction. There a take becomes up to three operations.
pub(crate) fn invalid_part(part: &Txn) -> Option<String> {
    invalid_within(3 * OPERATIONS_MAX, part)
}

fn invalid_within(operations_max: usize, txn: &Txn) -> Option<String> {
    let counts = [txn.compare.len(), txn.success.len(), txn.failure.len()];
    if let Some(count) = counts.iter().find(|count| **count > operations_max) {
        return Some(format!("{count} operations, at most {operations_max}"));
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
            match (op, op.keys()) {
                (Op::Put { key, value } | Op::PutExpiring { key, value, .. }, _) => {
                    sizes.push((key.len(), value.len()))
                }
                (_, Some((key, None))) => sizes.push((key.len(), 0)),
                // The bounds of a range may be empty.
                (_, Some((start, Some(end)))) => sizes.push((start.len().max(end.len()).max(1), 0)),
                (_, None) if counts == [0, 1, 0] => {}
                (_, None) => {
                    return Some("an operation about leases, history or a restore is not alone".into());
                }
            }
            if op.written_key().is_some_and(|key| !written.insert(key)) {
                return Some(WRITTEN_TWICE.into());
            }
            if let Some(reason) = invalid_op(op) {
                return Some(reason);
            }
        }
    }
    let sum: usize = sizes.iter().map(|(key, value)| key + value).sum();
    let invalid = sizes.iter().find_map(|(key, value)| invalid_sizes(*key, *value));
    invalid
        .or_else(|| (sum > TXN_BYTES_MAX).then(|| format!("{sum} bytes of keys and values, at most {TXN_BYTES_MAX}")))
}
