//! Selects the number of gatewayd's workers from the machine's cores and limits (docs/threads.md).

use crate::memory;
use mareedb_config::{Config, Ipc};
use nix::sys::resource::{Resource, getrlimit};

/// Beyond this number, consensusd and storaged limit the rate of a node before its workers do.
const DEFAULT_MAX: u64 = 8;
/// The number of tasks that a node with one worker may need.
const TASKS: u64 = 64;
/// The threads that each further worker adds: itself, its reader's and those for handshakes and passwords.
const TASKS_PER_WORKER: u64 = 8;

/// Returns `server.gateway_workers`, or the default for this machine.
pub(crate) fn resolve(config: &Config, cores: usize) -> u32 {
    let memory = match config.limits.memory_bytes {
        0 => memory::limit(),
        configured => configured.min(memory::limit()),
    };
    let tasks = getrlimit(Resource::RLIMIT_NPROC).map_or(u64::MAX, |(soft, _)| soft);
    let tasks = tasks.min(memory::own_cgroup_limit("pids", ["pids.max"; 2]));
    match config.server.gateway_workers {
        0 => default(&config.ipc, cores as u64, memory, tasks),
        configured => configured,
    }
}

/// Gives the workers half of the cores, because each of them also keeps a reader busy.
fn default(ipc: &Ipc, cores: u64, memory_bytes: u64, tasks_max: u64) -> u32 {
    let by_tasks = 1 + tasks_max.saturating_sub(TASKS) / TASKS_PER_WORKER;
    let workers = cores.div_ceil(2).min(ipc.workers_within(memory_bytes)).min(by_tasks);
    u32::try_from(workers.clamp(1, DEFAULT_MAX)).expect("the number is small")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_follows_the_cores_within_the_limits_on_memory_and_tasks() {
        let large_rings = Ipc { read_ring_bytes: 128 << 20, ..Ipc::default() };
        assert_eq!(default(&large_rings, 64, 2 << 30, u64::MAX), 1);
        let default = |cores, memory, tasks| default(&Ipc::default(), cores, memory, tasks);
        let unlimited = |cores| default(cores, u64::MAX, u64::MAX);
        assert_eq!([1, 2, 4, 8, 16, 128].map(unlimited), [1, 1, 2, 4, 8, 8]);
        assert_eq!([128, 512, 2_048].map(|mib| default(64, mib << 20, u64::MAX)), [1, 1, 4]);
        assert_eq!([10, 64, 80].map(|tasks| default(64, u64::MAX, tasks)), [1, 1, 3]);
    }
}
