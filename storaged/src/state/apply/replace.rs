//! Starts a restore in a group that has data. Requires format level 5.
//!
//! RESTORE-1: the entry that starts the deletion also starts the restore, so the group serves either all of its old
//! data or nothing until the restore is complete. After a split, each partition gets entries of its own.

use super::batch::Batch;
use super::txn::Abort;
use super::{abandoned_restore, restore};
use crate::state::records::Restore;
use mareedb_ipc::wire::stable::command::{OpResult, Outcome};
use mareedb_ipc::wire::stable::restore::Replacement;
use mareedb_planted::planted;

pub(super) fn step(batch: &mut Batch, replacement: &Replacement) -> Result<OpResult, Abort> {
    let state = &mut batch.state;
    if state.legacy().rejects_replacements() || state.is_bft {
        return Err(Abort::Rejected(Outcome::Unsupported));
    }
    let empty = Restore { backup: replacement.backup, records: 0, is_complete: false };
    match state.extension.restore.filter(|restore| restore.backup == replacement.backup) {
        Some(Restore { records, is_complete, .. }) if !state.partition.has_abandoned_restore => {
            return Ok(OpResult::Restore { records, is_complete });
        }
        Some(_) => {
            state.extension.restore = Some(empty);
            abandoned_restore::remove_next_chunk(batch)?;
        }
        None if replacement.deletes_data || state.extension.is_restoring() || restore::is_unused_etcd(state) => {
            (state.extension.restore, state.extension.is_written) = (Some(empty), true);
            state.partition.has_abandoned_restore = true;
            planted!(ReplacementKeepsRevision => return Ok(OpResult::Expire { more: true }));
            // RESTORE-2: a watch can start at the final revision, so its cursor is the one before. Both must be above
            // every cursor that a client has. The first revision never has keys.
            if state.etcd.is_some() && state.clock.0 > 1 {
                state.clock.0 += 2;
            }
        }
        None => return Err(Abort::Rejected(Outcome::NotEmpty)),
    }
    Ok(OpResult::Expire { more: true })
}
