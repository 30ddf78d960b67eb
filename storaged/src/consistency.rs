//! Refuses a data directory that lacks a part: a copy that was cut short, that was made while the node ran, or that was put together from
//! two moments.
//!
//! Log and state machines are compared at each start: the log must have everything that was applied (LOG-10), and the state machines must
//! have everything that the log has purged (SM-10). Nothing is written before that, so that what is missing can still be brought.

use crate::exit::Ended;
use crate::log::Log;
use crate::log::failpoint::{Failpoint, failpoint};
use crate::log::index::Index;
use crate::state::Store;
use mareedb_ipc::ExitCode;
use mareedb_ipc::wire::GroupId;
use std::path::Path;

/// What to do about a directory that lacks something. Not to empty it: a member that has forgotten its promises is refused.
const REMEDY: &str = "copy the whole data directory again, as this node left it when it was stopped last. Without that the member is \
                      lost and a new one has to take its place: see docs/runbooks/lost-node.md";

/// The end of a storaged whose data directory lacks something in `path`.
pub fn incomplete(exit: ExitCode, path: &Path, what: &str) -> Ended {
    Ended::Failed(exit, format!("{}: {what}; {REMEDY}", path.display()))
}

/// Compares the state machines with the log in a directory, before anything is written to it.
///
/// # Errors
/// One of them lacks something, or the disk.
pub fn check(store: &Store, log: &Index, log_dir: &Path) -> Result<(), Ended> {
    for (group, state) in log.replicas() {
        let persisted = store.persisted(*group).and_then(|meta| meta.last_applied);
        // SM-10
        if let Some(purged) = state.purged
            && persisted.is_none_or(|at| at.index < purged.index)
        {
            let has = persisted.map_or("nothing".to_owned(), |at| format!("entries up to {at}"));
            let what = format!("state is missing: it has {has} of {group}, and the log begins after {purged}");
            return Err(incomplete(ExitCode::StateDamaged, store.dir(), &what));
        }
        // LOG-10: in an installation that was interrupted the state machine alone has the snapshot.
        if let Some(applied) = persisted
            && log.lacks(*group, applied)
            && !store.is_received_snapshot(*group)?
            && !failpoint(Failpoint::Ahead)
        {
            let last = state.last.map_or("nothing".to_owned(), |last| last.to_string());
            let what = format!(
                "the end of the log is missing: {group} is applied up to {applied}, which was acknowledged, and the log ends with {last}"
            );
            return Err(incomplete(ExitCode::LogDamaged, log_dir, &what));
        }
    }
    Ok(())
}

/// Refuses state machines whose group is in no log: that log is gone, and with it what was acknowledged.
///
/// # Errors
/// There is one.
pub fn check_orphans<'a>(
    store: &Store,
    logs: impl Iterator<Item = &'a Log> + Clone,
    data_dir: &Path,
) -> Result<(), Ended> {
    let known = |group: &GroupId| logs.clone().any(|log| log.index.groups.contains_key(group));
    let orphan = store
        .replicas()
        .into_iter()
        .filter(|(group, ..)| !known(group))
        .find_map(|(group, ..)| Some((group, store.applied(group)?.last_applied?)));
    let Some((group, applied)) = orphan else {
        return Ok(());
    };
    let what = format!("{group} is applied up to {applied}, and no log knows of it");
    Err(incomplete(ExitCode::LogDamaged, &data_dir.join("log"), &what))
}

/// Drops the empty replicas that no log knows: a crash came between the manifest and the log's record. consensusd never hears of them, and may
/// later ask for another one of their group. To be called after [`check_orphans`].
///
/// # Errors
/// The disk.
pub fn drop_unlogged<'a>(store: &Store, logs: &(impl Iterator<Item = &'a Log> + Clone)) -> Result<(), Ended> {
    for (group, replica, _) in store.replicas() {
        let is_known = logs.clone().any(|log| log.index.groups.contains_key(&group));
        // Of one in quarantine nobody knows whether it is empty.
        if !is_known && !store.is_quarantined(group) {
            store.drop_replica(group, replica)?;
        }
    }
    Ok(())
}
