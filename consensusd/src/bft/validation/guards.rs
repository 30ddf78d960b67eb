//! Which writes a guard lets pass (BFT-19).
//!
//! Anybody may renew or revoke a lease, so a guarded key has none; a TTL is part of what is signed. No key has a put that follows its end: a liar
//! could leave one before a guard is set, and have it made when it likes.

use super::Refusal;
use crate::bft_types::config::ClusterConfig;
use mareedb_ipc::wire::lasting::command::{Op, Txn};
use mareedb_ipc::wire::lasting::expiry::Life;
use mareedb_ipc::wire::lasting::restore::Record;

/// Whether `[start, end)` has keys with this prefix.
fn overlaps(start: &[u8], end: &[u8], prefix: &[u8]) -> bool {
    start.starts_with(prefix) || (start < prefix && (end.is_empty() || prefix < end))
}

/// Whether an operation may write a key with this prefix. The end of a key is no write of its own: its put has announced it.
fn may_write(op: &Op, prefix: &[u8]) -> bool {
    match op {
        Op::DeleteRange { start, end, .. } => overlaps(start, end, prefix),
        Op::Take(take) => {
            let mut targets = take.to.iter().map(|to| &to.prefix);
            overlaps(&take.start, &take.end, prefix)
                || targets.any(|to| to.starts_with(prefix) || prefix.starts_with(to))
        }
        Op::Restore(_) => true,
        // A liar is not to shorten the history of guarded keys.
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

/// BFT-19: each guard over a key that either branch may write has the signer's key.
pub(crate) fn check(config: &ClusterConfig, txn: &Txn, signer: Option<&[u8; 32]>) -> Result<(), Refusal> {
    if txn.ops().any(has_put_on_expiry) {
        let why = "in BFT mode no key is written when another one ends (on_expiry, put_back)";
        return Err(Refusal::Forbidden(why.into()));
    }
    for (prefix, keys) in &config.guards {
        let is_signed = signer.is_some_and(|signer| keys.contains(signer));
        for op in txn.ops().filter(|op| may_write(op, prefix)) {
            let why = match op {
                Op::PutExpiring { life: Life::Lease(_), .. } => "can have no lease, which anybody may revoke",
                _ if is_signed => continue,
                _ => "no key of that guard has signed this write",
            };
            let prefix = prefix.escape_ascii();
            return Err(Refusal::Forbidden(format!("keys that begin with '{prefix}' are guarded, and {why}")));
        }
    }
    Ok(())
}
