//! Opens the logs of all shards at startup, and creates further logs later.

use super::Parts;
use super::full_disk::FullDisk;
use super::responses::Responder;
use super::segment_files::FULL_DISK_RETRY;
use super::set::{FIRST_SHARD, ShardSet};
use super::threads::Disks;
use crate::consistency;
use crate::disk_error::is_full;
use crate::exit::ExitReason;
use crate::io::{Disk, StdDisk};
use crate::log::recover::LogError;
use crate::log::{Log, LogOptions, Unsealed};
use crate::state::{Store, StoreOptions};
use mareedb_config::Config;
use mareedb_ipc::wire::stable::command::Rules;
use mareedb_ipc::world::is_simulated;
use mareedb_ipc::{Channel, ExitCode, Inheritance, Role};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(crate) fn store_options(config: &Config) -> StoreOptions {
    StoreOptions {
        dir: Path::new(&config.server.data_dir).join("state"),
        cache_bytes: config.storage.cache_bytes,
        unflushed_bytes_max: config.storage.unflushed_bytes_max,
        proofs_bytes: config.storage.proofs_bytes,
        initial_rules: Rules::default(),
    }
}

/// The location of a shard's log, and the options with which it is opened.
pub(crate) struct LogSource {
    pub(crate) shard: u16,
    pub(super) dir: PathBuf,
    pub(super) disk: Disks,
    pub(super) options: LogOptions,
}

impl LogSource {
    /// Converts a log error into an exit reason that names the log directory.
    pub(super) fn failure(&self, error: impl Into<LogError>) -> ExitReason {
        match ExitReason::from(error.into()) {
            ExitReason::Failed(ExitCode::LogDamaged, reason) => {
                consistency::incomplete(ExitCode::LogDamaged, &self.dir, &reason)
            }
            ExitReason::Failed(exit, reason) => ExitReason::Failed(exit, format!("{}: {reason}", self.dir.display())),
            other => other,
        }
    }
}

/// The steps of opening a log that differ between real and simulated disks.
pub(crate) trait LogFiles: Sync {
    /// Returns a factory of handles to a shard's files.
    fn disk(&self, shard: u16) -> Disks;
    /// Recovers a log without changing it. A log that does not exist yet is empty.
    fn read(&self, source: &LogSource) -> Result<Unsealed, ExitReason>;
    /// Makes a recovered log writable.
    fn seal(&self, source: &LogSource, log: Unsealed) -> Result<Log, ExitReason>;
}

/// The logs in the data directory.
pub(crate) struct DirectoryFiles<'a> {
    pub(crate) config: &'a Config,
    pub(crate) set: &'a ShardSet,
    /// Called regularly while the work progresses.
    pub(crate) beat: &'a (dyn Fn() + Sync),
    /// Returns whether to stop waiting for disk space.
    pub(crate) is_stopping: &'a (dyn Fn() -> bool + Sync),
}

impl DirectoryFiles<'_> {
    /// Creates the directory and the key of a new log, and waits for space if the disk is full. Exiting would not help,
    /// because the next storaged would receive the same message.
    pub(super) fn create_directory(&self, source: &LogSource) -> Result<(), ExitReason> {
        let (mut full, dir) = (FullDisk::default(), source.dir.display());
        while let Err(error) = StdDisk::open(&source.dir).and_then(|mut disk| disk.key()) {
            if !is_full(&error) {
                return Err(source.failure(LogError::from_key_error(error)));
            }
            full.report(true, format_args!("{dir}: cannot create a log: {error}"));
            if !self.wait_for_space(source) {
                return Err(ExitReason::Stopped);
            }
        }
        full.report(false, format_args!("{dir}"));
        Ok(())
    }

    /// Reports a full disk on the status page, and pauses. Returns whether to try again.
    fn wait_for_space(&self, source: &LogSource) -> bool {
        self.set.gauges.set_full(source.shard, true);
        std::thread::sleep(FULL_DISK_RETRY);
        (self.beat)();
        !(self.is_stopping)()
    }
}

impl LogFiles for DirectoryFiles<'_> {
    fn disk(&self, shard: u16) -> Disks {
        let dir = self.config.log_dir(shard);
        Arc::new(move || Box::new(StdDisk::unlocked(&dir)))
    }

    fn read(&self, source: &LogSource) -> Result<Unsealed, ExitReason> {
        let mut disk = StdDisk::open(&source.dir).map_err(|error| source.failure(error))?;
        if source.options.acknowledged == 0 {
            // LOG-12: the directory may have been copied or changed while the node was stopped.
            disk.remove_hints().map_err(|error| source.failure(error))?;
        }
        (self.beat)();
        Unsealed::read(&mut disk, source.options, self.beat).map_err(|error| source.failure(error))
    }

    /// If the disk has no space for a new segment, reports that on the status page and waits for space.
    fn seal(&self, source: &LogSource, log: Unsealed) -> Result<Log, ExitReason> {
        let (full, dir) = (RefCell::new(FullDisk::default()), source.dir.display());
        let wait_for_space = |error: &io::Error| {
            full.borrow_mut().report(true, format_args!("{dir}: cannot create a log segment: {error}"));
            self.wait_for_space(source)
        };
        let log = log.seal(&mut *(source.disk)(), self.beat, &wait_for_space).map_err(|error| match error {
            LogError::Io(error) if is_full(&error) && (self.is_stopping)() => ExitReason::Stopped,
            error => source.failure(error),
        })?;
        full.borrow_mut().report(false, format_args!("{dir}"));
        Ok(log)
    }
}

