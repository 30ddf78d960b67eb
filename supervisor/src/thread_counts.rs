//! Selects the numbers of gateway workers and storage shards from the machine's cores and limits (docs/threads.md).

use crate::memory;
use crate::os_checks::MEMLOCK_BYTES_PER_SHARD;
use crate::start_error::StartFailure;
use mareedb_config::{Config, StorageIo};
use mareedb_ipc::ExitCode;
use nix::sched::sched_getaffinity;
use nix::sys::resource::{Resource, getrlimit};
use nix::unistd::Pid;

/// The highest default for both numbers. More threads rarely help, and each of them costs memory.
const DEFAULT_MAX: u64 = 8;
/// The number of tasks that a node with one worker and one shard may need.
const TASKS: u64 = 64;
/// The threads that each further worker adds: itself, its reader's and those for handshakes and passwords.
const TASKS_PER_WORKER: u64 = 8;
/// The threads that each further shard can add: its executor's, its workers, and one in consensusd.
const TASKS_PER_SHARD: u64 = 24;

/// The numbers of threads with which a node runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ThreadCounts {
    pub(crate) workers: u32,
    /// The shards that accept new replicas.
    pub(crate) shards: u32,
}

/// The resources that the node may use.
#[derive(Clone, Copy)]
struct Machine {
    cores: u64,
    memory_bytes: u64,
    locked_bytes: u64,
    tasks: u64,
}

/// Returns the configured numbers, or the defaults for this machine.
pub(crate) fn resolve(config: &Config, cores: usize) -> ThreadCounts {
    let memory_bytes = match config.limits.memory_bytes {
        0 => memory::limit(),
        configured => configured.min(memory::limit()),
    };
    let tasks = getrlimit(Resource::RLIMIT_NPROC).map_or(u64::MAX, |(soft, _)| soft);
    let tasks = tasks.min(memory::own_cgroup_limit("pids", ["pids.max"; 2]));
    let locked_bytes = getrlimit(Resource::RLIMIT_MEMLOCK).map_or(u64::MAX, |(_, hard)| hard);
    counts_for(config, Machine { cores: cores as u64, memory_bytes, locked_bytes, tasks })
}

/// Allows three workers and two shards for every four cores. More workers would speed up reads, but slow down writes to
/// several partitions (docs/performance.md).
fn counts_for(config: &Config, machine: Machine) -> ThreadCounts {
    let Machine { cores, memory_bytes, locked_bytes, tasks } = machine;
    let within = |limits: &[u64]| {
        let lowest = limits.iter().fold(DEFAULT_MAX, |lowest, limit| lowest.min(*limit));
        u32::try_from(lowest.max(1)).expect("the number is small")
    };
    let spare_tasks = tasks.saturating_sub(TASKS);
    let workers = match config.server.gateway_workers {
        0 => {
            within(&[(3 * cores + 1) / 4, config.ipc.workers_within(memory_bytes), 1 + spare_tasks / TASKS_PER_WORKER])
        }
        configured => configured,
    };
    let by_tasks = 1 + spare_tasks.saturating_sub(u64::from(workers - 1) * TASKS_PER_WORKER) / TASKS_PER_SHARD;
    // Only io_uring locks memory. Leave half of it to the user's other processes.
    let may_use_io_uring = config.storage.io != StorageIo::Threads && locked_bytes >= MEMLOCK_BYTES_PER_SHARD;
    let by_locked_memory = if may_use_io_uring { locked_bytes / 2 / MEMLOCK_BYTES_PER_SHARD } else { u64::MAX };
    let shards = match (config.storage.shards, config.storage.shard_cores.len()) {
        // BFT mode has only one group.
        _ if config.cluster.bft_mode => 1,
        (0, 0) => within(&[cores / 2, config.ipc.shards_within(memory_bytes), by_tasks, by_locked_memory]),
        (0, pinned) => u32::try_from(pinned).expect("the configuration limits the number"),
        (configured, _) => configured,
    };
    ThreadCounts { workers, shards }
}

/// Checks that the node may run on each CPU in `storage.shard_cores`.
pub(crate) fn check_shard_cores(config: &Config) -> Result<(), StartFailure> {
    let Ok(allowed) = sched_getaffinity(Pid::from_raw(0)) else {
        return Ok(());
    };
    match config.storage.shard_cores.iter().find(|core| allowed.is_set(**core as usize) != Ok(true)) {
        None => Ok(()),
        Some(core) => Err(StartFailure {
            code: ExitCode::Config,
            message: format!("cannot pin a storage shard to CPU {core}"),
            reason: "the CPU does not exist, or is not in the node's CPU affinity".to_owned(),
            remedy: "list only CPUs that the node may use in storage.shard_cores, or remove the setting".to_owned(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGE: Machine = Machine { cores: 64, memory_bytes: u64::MAX, locked_bytes: u64::MAX, tasks: u64::MAX };

    fn counts(config: &Config, machine: Machine) -> (u32, u32) {
        let ThreadCounts { workers, shards } = counts_for(config, machine);
        (workers, shards)
    }

    #[test]
    fn the_defaults_follow_the_cores_within_the_limits_on_memory_and_tasks() {
        let default = |machine| counts(&Config::default(), machine);
        let by_cores = [1, 2, 3, 4, 8, 128].map(|cores| default(Machine { cores, ..LARGE }));
        assert_eq!(by_cores, [(1, 1), (1, 1), (2, 1), (3, 2), (6, 4), (8, 8)]);
        let by_memory = [128, 512, 2_048].map(|mib: u64| default(Machine { memory_bytes: mib << 20, ..LARGE }));
        assert_eq!(by_memory, [(1, 1), (1, 1), (4, 4)]);
        let by_tasks = [10, 64, 80, 168].map(|tasks| default(Machine { tasks, ..LARGE }));
        assert_eq!(by_tasks, [(1, 1), (1, 1), (3, 1), (8, 3)]);
        assert_eq!([1, 8].map(|mib: u64| default(Machine { locked_bytes: mib << 20, ..LARGE })), [(8, 1), (8, 4)]);
        let mut large_rings = Config::default();
        (large_rings.ipc.read_ring_bytes, large_rings.ipc.log_ring_bytes) = (128 << 20, 32 << 20);
        assert_eq!(counts(&large_rings, Machine { memory_bytes: 2 << 30, ..LARGE }), (1, 2));
    }

    #[test]
    fn locked_memory_does_not_limit_shards_that_write_with_threads() {
        let mut config = Config::default();
        assert_eq!(counts(&config, Machine { locked_bytes: 64 << 10, ..LARGE }), (8, 8));
        config.storage.io = StorageIo::Threads;
        assert_eq!(counts(&config, Machine { locked_bytes: 8 << 20, ..LARGE }), (8, 8));
    }

    #[test]
    fn settings_override_the_defaults() {
        let (mut config, small) = (Config::default(), Machine { cores: 2, ..LARGE });
        (config.server.gateway_workers, config.storage.shards) = (5, 12);
        assert_eq!(counts(&config, small), (5, 12));
        (config.storage.shards, config.storage.shard_cores) = (0, vec![0, 1, 1]);
        assert_eq!(counts(&config, small), (5, 3));
    }
}
