//! What a stopped node has on its disk, and the request that it reads at its next start.

use crate::io::StdDisk;
use crate::log::{LogOptions, Unsealed};
use bytes::Bytes;
use mareedb_config::Config;
use mareedb_ipc::wire::lasting::log::NodeRecord;
use mareedb_ipc::wire::{GroupId, LogPosition};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Name of the file with the request, and of the node record that consensusd gets of it.
pub const REQUEST: &str = "recover";

/// The end of a group's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupEnd {
    /// The group.
    pub group: GroupId,
    /// Its last entry.
    pub last: Option<LogPosition>,
    /// The last entry that was known to be committed.
    pub committed: Option<LogPosition>,
}

/// What the log of a stopped node has.
#[derive(Clone, Debug)]
pub struct Survey {
    /// The groups, in the order of their ids.
    pub groups: Vec<GroupEnd>,
    /// The node's records.
    pub records: Vec<NodeRecord>,
}

/// Reads the log of a node that does not run. Nothing is written.
///
/// # Errors
/// There is no log, or it is damaged.
pub fn survey(config: &Config) -> Result<Survey, String> {
    let dir = Path::new(&config.server.data_dir).join("log/shard-0");
    let failed = |error: &dyn std::fmt::Display| format!("{}: {error}", dir.display());
    if !dir.is_dir() {
        return Err(failed(&"there is no log: the node has no data"));
    }
    let mut disk = StdDisk::open(&dir).map_err(|error| failed(&error))?;
    let options =
        LogOptions { segment_bytes: config.storage.segment_bytes, cache_bytes_max: 0, writer: 0, acknowledged: 0 };
    let unsealed = Unsealed::read(&mut disk, options, &|| {}).map_err(|error| failed(&error))?;
    let index = unsealed.index();
    let groups = index.groups.iter().map(|(group, state)| GroupEnd {
        group: *group,
        last: state.last,
        committed: state.committed,
    });
    Ok(Survey { groups: groups.collect(), records: index.records.values().cloned().collect() })
}

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join(REQUEST)
}

/// Leaves a request in the data directory of a node that does not run. It is there as a whole, or not at all.
///
/// # Errors
/// The disk.
pub fn leave_request(data_dir: &Path, value: &[u8]) -> io::Result<()> {
    let new = data_dir.join("recover.new");
    let mut file = File::create(&new)?;
    // Whatever the umask of root is, the node has to read it.
    file.set_permissions(fs::Permissions::from_mode(0o644))?;
    file.write_all(value)?;
    file.sync_all()?;
    fs::rename(&new, path(data_dir))?;
    File::open(data_dir)?.sync_all()
}

/// The request that was left in a data directory; `None`: there is none, or it cannot be read.
pub fn read_request(data_dir: &Path) -> Option<Vec<u8>> {
    fs::read(path(data_dir)).ok()
}

/// Takes a request back, for good.
///
/// # Errors
/// The disk.
pub fn withdraw_request(data_dir: &Path) -> io::Result<()> {
    fs::remove_file(path(data_dir))?;
    File::open(data_dir)?.sync_all()
}

/// The request that was left in a data directory, as a node record; `None`: there is none. It stays there: consensusd knows which one it has carried
/// out.
///
/// # Errors
/// It cannot be read.
pub(crate) fn request(data_dir: &Path) -> io::Result<Option<NodeRecord>> {
    match fs::read(path(data_dir)) {
        Ok(value) => Ok(Some(NodeRecord { name: REQUEST.into(), value: Bytes::from(value) })),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}
