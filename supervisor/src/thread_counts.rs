//! Selects the numbers of gateway workers and storage shards from the machine's cores and limits (docs/threads.md).

use crate::memory;
use crate::os_checks::{MEMLOCK_BYTES_PER_SHARD, raise_limit};
use crate::start_error::StartFailure;
use mareedb_config::{Config, StorageIo, TASKS_BASE, TASKS_PER_SHARD, TASKS_PER_WORKER, tasks_for};
use mareedb_ipc::ExitCode;
use nix::sched::sched_getaffinity;
use nix::sys::resource::{Resource, getrlimit};
use nix::unistd::Pid;

/// The highest default for both numbers. More threads rarely help, and each of them costs memory.
const DEFAULT_MAX: u64 = 8;

/// The numbers of threads with which a node runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ThreadCounts {
    pub(crate) workers: u32,
    /// The shards that accept new replicas.
    pub(crate) shards: u32,
    /// The setting or resource that has determined each number.
    pub(crate) workers_limited_by: &'static str,
    pub(crate) shards_limited_by: &'static str,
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
    let memory_bytes = memory::limit(config);
    let tasks = task_limit();
    let locked_bytes = getrlimit(Resource::RLIMIT_MEMLOCK).map_or(u64::MAX, |(_, hard)| hard);
    counts_for(config, Machine { cores: cores as u64, memory_bytes, locked_bytes, tasks })
}

fn task_limit() -> u64 {
    let tasks = getrlimit(Resource::RLIMIT_NPROC).map_or(u64::MAX, |(soft, _)| soft);
    tasks.min(memory::own_cgroup_limit("pids", ["pids.max"; 2]))
}

/// Allows three workers and two shards for every four cores. More workers would speed up reads, but slow down writes to
/// several partitions (docs/performance.md).
fn counts_for(config: &Config, machine: Machine) -> ThreadCounts {
    let Machine { cores, memory_bytes, locked_bytes, tasks } = machine;
    let within = |limits: &[(u64, &'static str)]| {
        let all = limits.iter().copied().chain([(DEFAULT_MAX, "the highest default")]);
        let (lowest, name) = all.min_by_key(|(limit, _)| (*limit).max(1)).expect("there is a limit");
        (u32::try_from(lowest.max(1)).expect("the number is small"), name)
    };
    let (workers, workers_limited_by) = match config.server.gateway_workers {
        0 => within(&[
            ((3 * cores + 1) / 4, "cores"),
            (config.ipc.workers_within(memory_bytes), "memory"),
            (1 + tasks.saturating_sub(config.tasks_needed()) / TASKS_PER_WORKER, "tasks"),
        ]),
        configured => (configured, "server.gateway_workers"),
    };
    // Only io_uring locks memory. Leave half of it to the user's other processes.
    let may_use_io_uring = config.storage.io != StorageIo::Threads && locked_bytes >= MEMLOCK_BYTES_PER_SHARD;
    let by_locked_memory = if may_use_io_uring { locked_bytes / 2 / MEMLOCK_BYTES_PER_SHARD } else { u64::MAX };
    let (shards, shards_limited_by) = config.configured_shards().unwrap_or_else(|| {
        within(&[
            (cores / 2, "cores"),
            (config.ipc.shards_within(memory_bytes), "memory"),
            (1 + tasks.saturating_sub(tasks_for(workers, 1)) / TASKS_PER_SHARD, "tasks"),
            (by_locked_memory, "locked memory"),
        ])
    });
    ThreadCounts { workers, shards, workers_limited_by, shards_limited_by }
}

/// Raises the soft limit on tasks if the settings need that, and checks that it suffices. A shard starts most of its
/// threads with its first replica, so a shortage would otherwise appear only at a split.
///
/// # Errors
/// Returns an error if the limit is too low for further workers or shards that the settings ask for. One of each is
/// always attempted.
pub fn check_tasks(config: &Config) -> Result<(), StartFailure> {
    let needed = config.tasks_needed();
    if needed == TASKS_BASE {
        return Ok(());
    }
    raise_limit(Resource::RLIMIT_NPROC, needed);
    let limit = task_limit();
    if limit >= needed {
        return Ok(());
    }
    Err(StartFailure {
        code: ExitCode::OsUnfit,
        message: "cannot run the configured workers and shards".to_owned(),
        reason: format!("this process is limited to {limit} tasks, but {needed} are needed"),
        remedy: "raise the limit (the unit's TasksMax, the container's pids limit, ulimit -u), or lower \
                 storage.shards or server.gateway_workers"
            .to_owned(),
    })
}

/// Logs the numbers with which the node starts. `logs` includes the shards that run only for an existing log.
pub(crate) fn log(counts: ThreadCounts, logs: u16) {
    let ThreadCounts { workers, shards, workers_limited_by, shards_limited_by } = counts;
    tracing::info!(workers, workers_limited_by, shards, shards_limited_by, "chose the numbers of threads");
    let (limit, needed) = (task_limit(), tasks_for(workers, logs.into()));
    if limit < needed {
        tracing::warn!(
            "this process is limited to {limit} tasks, but {workers} worker(s) and {logs} log(s) may need {needed}: \
             raise the unit's TasksMax, the container's pids limit or ulimit -u"
        );
    }
}

/// Checks that the node may run on each CPU in `storage.shard_cores`.
///
/// # Errors
/// Returns an error that names the first CPU outside this process's affinity.
pub fn check_shard_cores(config: &Config) -> Result<(), StartFailure> {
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
        let ThreadCounts { workers, shards, .. } = counts_for(config, machine);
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
    fn the_default_workers_leave_tasks_for_the_configured_shards() {
        let mut config = Config::default();
        config.storage.shards = 4;
        let chosen = counts_for(&config, Machine { tasks: 144, ..LARGE });
        assert_eq!((chosen.workers, tasks_for(chosen.workers, chosen.shards)), (2, 144));
        assert_eq!((chosen.workers_limited_by, chosen.shards_limited_by), ("tasks", "storage.shards"));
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
