//! Limits the size of a group's log, while retaining the entries that lagging members need (ADR 21).

use super::io::Io;
use crate::group::{ENTRIES_MAX, ENTRIES_RETAINED};
use crate::replica::Replica;
use mareedb_ipc::wire::{LogPosition, ReplicaId};
use mareedb_ipc::{Cell, Gauge};

/// Multiple of `storage.log_retain_bytes` that is retained for lagging members. See [`catch_up_size_max`].
const RETAIN_FOR_MEMBERS: u64 = 32;
/// Maximum number of entries that a log retains for lagging members.
const ENTRIES_FOR_MEMBERS_MAX: u64 = 2_000_000;
/// The memory that storaged's index uses for each entry.
const INDEX_BYTES_PER_ENTRY: u64 = 150;
/// Number of segments that a shard's log may keep however few entries it has.
const IDLE_SEGMENTS: u64 = 3;

/// Returns the highest index, at most `upto`, that can be purged now. Purged entries must be covered by a snapshot, and
/// Raft must have received their outcomes.
///
/// storaged may have applied and snapshotted entries whose outcomes Raft has not received yet, and Raft can request
/// outcomes only for entries that are still in the log.
fn purgeable(upto: u64, snapshot: Option<u64>, applied: Option<u64>) -> Option<u64> {
    Some(upto.min(snapshot?).min(applied?))
}

/// Whether a new snapshot, which covers only applied entries, would allow more entries to be purged.
fn needs_snapshot(upto: Option<u64>, snapshot: Option<u64>, applied: Option<u64>) -> bool {
    snapshot < upto.min(applied)
}

/// Returns the maximum log size to retain for lagging members. `free` is 0 if it is not known yet.
///
/// The limit leaves as much free space as the log files occupy. On a full disk, even the snapshot that allows the log
/// to be purged could not be written.
fn catch_up_size_max(retain: u64, data: u64, files: u64, free: u64) -> u64 {
    // Once the log is larger than the data, catching up from a snapshot is at least as fast.
    let limit = retain.saturating_mul(RETAIN_FOR_MEMBERS).max(data);
    if free == 0 {
        return limit;
    }
    limit.min(files.saturating_add(free) / 2).max(retain)
}

/// Returns the maximum number of entries to retain for lagging members. `memory_bytes` is 0 if the node has no limit.
///
/// BFT-14: a Byzantine node can fill every log by claiming to lag, so the index gets at most an eighth of the memory.
fn catch_up_entries_max(is_bft: bool, memory_bytes: u64) -> u64 {
    if is_bft && memory_bytes > 0 {
        return ENTRIES_FOR_MEMBERS_MAX.min(memory_bytes / 8 / INDEX_BYTES_PER_ENTRY);
    }
    ENTRIES_FOR_MEMBERS_MAX
}

/// Whether a log is too large to retain entries for lagging members. `files` is the size of its files, or 0 if unknown.
/// It is preferred to `size`, the sum of the entry sizes, which may be a large overestimate after a restart.
fn is_full(files: u64, size: u64, entries: u64, bytes_max: u64, entries_max: u64) -> bool {
    let bytes = if files > 0 { files } else { size };
    bytes > bytes_max || entries > entries_max
}

/// Returns the size of each shard's log files, or nothing if storaged has not reported them yet.
fn log_sizes(io: &Io) -> Vec<u64> {
    io.storage_status_page.read(Cell::LogSizes).unwrap_or_default()
}

/// Returns the size of all log files, without the segments that the further shards may keep even when they are idle.
fn files_for_entries(sizes: &[u64], segment_bytes: u64) -> u64 {
    let further = sizes.iter().skip(1).map(|size| size.saturating_sub(IDLE_SEGMENTS * segment_bytes));
    sizes.first().copied().unwrap_or(0) + further.sum::<u64>()
}

/// Whether a replica's log is too large to keep retaining entries that are still needed.
pub(super) fn is_log_full(io: &Io, replica: &Replica) -> bool {
    is_log_too_large(io, replica.log().size(), replica.log().entry_count())
}

/// Whether a log of `size` bytes and `entries` entries is too large to keep retaining needed entries.
pub(super) fn is_log_too_large(io: &Io, size: u64, entries: u64) -> bool {
    let retain = io.config.storage.log_retain_bytes;
    let files = files_for_entries(&log_sizes(io), io.config.storage.segment_bytes);
    let data = io.storage_status_page.get(Gauge::DataBytes);
    let free = io.storage_status_page.get(Gauge::FreeBytes);
    let entries_max = catch_up_entries_max(io.config.cluster.bft_mode, io.config.limits.memory_bytes);
    is_full(files, size, entries, catch_up_size_max(retain, data, files, free), entries_max)
}

