//! Checks writes against guards (BFT-19).
//!
//! Any client may renew or revoke a lease, so a guarded key cannot have one. A TTL is allowed, because the signature
//! covers it. Puts on expiry are forbidden for all keys: a Byzantine node could register one before a guard is set and
//! trigger it later.

use super::ValidationError;
use crate::bft_types::config::ClusterConfig;
use mareedb_ipc::wire::stable::command::{Op, Txn};
use mareedb_ipc::wire::stable::expiry::KeyLifetime;
use mareedb_ipc::wire::stable::restore::Record;
use mareedb_planted::planted;

/// Returns whether `[start, end)` contains keys with `prefix`.
fn overlaps(start: &[u8], end: &[u8], prefix: &[u8]) -> bool {
    start.starts_with(prefix) || (start < prefix && (end.is_empty() || prefix < end))
}

/// Returns whether `op` may write a key with `prefix`. Expiry is not a separate write, because the key's put specified
/// it.
fn may_write(op: &Op, prefix: &[u8]) -> bool {
    match op {
        Op::DeleteRange { start, end, .. } => overlaps(start, end, prefix),
        Op::Take(take) => {
            let mut targets = take.to.iter().map(|to| &to.prefix);
            overlaps(&take.start, &take.end, prefix)
                || targets.any(|to| to.starts_with(prefix) || prefix.starts_with(to))
        }
        Op::Restore(_) => true,
        // A Byzantine node must not be able to shorten the history of guarded keys.
        Op::Retain { prefix: own, .. } => own.starts_with(prefix) || prefix.starts_with(own),
        op => op.written_key().is_some_and(|key| key.starts_with(prefix)),
    }
}

fn has_put_on_expiry(op: &Op) -> bool {
    match op {
        Op::PutExpiring { on_expiry, .. } => on_expiry.is_some(),
        Op::Take(take) => take.to.as_ref().is_some_and(|to| to.puts_back),
        Op::Restore(step) => step.records.iter().any(|record| {
            matches!(record, Record::Item(item) if item.expiry.as_ref().is_some_and(|it| it.on_expiry.is_some()))
        }),
        _ => false,
    }
}

/// BFT-19: checks that `signer` is listed in every guard that covers a key which either branch may write.
pub(crate) fn check(config: &ClusterConfig, txn: &Txn, signer: Option<&[u8; 32]>) -> Result<(), ValidationError> {
    if txn.ops().any(has_put_on_expiry) {
        let reason = "BFT mode does not allow writing a key when another one expires (on_expiry, put_back)";
        return Err(ValidationError::Forbidden(reason.into()));
    }
    for (prefix, keys) in &config.guards {
        let is_signed = signer.is_some_and(|signer| keys.contains(signer));
        planted!(AnySigner => let is_signed = signer.is_some());
        for op in txn.ops().filter(|op| may_write(op, prefix)) {
            let reason = match op {
                Op::PutExpiring { lifetime: KeyLifetime::Lease(_), .. } => {
                    "cannot have a lease, because any client could revoke it: use a TTL instead"
                }
                _ if is_signed => continue,
                _ => "this write is not signed by any of the guard's keys",
            };
            let prefix = prefix.escape_ascii();
            return Err(ValidationError::Forbidden(format!(
                "keys with the prefix '{prefix}' are guarded, and {reason}"
            )));
        }
    }
    Ok(())
}