/// Attaches to the rings of all shards, and opens the logs that exist.
pub(crate) fn open_shards(
    inheritance: &mut Inheritance,
    config: &Config,
    store: &Store,
    set: &Arc<ShardSet>,
    files: &dyn LogFiles,
) -> Result<Vec<(Parts, Option<Log>)>, ExitReason> {
    let mut shards = Vec::new();
    for shard in 0..inheritance.topology().shards {
        let responder = Responder::new(inheritance.sender(Role::Consensus, Channel::Log(shard)));
        let options = LogOptions {
            segment_bytes: config.storage.segment_bytes,
            cache_bytes_max: usize::try_from(config.storage.log_cache_bytes / 2).unwrap_or(usize::MAX),
            writer: responder.attachment(),
            acknowledged: set.acknowledged.get(shard),
        };
        shards.push(Parts {
            source: LogSource { shard, dir: config.log_dir(shard), disk: files.disk(shard), options },
            receiver: inheritance.receiver(Role::Consensus, Channel::Log(shard)),
            responder: Arc::new(responder),
            store: store.clone(),
            config: config.clone(),
            status_page: inheritance.status_page(),
            set: set.clone(),
            turns: Arc::default(),
        });
    }
    let mut existing = Vec::new();
    for Parts { source, .. } in &shards {
        if source.shard == FIRST_SHARD || (source.disk)().has_segments().map_err(|error| source.failure(error))? {
            existing.push(source);
        }
    }
    let mut logs = open_logs(existing, config, store, files)?;
    let with_log = |parts: Parts| {
        let log = logs.remove(&parts.source.shard);
        (parts, log)
    };
    Ok(shards.into_iter().map(with_log).collect())
}

/// Opens logs, checks that they are consistent with each other and with the state machines, and completes the steps
/// that a crash has interrupted.
fn open_logs(
    sources: Vec<&LogSource>,
    config: &Config,
    store: &Store,
    files: &dyn LogFiles,
) -> Result<BTreeMap<u16, Log>, ExitReason> {
    let unsealed = in_parallel(sources, |source| Ok((source, files.read(source)?)))?;
    let recovered: BTreeMap<u16, &Log> = unsealed.iter().map(|(source, log)| (source.shard, log.log())).collect();
    consistency::check_shards(&recovered, config)?;
    for (source, log) in &unsealed {
        for (group, state) in &log.index().groups {
            store.resume(*group, state.purged)?;
        }
        consistency::check(store, log.index(), &source.dir)?;
    }
    consistency::check_orphans(store, &recovered, config)?;
    let logs = in_parallel(unsealed, |(source, log)| Ok((source.shard, files.seal(source, log)?)))?;
    // Complete all drops first, because another log may have a later replica of the same group.
    for (group, replica) in logs.iter().flat_map(|(_, log)| &log.index.dropped) {
        store.drop_replica(*group, *replica)?;
    }
    logs.iter().try_for_each(|(_, log)| complete_replicas(store, log))?;
    consistency::drop_unlogged(store, &logs.iter().map(|(_, log)| log))?;
    Ok(logs.into_iter().collect())
}

/// Creates the log of a shard that had none at startup.
pub(super) fn create_log(source: &LogSource, files: &dyn LogFiles) -> Result<Log, ExitReason> {
    let log = files.seal(source, files.read(source)?)?;
    tracing::info!(shard = source.shard, "created a log");
    Ok(log)
}

/// Creates the replicas that exist only in the log.
fn complete_replicas(store: &Store, log: &Log) -> Result<(), ExitReason> {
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
    Ok(())
}

/// Runs `work` for each log on a thread of its own, so that more logs do not make a restart slower.
fn in_parallel<T: Send, R: Send>(
    items: Vec<T>,
    work: impl Fn(T) -> Result<R, ExitReason> + Sync,
) -> Result<Vec<R>, ExitReason> {
    if items.len() == 1 || is_simulated() {
        return items.into_iter().map(work).collect();
    }
    let work = &work;
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for item in items {
            let thread = std::thread::Builder::new().spawn_scoped(scope, move || work(item));
            threads.push(thread.map_err(|error| ExitReason::spawn_failed(&error))?);
        }
        let results = threads.into_iter().map(|thread| thread.join());
        results.map(|result| result.unwrap_or_else(|it| Err(ExitReason::panicked("opening a log", &*it)))).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::injected::FailingSync;
    use mareedb_ipc::Gauge;
    use mareedb_ipc::testing::NodeInProcess;
    use parking_lot::Mutex;

    #[test]
    fn a_new_log_waits_for_the_space_for_its_directory() {
        let (node, data_dir) = (NodeInProcess::small("{}"), tempfile::tempdir().unwrap());
        let (inheritance, mut config) = (node.attach(Role::Storage), Config::default());
        config.server.data_dir = data_dir.path().to_string_lossy().into_owned();
        let (set, full_disk) = (ShardSet::new(&inheritance), Mutex::new(Some(FailingSync::with(nix::libc::ENOSPC))));
        let free_space = || drop(full_disk.lock().take());
        let files = DirectoryFiles { config: &config, set: &set, beat: &free_space, is_stopping: &|| false };
        let options = LogOptions { segment_bytes: 1 << 20, cache_bytes_max: 0, writer: 1, acknowledged: 0 };
        let source = LogSource { shard: 0, dir: config.log_dir(0), disk: files.disk(0), options };
        files.create_directory(&source).unwrap();
        assert_eq!(inheritance.status_page().reader().get(Gauge::LogFull), 1);
        assert!(source.dir.join("key").exists());
    }
}
