//! The threads that apply entries to the state machines, and install received snapshots.

use super::apply_queue::ApplyJob;
use super::full_disk::FullDisk;
use super::set::FIRST_SHARD;
use super::threads::{Installed, Request, Shared};
use crate::exit::ExitReason;
use crate::hangs;
use crate::state::StoreError;
use bytes::Bytes;
use mareedb_ipc::Gauge;
use mareedb_ipc::wire::stable::log::{LogEntry, SnapshotMeta};
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::{GroupId, LogPosition};
use mareedb_ipc::world::is_simulated;
use mareedb_planted::planted;
use std::time::Duration;

/// Multiple of `storage.unflushed_bytes_max` above which an apply thread blocks on a flush.
const UNFLUSHED_FACTOR: u64 = 4;
/// Maximum size of a response, excluding its outcomes.
const RESPONSE_EXTRA_BYTES: usize = 256;
/// Maximum encoding overhead of an outcome.
const OUTCOME_EXTRA_BYTES: usize = 20;
/// Maximum size of the entries that are applied in one batch.
const APPLY_BYTES_MAX: usize = 1 << 20;
/// Delay before a large delete is applied again after the disk was full.
const FULL_DISK_RETRY: Duration = Duration::from_secs(10);

pub(super) fn serve(shared: &Shared) -> Result<(), ExitReason> {
    let mut finished = None;
    while let Some((group, job)) = shared.applies.next(finished) {
        #[cfg(feature = "faults")]
        hangs::wait_while_stuck(group);
        hangs::watched(|| serve_one(shared, group, job))?;
        finished = Some(group);
    }
    Ok(())
}

pub(super) fn serve_one(shared: &Shared, group: GroupId, job: ApplyJob) -> Result<(), ExitReason> {
    match job {
        ApplyJob::Request(request) => serve_request(shared, request),
        ApplyJob::Drop(replica) => {
            shared.store.drop_replica(group, replica)?;
            tracing::info!(%group, %replica, "dropped the replica");
            shared.report(|reports| reports.replica_dropped = true);
            Ok(())
        }
    }
}

fn serve_request(shared: &Shared, request: Request) -> Result<(), ExitReason> {
    execute(shared, request)?;
    announce_partitions(shared);
    let is_awaited = {
        let mut reports = shared.reports.lock();
        reports.applies_done += 1;
        std::mem::take(&mut reports.ring_after_apply)
    };
    if is_awaited {
        shared.doorbell.ring();
    }
    Ok(())
}

/// Wakes the first shard if it has to tell consensusd that the partitions have changed.
fn announce_partitions(shared: &Shared) {
    if shared.store.partitions_changed() {
        shared.set.mailbox(FIRST_SHARD).doorbell.ring();
    }
}

fn execute(shared: &Shared, request: Request) -> Result<(), ExitReason> {
    let Request { number: request, body } = request;
    match body {
        StorageRequest::Apply { group, results_from, upto } => {
            let body = apply_entries(shared, group, results_from, upto)?;
            shared.responder.respond(request, body);
        }
        // The new state would not be recorded in the log that holds the replica.
        StorageRequest::FinishInstall { group, .. }
        | StorageRequest::FinishRebuild { group, .. }
        | StorageRequest::CloneFromParent { group, .. }
            if !shared.log.lock().index.groups.contains_key(&group) =>
        {
            shared.respond(request, Err(StoreError::NoReplica(group)));
        }
        StorageRequest::FinishInstall { group, install, meta } => {
            let installed = shared.store.finish_install(group, install, &meta);
            report_install(shared, request, group, installed)?;
        }
        StorageRequest::FinishRebuild { group, install, meta, from } => {
            let rebuilt = check_log_follows(shared, group, &meta)
                .and_then(|()| shared.store.finish_rebuild(group, install, &meta, from));
            report_install(shared, request, group, rebuilt.map(|()| meta))?;
        }
        StorageRequest::CloneFromParent { group, parent } => {
            report_install(shared, request, group, shared.store.clone_from_parent(group, parent))?
        }
        _ => return Err(ExitReason::internal("the apply thread received an unexpected request")),
    }
    Ok(())
}

fn report_install(
    shared: &Shared,
    request: u64,
    group: GroupId,
    installed: Result<SnapshotMeta, StoreError>,
) -> Result<(), ExitReason> {
    match installed {
        // The response is sent once the installation is recorded in the log.
        Ok(meta) => shared.report(|reports| {
            reports.installed.push(Installed { request: Some(request), group, meta });
        }),
        // Exit without responding. It is unknown which state is in effect, and a wrong response would violate RAFT-2.
        // consensusd retries with the next storaged, which can determine the state.
        Err(error @ StoreError::DurabilityUnknown(_)) => return Err(error.into()),
        Err(error) => shared.respond(request, Err(error)),
    }
    Ok(())
}

