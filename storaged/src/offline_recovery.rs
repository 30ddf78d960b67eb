//! Supports offline recovery: inspects a stopped node's logs, and stores a recovery request for its next startup.

use crate::consistency;
use crate::exit::ExitReason;
use crate::stored_logs::StoredLogs;
use bytes::Bytes;
use mareedb_config::Config;
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::{GroupId, LogPosition};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Name of the recovery request file, and of the node record in which consensusd receives it.
pub const REQUEST: &str = "recover";

/// The end of a group's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupEnd {
    /// The group's id.
    pub group: GroupId,
    /// The last entry in the group's log.
    pub last: Option<LogPosition>,
    /// The last entry that was known to be committed.
    pub committed: Option<LogPosition>,
}

/// A summary of a stopped node's logs.
#[derive(Clone, Debug)]
pub struct Survey {
    /// The groups, in the order of their ids.
    pub groups: Vec<GroupEnd>,
    /// The node's records.
    pub records: Vec<NodeRecord>,
}

/// Reads the logs of a stopped node without modifying them.
///
/// # Errors
/// Returns an error if a log is missing or corrupt.
pub fn survey(config: &Config) -> Result<Survey, String> {
    let dir = config.log_dir(0);
    if !dir.is_dir() && config.stored_shards() == 1 {
        return Err(format!("{}: the log directory does not exist, so this node has no data", dir.display()));
    }
    let mut stored = StoredLogs::read(config, &|_| ());
    let failure = stored.failures.drain(..).next();
    let logs = stored.by_shard();
    match failure.or_else(|| consistency::check_shards(&logs, config).err()) {
        Some(ExitReason::Failed(_, reason)) => return Err(reason),
        Some(other) => return Err(format!("{other:?}")),
        None => {}
    }
    let groups = logs.values().flat_map(|log| &log.index.groups);
    let mut groups: Vec<GroupEnd> =
        groups.map(|(group, state)| GroupEnd { group: *group, last: state.last, committed: state.committed }).collect();
    groups.sort_by_key(|end| end.group);
    Ok(Survey { groups, records: logs.values().flat_map(|log| log.index.records.values().cloned()).collect() })
}

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join(REQUEST)
}

/// Atomically writes a recovery request to a stopped node's data directory.
///
/// # Errors
/// Returns an error if the file cannot be written or synced.
pub fn write_request(data_dir: &Path, value: &[u8]) -> io::Result<()> {
    let new = data_dir.join("recover.new");
    let mut file = File::create(&new)?;
    // The node must be able to read the file regardless of root's umask.
    file.set_permissions(fs::Permissions::from_mode(0o644))?;
    file.write_all(value)?;
    file.sync_all()?;
    fs::rename(&new, path(data_dir))?;
    File::open(data_dir)?.sync_all()
}

/// Returns the recovery request in a data directory, or `None` if it is absent or unreadable.
pub fn read_request(data_dir: &Path) -> Option<Vec<u8>> {
    fs::read(path(data_dir)).ok()
}

/// Durably removes the recovery request.
///
/// # Errors
/// Returns an error if the file cannot be removed or the directory cannot be synced.
pub fn withdraw_request(data_dir: &Path) -> io::Result<()> {
    fs::remove_file(path(data_dir))?;
    File::open(data_dir)?.sync_all()
}

/// Returns the recovery request in a data directory as a node record, if there is one. The file stays in place, because
/// consensusd tracks which request it has executed.
///
/// # Errors
/// Returns an error if the file exists but cannot be read.
pub(crate) fn request_record(data_dir: &Path) -> io::Result<Option<NodeRecord>> {
    match fs::read(path(data_dir)) {
        Ok(value) => Ok(Some(NodeRecord { name: REQUEST.into(), value: Bytes::from(value) })),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::{Disk, StdDisk};

    #[test]
    fn a_survey_neither_creates_nor_removes_files() {
        let data_dir = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        config.server.data_dir = data_dir.path().display().to_string();
        let dir = data_dir.path().join("log/shard-0");
        let mut disk = StdDisk::open(&dir).unwrap();
        assert!(survey(&config).is_err());
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);

        disk.key().unwrap();
        let unfinished = dir.join("new-segment");
        fs::write(&unfinished, b"").unwrap();
        assert!(survey(&config).unwrap().groups.is_empty());
        assert!(unfinished.exists());
    }
}
