//! The directories and cores of the storage shards.

use crate::bounds::STORAGE_SHARDS_MAX;
use crate::schema::Config;
use std::path::{Path, PathBuf};

impl Config {
    /// Returns the directory of a shard's log.
    pub fn log_dir(&self, shard: u16) -> PathBuf {
        Path::new(&self.server.data_dir).join("log").join(format!("shard-{shard}"))
    }

    /// Returns the number of shards that are needed to serve all log directories that are not empty.
    pub fn stored_shards(&self) -> u16 {
        let has_files = |shard: &u16| self.log_dir(*shard).read_dir().is_ok_and(|mut files| files.next().is_some());
        (1..STORAGE_SHARDS_MAX).rfind(has_files).map_or(1, |last| last + 1)
    }

    /// Returns the CPU to which a shard is pinned, if any. The list is repeated if the node has more logs than that.
    pub fn shard_core(&self, shard: u16) -> Option<usize> {
        let core = self.storage.shard_cores.iter().cycle().nth(usize::from(shard))?;
        usize::try_from(*core).ok()
    }
}
