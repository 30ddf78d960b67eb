//! Reads the logs of a stopped node without modifying them.

use crate::exit::ExitReason;
use crate::io::{Disk, StdDisk};
use crate::log::recover::LogError;
use crate::log::{Log, LogOptions, Unsealed};
use mareedb_config::Config;
use mareedb_ipc::ExitCode;
use std::collections::BTreeMap;
use std::path::Path;

/// The logs of a stopped node.
#[derive(Default)]
pub(crate) struct StoredLogs {
    /// The logs that are intact, by shard.
    pub(crate) intact: BTreeMap<u16, Unsealed>,
    /// The reason for each log that cannot be read.
    pub(crate) failures: Vec<ExitReason>,
}

impl StoredLogs {
    /// Reads all logs. Calls `on_read` with each directory before reading it.
    pub(crate) fn read(config: &Config, on_read: &dyn Fn(&Path)) -> StoredLogs {
        let mut logs = StoredLogs::default();
        for shard in 0..config.stored_shards() {
            let dir = config.log_dir(shard);
            if shard > 0 && matches!(StdDisk::unlocked(&dir).has_segments(), Ok(false)) {
                continue;
            }
            on_read(&dir);
            match read_log(config, &dir) {
                Ok(log) => drop(logs.intact.insert(shard, log)),
                Err(failure) => logs.failures.push(failure),
            }
        }
        logs
    }

    pub(crate) fn by_shard(&self) -> BTreeMap<u16, &Log> {
        self.intact.iter().map(|(shard, log)| (*shard, log.log())).collect()
    }
}

fn read_log(config: &Config, dir: &Path) -> Result<Unsealed, ExitReason> {
    let key = dir.join("key");
    // Reading a log that has no key file would create one.
    if key.try_exists().is_ok_and(|exists| !exists) {
        let message = format!("log damaged: {} is missing", key.display());
        return Err(ExitReason::Failed(ExitCode::LogDamaged, message));
    }
    let options =
        LogOptions { segment_bytes: config.storage.segment_bytes, cache_bytes_max: 0, writer: 0, acknowledged: 0 };
    Unsealed::read(&mut StdDisk::unlocked(dir), options, &|| {}).map_err(|error| log_failure(dir, error))
}

/// Converts a log error into an exit reason that names the affected file.
pub(crate) fn log_failure(dir: &Path, error: LogError) -> ExitReason {
    let path = match &error {
        LogError::Damaged { segment, .. } | LogError::Newer { segment, .. } => StdDisk::unlocked(dir).path(*segment),
        LogError::Io(_) | LogError::Key(_) => dir.to_owned(),
    };
    match ExitReason::from(error) {
        ExitReason::Failed(exit, reason) => ExitReason::Failed(exit, format!("{}: {reason}", path.display())),
        other => other,
    }
}