/// Checks that the snapshot for a rebuild ends within the log, so that the log has all later entries (TL-6). The
/// snapshot may be older than the state that it replaces.
fn check_log_follows(shared: &Shared, group: GroupId, meta: &SnapshotMeta) -> Result<(), StoreError> {
    let log = shared.log.lock();
    let purged = log.index.groups.get(&group).and_then(|state| state.purged);
    match meta.last_applied {
        Some(end) if Some(end) >= purged && !log.index.is_missing(group, end) => Ok(()),
        end => Err(StoreError::Rejected(format!(
            "the log does not continue from entry {}, at which the snapshot ends",
            end.map_or(0, |end| end.index)
        ))),
    }
}

/// Applies entries. A very large delete needs disk space, and a restart would not provide any.
fn apply_when_space_allows(
    shared: &Shared,
    group: GroupId,
    entries: &[LogEntry],
    results_from: u64,
) -> Result<Vec<(u64, Bytes)>, StoreError> {
    let mut full = FullDisk::default();
    loop {
        let result = shared.store.apply(group, entries, results_from);
        let is_full = result.as_ref().is_err_and(StoreError::is_disk_full);
        full.report(is_full, format_args!("changes of a large etcd write"));
        if !is_full {
            return result;
        }
        std::thread::sleep(FULL_DISK_RETRY);
    }
}

/// Applies the entries up to `upto`.
///
/// A state machine that cannot apply a committed entry must not continue, so either the process exits or the replica is
/// quarantined. A quarantined replica responds without applying, so that it can keep voting and storing the log.
fn apply_entries(
    shared: &Shared,
    group: GroupId,
    results_from: u64,
    upto: LogPosition,
) -> Result<StorageResponse, ExitReason> {
    let disk = shared.disk();
    let applied = shared.store.applied(group);
    let applied = applied.and_then(|meta| meta.last_applied);
    let next = applied.map_or(0, |at| at.index + 1);
    planted!(ApplyBeyondCommit => let upto = {
        shared.log.lock().index.groups.get(&group).and_then(|state| state.last).unwrap_or(upto)
    });
    let mut from = next.min(results_from);
    let mut outcomes = Vec::new();
    let (mut bytes, max_bytes) = (RESPONSE_EXTRA_BYTES, shared.responder.message_max());
    while from <= upto.index && !shared.store.is_quarantined(group) {
        let plan = shared.log.lock().plan(group, from, upto.index + 1, APPLY_BYTES_MAX);
        if plan.is_empty() {
            let message = format!("{group}: entry {from} is not in the log; cannot apply up to {upto}");
            return Ok(StorageResponse::Failed { message });
        }
        let entries = plan.fetch(&*disk)?;
        if let Some(last) = entries.last()
            && last.position.index == upto.index
            && last.position != upto
        {
            return Err(ExitReason::internal(format!(
                "RAFT-2: {group}: cannot apply up to {upto}, because the log has entry {} at that index",
                last.position
            )));
        }
        from += entries.len() as u64;
        let wanted_from = if bytes > max_bytes { u64::MAX } else { results_from };
        for outcome in apply_when_space_allows(shared, group, &entries, wanted_from)? {
            // consensusd requests the outcomes that do not fit again.
            bytes += outcome.1.len() + OUTCOME_EXTRA_BYTES;
            if bytes > max_bytes {
                break;
            }
            outcomes.push(outcome);
        }
        let unflushed = shared.store.unflushed_bytes();
        if shared.store.take_space_changed(unflushed) && !is_simulated() {
            // Fast writes could use up the reserve between two periodic updates.
            crate::status_page::update_space(&shared.status_page, &shared.store, shared.store.dir());
        }
        let limit = UNFLUSHED_FACTOR * shared.unflushed_bytes_max;
        // LIVE-14: a group waits only for its own flush, and only if it has contributed to the excess.
        if unflushed > limit && shared.store.exceeds_share(group, limit) {
            // Apply backpressure, because the flush thread is falling behind. Waiting for space on a full disk would
            // not help. The unflushed data is bounded by the log, which cannot grow either, and by the data that it
            // supersedes.
            if let Err(error) = shared.store.flush(group)
                && !error.is_disk_full()
            {
                return Err(error.into());
            }
        }
        announce_partitions(shared);
        let new = from.saturating_sub(next).min(entries.len() as u64);
        shared.status_page.add(Gauge::Applied, new);
    }
    Ok(StorageResponse::Applied { applied: upto, outcomes, holds: shared.store.hold_status(group) })
}
