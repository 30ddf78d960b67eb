//! Has storaged apply entries that its log has, and collects the outcomes of commands. For both engines.

use super::session::StorageSession;
use bytes::Bytes;
use mareedb_ipc::wire::storage::{StorageAnswer, StorageRequest};
use mareedb_ipc::wire::{GroupId, LogPosition};
use std::collections::BTreeMap;

/// Applies up to an entry. Who waits for the outcome at an index is taken out of `waiting`, and passed to `answer` with it. Those that are left
/// have got none.
///
/// # Errors
/// storaged has failed.
pub async fn apply_upto<T>(
    session: &StorageSession,
    group: GroupId,
    upto: LogPosition,
    waiting: &mut BTreeMap<u64, T>,
    mut answer: impl FnMut(T, Bytes),
) -> Result<(), String> {
    let first = |waiting: &BTreeMap<u64, T>| waiting.keys().next().copied().unwrap_or(u64::MAX);
    loop {
        let results_from = first(waiting);
        let request = StorageRequest::Apply { group, results_from, upto };
        let outcomes = match session.request(request).await {
            StorageAnswer::Applied { outcomes, .. } => outcomes,
            StorageAnswer::Failed { message } => return Err(message),
            other => return Err(format!("storaged answered something else: {other:?}")),
        };
        for (index, outcome) in outcomes {
            if let Some(who) = waiting.remove(&index) {
                answer(who, outcome);
            }
        }
        // Asks again for outcomes that did not fit the answer, as long as new ones come.
        if [u64::MAX, results_from].contains(&first(waiting)) {
            return Ok(());
        }
    }
}