/// Purges a log that has too many entries or exceeds its share of `storage.log_retain_bytes`, which is divided among
/// `logs` logs. Entries are purged once a snapshot covers them.
pub(super) fn trim_log(io: &Io, replica: &Replica, logs: usize) {
    let retain = io.config.storage.log_retain_bytes;
    // Purging this replica's entries cannot shrink the log of another shard.
    let files = log_sizes(io).get(usize::from(replica.thread().number())).copied().unwrap_or(0);
    let log = replica.log();
    let mut share = retain / logs as u64;
    if files > retain {
        // Small writes occupy whole blocks and only whole files are deleted, so shrink the share by the factor
        // by which the files exceed the limit. Always retain enough for a follower that was briefly offline.
        let fitting = u128::from(log.size()) * u128::from(retain);
        let fitting = u64::try_from(fitting / u128::from(files)).unwrap_or(u64::MAX);
        share = share.min(fitting.max(retain / 16));
    }
    let has_too_many_entries = log.entry_count() > ENTRIES_MAX;
    let beyond = has_too_many_entries.then(|| log.purge_index_for_entries(ENTRIES_RETAINED)).flatten();
    let beyond = beyond.max(log.purge_index_for_bytes(share));
    let is_full = is_log_full(io, replica);
    let status = replica.status();
    let index = |at: Option<LogPosition>| at.map(|at| at.index);
    let purged = index(status.purged);
    let matched = |member: ReplicaId| *status.matched.get(&member)?;
    let needed = replica.catching_up().common_entry(purged, matched);
    let needed = needed.filter(|_| !is_full);
    let (snapshot, applied) = (index(status.snapshot), index(status.applied));
    let upto = beyond.map(|beyond| beyond.min(needed.unwrap_or(beyond)));
    let purge = upto.and_then(|upto| purgeable(upto, snapshot, applied)).filter(|upto| Some(*upto) > purged);
    replica.catching_up().give_up_below(purge.filter(|_| is_full).unwrap_or(0));
    let needs_snapshot = needs_snapshot(upto, snapshot, applied);
    if purge.is_none() && !needs_snapshot {
        return;
    }
    let raft = replica.raft().clone();
    replica.thread().spawn(async move {
        let mut result = Ok(());
        if let Some(upto) = purge {
            result = raft.purge(upto).await;
        }
        if needs_snapshot && result.is_ok() {
            result = raft.snapshot().await;
        }
        if let Err(error) = result {
            tracing::debug!(%error, "failed to purge or snapshot the log");
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn purged_entries_are_covered_and_applied() {
        for (upto, snapshot, applied, expected) in [
            (30, Some(40), Some(50), Some(30)),
            (30, Some(30), Some(30), Some(30)),
            (30, Some(29), Some(50), Some(29)),
            (30, None, Some(50), None),
            // storaged is ahead: its snapshot covers entries whose outcomes Raft has not received yet.
            (30, Some(40), Some(20), Some(20)),
            (30, Some(10), Some(20), Some(10)),
            (30, Some(40), None, None),
        ] {
            let actual = purgeable(upto, snapshot, applied);
            assert_eq!(actual, expected, "{upto} {snapshot:?} {applied:?}");
        }
    }

    #[test]
    fn snapshot_is_built_only_if_it_allows_a_purge() {
        for (upto, snapshot, applied, expected) in [
            (Some(30), None, Some(50), true),
            (Some(30), Some(29), Some(50), true),
            (Some(30), Some(30), Some(50), false),
            (None, None, Some(50), false),
            // Without a quorum more is written than can be applied.
            (Some(30), Some(10), Some(20), true),
            (Some(30), Some(20), Some(20), false),
            (Some(30), None, None, false),
        ] {
            let actual = needs_snapshot(upto, snapshot, applied);
            assert_eq!(actual, expected, "{upto:?} {snapshot:?} {applied:?}");
        }
    }

    #[test]
    fn log_retained_for_lagging_members_does_not_fill_the_disk() {
        const RETAIN: u64 = 32 << 20;
        let gib = |count: u64| count << 30;
        for (data, files, free, expected) in [
            (0, gib(1), gib(1000), RETAIN_FOR_MEMBERS * RETAIN),
            (gib(60), gib(30), gib(1000), gib(60)),
            // 17.5 GiB
            (gib(60), gib(30), gib(5), gib(35) / 2),
            (gib(60), RETAIN, 1, RETAIN),
            (gib(60), gib(30), 0, gib(60)),
        ] {
            let actual = catch_up_size_max(RETAIN, data, files, free);
            assert_eq!(actual, expected, "{data} {files} {free}");
        }
    }

    /// BFT-14
    #[test]
    fn the_log_that_a_byzantine_node_can_fill_fits_into_memory() {
        let entries_max = catch_up_entries_max(true, 512 << 20);
        assert!(!is_full(1, 0, 447_392, 100, entries_max));
        assert!(is_full(1, 0, 447_393, 100, entries_max), "BFT-14: the index exceeds 64 MiB");
        assert!(catch_up_entries_max(true, 64 << 20) > ENTRIES_MAX, "the usual log must not count as full");
        for (is_bft, memory_bytes) in [(true, 0), (true, 4 << 30), (false, 512 << 20)] {
            assert_eq!(catch_up_entries_max(is_bft, memory_bytes), ENTRIES_FOR_MEMBERS_MAX, "{is_bft} {memory_bytes}");
        }
    }

    /// LIVE-4: a node with many shards would otherwise never retain entries for a lagging member.
    #[test]
    fn the_segments_of_idle_logs_do_not_count_as_retained_entries() {
        assert_eq!(files_for_entries(&[48; 32], 16), 48);
        assert_eq!(files_for_entries(&[500, 0, 348], 16), 800, "all busy logs count");
        assert_eq!(files_for_entries(&[], 16), 0, "the size is unknown");
    }

    /// LIVE-4: a restarted leader overestimates entry sizes, and would otherwise purge entries that a member is missing.
    #[test]
    fn file_size_decides_whether_a_log_is_full() {
        let has_too_many_entries = ENTRIES_FOR_MEMBERS_MAX + 1;
        for (files, size, entries, expected) in [
            (100, 900, 1, false),
            (100, 0, 1, false),
            (101, 0, 1, true),
            (0, 100, 1, false),
            (0, 101, 1, true),
            (100, 100, has_too_many_entries, true),
        ] {
            let actual = is_full(files, size, entries, 100, ENTRIES_FOR_MEMBERS_MAX);
            assert_eq!(actual, expected, "{files} {size} {entries}");
        }
    }
}
