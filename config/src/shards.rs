//! The directories and cores of the storage shards, and the tasks that shards and workers need.

use crate::bounds::STORAGE_SHARDS_MAX;
use crate::schema::Config;
use std::path::{Path, PathBuf};

/// The number of tasks that a node with one worker and one shard may need.
pub const TASKS_BASE: u64 = 64;
/// The threads that each further worker adds: itself, its reader's and those for handshakes and passwords.
pub const TASKS_PER_WORKER: u64 = 8;
/// The threads that each further shard can add: its executor's, its workers, and one in consensusd.
pub const TASKS_PER_SHARD: u64 = 24;

/// Returns the number of tasks that a node may need once all of its shards have replicas.
pub fn tasks_for(workers: u32, shards: u32) -> u64 {
    let further = |count: u32| u64::from(count.saturating_sub(1));
    TASKS_BASE + further(workers) * TASKS_PER_WORKER + further(shards) * TASKS_PER_SHARD
}

impl Config {
    /// Returns the number of shards that the settings select and the setting that does so, or `None` for the default.
    pub fn configured_shards(&self) -> Option<(u32, &'static str)> {
        match (self.storage.shards, self.storage.shard_cores.len()) {
            // BFT mode has only one group.
            _ if self.cluster.bft_mode => Some((1, "cluster.bft_mode")),
            (0, 0) => None,
            (0, pinned) => Some((u32::try_from(pinned).unwrap_or(u32::MAX), "storage.shard_cores")),
            (configured, _) => Some((configured, "storage.shards")),
        }
    }

    /// Returns the number of tasks that the settings need. A default counts as one thread, because it follows the limit.
    pub fn tasks_needed(&self) -> u64 {
        tasks_for(self.server.gateway_workers, self.configured_shards().map_or(1, |(shards, _)| shards))
    }

    /// Returns a CPU in `storage.shard_cores` that this machine does not have. Without sysfs, this is unknown.
    pub fn missing_shard_core(&self) -> Option<u32> {
        let exists = |core: u32| Path::new(&format!("/sys/devices/system/cpu/cpu{core}")).exists();
        self.storage.shard_cores.iter().copied().find(|core| exists(0) && !exists(*core))
    }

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
