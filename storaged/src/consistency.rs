//! Rejects an incomplete data directory, such as a copy that was interrupted, made while the node was running, or
//! assembled from two points in time.
//!
//! Every startup compares the logs with the state machines. The log must contain everything that was applied (LOG-10),
//! and the state machines must contain everything that the log has purged (SM-10). Nothing is written before this
//! check, so an operator can still supply the missing files.

use crate::exit::ExitReason;
use crate::log::Log;
use crate::log::index::Index;
use crate::state::Store;
use mareedb_config::Config;
use mareedb_ipc::ExitCode;
use mareedb_ipc::wire::{GroupId, ReplicaId};
use mareedb_planted::planted;
use std::collections::BTreeMap;
use std::path::Path;

/// Remedy for an incomplete data directory. It does not suggest emptying the directory, because the cluster rejects a
/// member that has lost its durable state.
const REMEDY: &str = "copy the whole data directory again, as it was when this node last stopped. If that is not possible, the \
     member is lost and must be replaced: see docs/runbooks/lost-node.md";

/// Returns the exit reason, including the remedy, for data that is missing from `path`.
pub fn incomplete(exit: ExitCode, path: &Path, message: &str) -> ExitReason {
    ExitReason::Failed(exit, format!("{}: {message}; {REMEDY}", path.display()))
}

/// Checks that the logs, which are given by shard, are the ones that the first shard lists (LOG-14).
///
/// # Errors
/// Returns an error if a log is missing, or if the logs are from different points in time.
pub fn check_shards(logs: &BTreeMap<u16, &Log>, config: &Config) -> Result<(), ExitReason> {
    let damaged = |shard: u16, message: &str| Err(incomplete(ExitCode::LogDamaged, &config.log_dir(shard), message));
    let listed = logs.get(&0).map(|first| first.index.shards.clone()).unwrap_or_default();
    if let Some(shard) = listed.iter().find(|shard| logs.get(*shard).is_none_or(|log| log.durable() == 0)) {
        return damaged(*shard, &format!("the log of shard {shard} is missing"));
    }
    let mut holders = BTreeMap::new();
    for (shard, log) in logs {
        if *shard != 0 && !listed.contains(shard) && log.index.last.is_some() {
            return damaged(0, &format!("the end of the log is missing: it does not list the log of shard {shard}"));
        }
        for group in log.index.groups.keys() {
            if let Some(other) = holders.insert(*group, *shard) {
                return damaged(
                    *shard,
                    &format!("{group} is also in the log of shard {other}, so one of them is outdated"),
                );
            }
        }
    }
    Ok(())
}

/// Checks that the state machines are consistent with the log. Call this before writing to `log_dir`.
///
/// # Errors
/// Returns an error if the log or a state machine is incomplete, or on an I/O error.
pub fn check(store: &Store, log: &Index, log_dir: &Path) -> Result<(), ExitReason> {
    for (group, state) in log.replicas() {
        let persisted = store.persisted(*group).and_then(|meta| meta.last_applied);
        // SM-10
        if let Some(purged) = state.purged
            && persisted.is_none_or(|at| at.index < purged.index)
        {
            let has = persisted.map_or("nothing".to_owned(), |at| format!("entries up to {at}"));
            let message =
                format!("state is missing: the state of {group} contains {has}, but the log starts after {purged}");
            return Err(incomplete(ExitCode::StateDamaged, store.dir(), &message));
        }
        // LOG-10: the exception is an interrupted snapshot installation, after which only the state machine has the
        // snapshot.
        if let Some(applied) = persisted
            && log.is_missing(*group, applied)
            && !store.is_received_snapshot(*group)?
        {
            planted!(LostTailAccepted => continue);
            let last = state.last.map_or("nothing".to_owned(), |last| last.to_string());
            let message = format!(
                "the end of the log is missing: {group} has applied entry {applied}, which was acknowledged, but \
                 the log ends with {last}"
            );
            return Err(incomplete(ExitCode::LogDamaged, log_dir, &message));
        }
    }
    Ok(())
}

/// Rejects state machines whose group is not in any log, which means that the log and its acknowledged entries are
/// lost.
///
/// # Errors
/// Returns an error if such a state machine has applied entries.
pub fn check_orphans(store: &Store, logs: &BTreeMap<u16, &Log>, config: &Config) -> Result<(), ExitReason> {
    // A crash may have interrupted the removal of a dropped replica.
    let is_known = |group: GroupId, replica: ReplicaId| {
        logs.values().any(|log| log.index.groups.contains_key(&group) || log.index.dropped.contains(&(group, replica)))
    };
    let orphan = store
        .replicas()
        .into_iter()
        .filter(|(group, replica, _)| !is_known(*group, *replica))
        .find_map(|(group, ..)| Some((group, store.applied(group)?.last_applied?)));
    let Some((group, applied)) = orphan else {
        return Ok(());
    };
    let message = format!("{group} has applied entries up to {applied}, but its log is missing");
    Err(incomplete(ExitCode::LogDamaged, &Path::new(&config.server.data_dir).join("log"), &message))
}

/// Drops empty replicas that are not in any log. Call this after [`check_orphans`].
///
/// A crash between the manifest update and the log record leaves such a replica. consensusd never learns of it, and may
/// later create another replica of the same group.
///
/// # Errors
/// Returns an error if a replica cannot be removed from the disk.
pub fn drop_unlogged<'a>(store: &Store, logs: &(impl Iterator<Item = &'a Log> + Clone)) -> Result<(), ExitReason> {
    for (group, replica, _) in store.replicas() {
        let is_known = logs.clone().any(|log| log.index.groups.contains_key(&group));
        // A quarantined replica is not known to be empty.
        if !is_known && !store.is_quarantined(group) {
            store.drop_replica(group, replica)?;
        }
    }
    Ok(())
}
