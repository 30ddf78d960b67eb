//! Indexes the keys that expire, and expires one that is due.

use crate::state::apply::batch::Batch;
use crate::state::apply::two_phase::conflicts;
use crate::state::apply::write::{self, Cause};
use crate::state::apply::{expiry_elsewhere, expiry_targets};
use crate::state::error::StoreError;
use crate::state::keys::{self, Due};
use crate::state::records::footprint::Footprint;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::expiry::{Expiry, ExpiryValue, renamed};
use mareedb_planted::planted;

pub(in crate::state::apply) fn add_due(batch: &mut Batch, at_ms: u64, target: Due<'_>) {
    batch.replace(keys::due(at_ms, target), None, Some(Bytes::new()));
    let state = &mut batch.state.extension;
    state.due_ms = if state.due_pairs == 0 { at_ms } else { state.due_ms.min(at_ms) };
    state.due_pairs = state.due_pairs.saturating_add(1);
}

pub(in crate::state::apply) fn remove_due(batch: &mut Batch, at_ms: u64, target: Due<'_>) {
    batch.replace(keys::due(at_ms, target), Some(&Bytes::new()), None);
    let pairs = &mut batch.state.extension.due_pairs;
    *pairs = pairs.saturating_sub(1);
}

/// Adds a key to the expiry or lease index. Must be called when a version with this expiry is written.
pub(in crate::state::apply) fn attach(batch: &mut Batch, key: &[u8], expiry: &Expiry) {
    let writes_another = expiry.on_expiry.as_ref().is_some_and(|put| put.key != key);
    batch.state.partition.has_on_expiry |= writes_another && !batch.state.legacy().ignores_expiry_puts_to_other_keys();
    expiry_targets::index(batch, key, expiry);
    match expiry.lease {
        0 => add_due(batch, expiry.due_ms, Due::Key(key)),
        lease => batch.replace(keys::leased(lease, key), None, Some(Bytes::new())),
    }
}

/// Removes a key from the expiry or lease index. Must be called when a version with this expiry is superseded.
pub(in crate::state::apply) fn detach(batch: &mut Batch, key: &[u8], expiry: &Expiry) -> Result<(), StoreError> {
    match expiry.lease {
        0 => {
            let check_ms = expiry_elsewhere::take_check_ms(batch, key, expiry)?;
            remove_due(batch, check_ms, Due::Key(key));
        }
        lease => batch.replace(keys::leased(lease, key), Some(&Bytes::new()), None),
    }
    Ok(())
}

/// The result of an attempt to expire a key or a lease.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    Done,
    /// The entry has reached a limit, so the next one must continue.
    Deferred,
    /// A transaction holds the key or its target.
    Held,
    /// The key's target is in another partition ([`expiry_elsewhere`]).
    Elsewhere,
}

impl Progress {
    pub(super) fn done_if(is_done: bool) -> Progress {
        if is_done { Progress::Done } else { Progress::Deferred }
    }
}

/// TAKE-1: returns the key to which a job returns. That is `target`, unless a put there would overwrite another job, or
/// would have to yield to a change that followed the end of the job's lease (LEASE-9).
fn free_target(
    batch: &Batch,
    target: &Bytes,
    written_at: Revision,
    ended_at: Option<Revision>,
) -> Result<Bytes, StoreError> {
    let mut target = target.clone();
    planted!(PutBackOverwritesJob => return Ok(target));
    while batch.get(&keys::current(&target))?.is_some()
        || ended_at.map_or(Ok(false), |ended_at| expiry_targets::is_changed_after(batch, &target, ended_at))?
    {
        match renamed(&target, written_at) {
            longer if longer.len() <= keys::KEY_BYTES_MAX => target = longer,
            _ => break,
        }
    }
    Ok(target)
}

/// Expires a key and performs its `on_expiry` put.
///
/// `ended_at` is the revision at which the key's lease ended, if other entries may have followed that.
pub(super) fn expire_key(
    batch: &mut Batch,
    key: &[u8],
    (cause, ended_at): (Cause, Option<Revision>),
    matches_expiry: impl Fn(&Expiry) -> bool,
) -> Result<Progress, StoreError> {
    if !batch.state.partition.owns(key) {
        // The key expires in the partition that owns it now.
        if let Some(raw) = batch.get(&keys::current(key))? {
            write::remove_foreign(batch, key, &raw)?;
        }
        return Ok(Progress::Done);
    }
    let version = write::current(batch, key)?;
    let written_at = version.as_ref().map(|version| version.modified).unwrap_or_default();
    let expiry = version.as_ref().and_then(|version| version.expiry.as_deref());
    let is_target_elsewhere = expiry.is_some_and(|expiry| expiry_elsewhere::applies_to(&batch.state, expiry));
    // LEASE-9: if a recovery has brought back the key of an ended lease, the target's partition has not lost the put.
    let is_repeated = ended_at.is_some_and(|at| batch.state.partition.lease_marks.is_recovered_since(at));
    // A job whose first choice of a target is in this partition may have been lost with it.
    let is_target_here = expiry.and_then(|it| it.target(key)).is_some_and(|target| batch.state.partition.owns(target));
    let is_repeated = is_repeated && !is_target_here;
    planted!(OnExpiryRepeated => let is_repeated = false);
    if is_target_elsewhere && !is_repeated {
        return Ok(Progress::Elsewhere);
    }
    let parts = version.and_then(|version| version.value.zip(version.expiry));
    let Some((value, mut expiry)) = parts.filter(|(_, expiry)| matches_expiry(expiry)) else {
        // The `on_expiry` put of another key has just overwritten this one.
        return Ok(Progress::Done);
    };
    if let Some(put) = expiry.on_expiry.as_mut().filter(|put| put.value == ExpiryValue::PutBack && put.key != key) {
        put.key = free_target(batch, &put.key, written_at, ended_at)?;
    }
    let target = expiry.on_expiry.as_ref().map(|put| &put.key[..]);
    let is_held = conflicts::check_write(batch, || Footprint::writing([key].into_iter().chain(target)))?.is_some();
    planted!(ExpiryIgnoresHolds => let is_held = false);
    if is_held {
        return Ok(Progress::Held);
    }
    // Behave as if this key had expired first and its put had been overwritten. Otherwise thousands of keys with the
    // same target would need one entry each.
    let mut expiry_put =
        expiry.on_expiry.filter(|put| !is_target_elsewhere && !batch.written.put_on_expiry.contains(&put.key));
    planted!(OnExpiryOverwrites => let ended_at = None);
    // LEASE-9: the same holds if the target was changed after the lease had ended, perhaps by the holder's successor.
    if let Some((put, ended_at)) = expiry_put.as_ref().zip(ended_at)
        && expiry_targets::is_changed_after(batch, &put.key, ended_at)?
    {
        expiry_put = None;
    }
    if batch.written.is_full() || expiry_put.as_ref().is_some_and(|put| batch.written.contains(&put.key)) {
        return Ok(Progress::Deferred);
    }
    if expiry_put.as_ref().is_none_or(|put| put.key != key) {
        write::delete(batch, &Bytes::copy_from_slice(key), cause)?;
        expiry_targets::on_deleted(batch, key, written_at)?;
    }
    if let Some(put) = expiry_put {
        write::put(batch, &put.key, put.value.given().unwrap_or(&value), None, cause)?;
        if put.key != key {
            batch.written.put_on_expiry.insert(put.key);
        }
    }
    Ok(Progress::Done)
}
