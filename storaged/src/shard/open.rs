//! Opens a shard's log at startup.

use super::Responder;
use super::full_disk::FullDisk;
use super::segment_files::FULL_DISK_RETRY;
use crate::consistency;
use crate::exit::ExitReason;
use crate::io::{Disk, StdDisk};
use crate::log::recover::LogError;
use crate::log::{Log, LogOptions, Unsealed};
use crate::state::{Store, StoreOptions};
use mareedb_config::Config;
use mareedb_ipc::wire::stable::command::Rules;
use mareedb_ipc::{ExitCode, Gauge, StatusPageWriter};
use nix::sys::signalfd::SignalFd;
use std::cell::{Cell, RefCell};
use std::io;
use std::path::Path;
use std::time::Instant;

pub(crate) fn store_options(config: &Config) -> StoreOptions {
    StoreOptions {
        dir: Path::new(&config.server.data_dir).join("state"),
        cache_bytes: config.storage.cache_bytes,
        unflushed_bytes_max: config.storage.unflushed_bytes_max,
        proofs_bytes: config.storage.proofs_bytes,
        initial_rules: Rules::default(),
    }
}

pub(crate) fn log_options(config: &Config, responder: &Responder, acknowledged: u64) -> LogOptions {
    LogOptions {
        segment_bytes: config.storage.segment_bytes,
        cache_bytes_max: usize::try_from(config.storage.log_cache_bytes / 2).unwrap_or(usize::MAX),
        writer: responder.attachment(),
        acknowledged,
    }
}

/// Opens the log in `log_dir`. If the disk has no space for a new segment, reports that on the status page and waits
/// for space or a signal.
pub(crate) fn open_shard_log(
    log_dir: &Path,
    options: LogOptions,
    store: &Store,
    status_page: &StatusPageWriter,
    signals: &SignalFd,
) -> Result<Log, ExitReason> {
    let mut disk = StdDisk::open(log_dir).map_err(|error| log_exit_reason(log_dir, LogError::Io(error)))?;
    if options.acknowledged == 0 {
        // LOG-12: the directory may have been copied or changed while the node was stopped.
        disk.remove_hints().map_err(|error| log_exit_reason(log_dir, LogError::Io(error)))?;
    }
    let beat = || status_page.heartbeat();
    beat();
    let (full, stopped) = (RefCell::new(FullDisk::default()), Cell::new(false));
    let wait_for_space = |error: &io::Error| {
        let message = format_args!("{}: cannot create a log segment: {error}", log_dir.display());
        full.borrow_mut().report(true, message);
        status_page.set(Gauge::LogFull, 1);
        std::thread::sleep(FULL_DISK_RETRY);
        beat();
        stopped.set(matches!(signals.read_signal(), Ok(Some(_))));
        !stopped.get()
    };
    let started = Instant::now();
    let log = open_log(&mut disk, options, store, log_dir, &beat, &wait_for_space);
    let log = log.map_err(|exit_reason| if stopped.get() { ExitReason::Stopped } else { exit_reason })?;
    full.borrow_mut().report(false, format_args!("{}", log_dir.display()));
    tracing::info!(took_ms = started.elapsed().as_millis(), batches = log.durable(), "recovered the log");
    Ok(log)
}

/// Converts a log error into an exit reason that names the log directory.
fn log_exit_reason(log_dir: &Path, error: LogError) -> ExitReason {
    match ExitReason::from(error) {
        ExitReason::Failed(ExitCode::LogDamaged, reason) => {
            consistency::incomplete(ExitCode::LogDamaged, log_dir, &reason)
        }
        ExitReason::Failed(exit, reason) => ExitReason::Failed(exit, format!("{}: {reason}", log_dir.display())),
        other => other,
    }
}

/// Opens a log, checks that it is consistent with the state machines, and creates the replicas that exist only in the
/// log.
pub(crate) fn open_log(
    disk: &mut dyn Disk,
    options: LogOptions,
    store: &Store,
    log_dir: &Path,
    beat: &dyn Fn(),
    wait_for_space: &dyn Fn(&io::Error) -> bool,
) -> Result<Log, ExitReason> {
    let to_exit_reason = |error| log_exit_reason(log_dir, error);
    let unsealed = Unsealed::read(disk, options, beat).map_err(to_exit_reason)?;
    for (group, state) in &unsealed.index().groups {
        store.resume(*group, state.purged)?;
    }
    consistency::check(store, unsealed.index(), log_dir)?;
    let log = unsealed.seal(disk, beat, wait_for_space).map_err(to_exit_reason)?;
    // Complete drops that a crash interrupted just after they were logged.
    for (group, replica) in &log.index.dropped {
        store.drop_replica(*group, *replica)?;
    }
    for (group, state) in log.index.replicas() {
        if !store.has(*group, state.replica) && state.last.is_some() {
            tracing::warn!(%group, dir = %store.dir().display(), "the replica's state is missing; rebuilding it from the log, which has all entries");
        }
        store.create_replica(*group, state.replica, state.range.clone())?;
        // Complete a snapshot installation that a crash interrupted just after it was logged.
        if let Some(meta) = store.persisted(*group)
            && let Some(applied) = meta.last_applied
            && !log.index.is_missing(*group, applied)
            && store.is_received_snapshot(*group)?
        {
            store.snapshot_logged(*group, &meta)?;
        }
    }
    Ok(log)
}
