//! Prefixes whose history is retained longer than that of other keys.
//!
//! Each change under such a prefix has a `b` pair, and the version that it supersedes is copied to keyspace `a`.
//! Together with the current versions, they form the complete history since the prefix's oldest revision. Both are
//! removed together once that revision has passed them (WATCH-2).

use super::batch::Batch;
use super::txn::Abort;
use super::write::KeyWrite;
use crate::state::keys::{self, HistorySpace, KEY_BYTES_MAX};
use crate::state::records::change_list::RetainedChange;
use crate::state::records::{Retained, StateRecord, VersionRef};
use bytes::Bytes;
use mareedb_config::bounds::TTL_MS_MAX;
use mareedb_ipc::wire::stable::command::{OpResult, Outcome};
use mareedb_ipc::wire::{Revision, encode};
use mareedb_planted::planted;

/// Maximum number of retained prefixes per group.
const PREFIXES_MAX: usize = 16;
/// Maximum length of a retained prefix. Each one is stored in the state record.
const PREFIX_BYTES_MAX: usize = 256;
const _: () = assert!(PREFIX_BYTES_MAX <= KEY_BYTES_MAX);
/// Minimum retention period of a prefix.
const HISTORY_MS_MIN: u64 = 1_000;

/// Returns the reason why `prefix` cannot be retained alongside `others`, if any.
pub(super) fn invalid_reason(others: &[&[u8]], prefix: &[u8], history_ms: u64) -> Option<String> {
    if !(HISTORY_MS_MIN..=TTL_MS_MAX).contains(&history_ms) {
        return Some(format!("a history of {history_ms} ms, {HISTORY_MS_MIN} to {TTL_MS_MAX}"));
    }
    if prefix.len() > PREFIX_BYTES_MAX || others.len() >= PREFIXES_MAX {
        return Some(format!(
            "the history of {PREFIXES_MAX} prefixes can be kept longer, each of {PREFIX_BYTES_MAX} bytes at most"
        ));
    }
    let other = others.iter().find(|other| other.starts_with(prefix) || prefix.starts_with(other))?;
    Some(format!(
        "the history of '{}' is kept longer already, and one such prefix cannot begin with another",
        other.escape_ascii()
    ))
}

/// Executes `Retain`. A child that is split off later inherits its revision, and so ignores older copies (PART-11).
pub(super) fn retain(state: &mut StateRecord, prefix: &Bytes, history_ms: u64) -> Result<OpResult, Abort> {
    let result = set(state, prefix, history_ms)?;
    if state.uses_tickets() {
        state.partition.retained_as_of = state.clock;
    }
    Ok(result)
}

/// Executes `CopyRetention`. Its result asks for another copy unless the partition now has these prefixes.
pub(super) fn copy(state: &mut StateRecord, prefixes: &[(Bytes, u64)], as_of: Revision) -> Result<OpResult, Abort> {
    if !state.uses_tickets() {
        return Err(Abort::Rejected(Outcome::Unsupported));
    }
    // PART-11: a delayed copy would discard history that a later request has asked for.
    let is_outdated = as_of < state.partition.retained_as_of;
    planted!(OldRetentionCopied => let is_outdated = false);
    if is_outdated {
        return Ok(OpResult::Expire { more: true });
    }
    let mut names: Vec<&[u8]> = Vec::new();
    for (prefix, history_ms) in prefixes {
        if let Some(reason) = invalid_reason(&names, prefix, *history_ms) {
            return Err(Abort::invalid(reason));
        }
        names.push(prefix);
    }
    state.partition.retained_as_of = as_of;
    state.extension.retained.retain(|it| names.contains(&&it.prefix[..]));
    let mut has_added = false;
    for (prefix, history_ms) in prefixes {
        // A second new prefix would move the clock beyond the entry's revision, which a ticket may not allow.
        let is_new = state.extension.retained.iter().all(|it| it.prefix != prefix);
        if is_new && std::mem::replace(&mut has_added, true) {
            return Ok(OpResult::Expire { more: true });
        }
        set(state, prefix, *history_ms)?;
    }
    Ok(OpResult::Done)
}

/// Sets the retention period of a prefix from now on. A `history_ms` of 0 resets it to that of other keys.
pub(super) fn set(state: &mut StateRecord, prefix: &Bytes, history_ms: u64) -> Result<OpResult, Abort> {
    let all = &mut state.extension.retained;
    if history_ms == 0 {
        all.retain(|retained| retained.prefix != prefix);
        return Ok(OpResult::Done);
    }
    let others: Vec<&[u8]> = all.iter().map(|it| &it.prefix[..]).filter(|other| other != prefix).collect();
    if let Some(reason) = invalid_reason(&others, prefix, history_ms) {
        return Err(Abort::invalid(reason));
    }
    match all.iter_mut().find(|retained| retained.prefix == prefix) {
        Some(retained) => retained.history_ms = history_ms,
        None => {
            // A restore can add several prefixes in one entry, and each needs its own id.
            let id = all.last().map_or(state.clock, |last| last.id.next().max(state.clock));
            state.clock = id;
            // Copy the prefix so that it does not keep the whole log entry alive.
            let prefix = Bytes::copy_from_slice(prefix);
            all.push(Retained { prefix, history_ms, id, oldest: id, marks: Vec::new() });
        }
    }
    Ok(OpResult::Done)
}

/// Records a change if its key is under a retained prefix. `old` is the superseded version and its encoding.
pub(super) fn record_change(batch: &mut Batch, write: &KeyWrite, old: Option<(&VersionRef<'_>, &Bytes)>) {
    let mut all = batch.state.extension.retained.iter();
    let Some(id) = all.find(|it| write.key.starts_with(&it.prefix)).map(|it| it.id) else {
        return;
    };
    let revision = batch.state.clock;
    let change: RetainedChange<'_> = (write.kind(), old.map(|(old, _)| old.modified), &batch.user);
    let change = encode(&change).into();
    batch.add_history(keys::retained_change(id, revision, &write.key), change);
    if let Some((old, raw)) = old {
        let key = keys::superseded(&write.key, old.modified, revision);
        batch.retained_bytes += (key.len() + raw.len()) as u64;
        batch.add_history(HistorySpace::Retained.key(key), raw.clone());
    }
}
