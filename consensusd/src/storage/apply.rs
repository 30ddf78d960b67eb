//! Requests that storaged apply entries from its log, and collects the outcomes. Both consensus engines use this.

use super::session::StorageSession;
use super::unexpected_response;
use bytes::Bytes;
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::{GroupId, LogPosition};
use std::collections::BTreeMap;

/// Applies the entries up to `upto`.
///
/// For each outcome, the waiter at that index is removed from `waiting` and passed to `respond` with the outcome.
/// Waiters that remain in the map received no outcome.
///
/// # Errors
/// Returns an error if the request to storaged fails.
pub async fn apply_upto<T>(
    session: &StorageSession,
    group: GroupId,
    upto: LogPosition,
    waiting: &mut BTreeMap<u64, T>,
    mut respond: impl FnMut(T, Bytes),
) -> Result<(), String> {
    let first = |waiting: &BTreeMap<u64, T>| waiting.keys().next().copied().unwrap_or(u64::MAX);
    loop {
        let results_from = first(waiting);
        let request = StorageRequest::Apply { group, results_from, upto };
        let outcomes = match session.request(request).await {
            StorageResponse::Applied { outcomes, .. } => outcomes,
            StorageResponse::Failed { message } => return Err(message),
            other => return Err(unexpected_response(&other)),
        };
        for (index, outcome) in outcomes {
            if let Some(waiter) = waiting.remove(&index) {
                respond(waiter, outcome);
            }
        }
        // Request the outcomes that did not fit in the response, for as long as each request makes progress.
        if [u64::MAX, results_from].contains(&first(waiting)) {
            return Ok(());
        }
    }
}
