//! Limits the leader to a number of real or emulated cores, and measures the CPU time of its threads.
//!
//! Emulation keeps the two properties of cores that decide how a program scales: a thread can use at most one, and all
//! threads together at most the given number. Each emulated core is a small CPU quota, so that many fit on a real one.

use super::WARM_UP;
use crate::output::to_text;
use mareedb_testbed::control_group::{ControlGroup, Limits};
use nix::errno::Errno;
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::{Duration, Instant};

/// The size of an emulated core, in real cores.
pub(super) const EMULATED_CORE: f64 = 0.04;
/// The period of the quotas. The kernel accepts no quota below 1 ms, which rules out the usual period.
const PERIOD_US: u32 = 50_000;
/// Interval between searches for new threads. Until it is found, a thread shares the quota of its creator.
const SCAN_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Mode {
    /// A CPU quota of 4 % of a core for each thread. Requires root and cgroups.
    Emulated,
    /// CPUs on which neither the followers nor the clients run.
    Real,
}

/// Returns the number of cores within this process's CPU affinity and quota.
pub(super) fn usable_cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Selects the mode for a whole run, so that its rows are comparable.
fn select_mode(wanted: Option<Mode>, cores_max: usize, usable: usize) -> Result<Mode, String> {
    match wanted {
        Some(Mode::Real) if usable <= cores_max => {
            Err(format!("--mode real needs more than {cores_max} cores, but {usable} are usable; lower --cores"))
        }
        Some(mode) => Ok(mode),
        // The followers and the clients must not be the bottleneck.
        None if usable >= 2 * cores_max + 2 => Ok(Mode::Real),
        None => Ok(Mode::Emulated),
    }
}

pub(super) struct Machine {
    pub(super) mode: Mode,
    /// The CPUs on which this process was allowed to run when it started.
    cpus: Vec<usize>,
}

impl Machine {
    pub(super) fn new(wanted: Option<Mode>, cores_max: u32) -> Result<Machine, String> {
        let allowed = sched_getaffinity(Pid::from_raw(0)).map_err(to_text)?;
        let cpus = (0..CpuSet::count()).filter(|cpu| allowed.is_set(*cpu).unwrap_or(false)).collect();
        Ok(Machine { mode: select_mode(wanted, cores_max as usize, usable_cores())?, cpus })
    }
}

/// The leader's use of the CPU during a measurement.
#[derive(Serialize)]
pub(super) struct Usage {
    /// Average number of cores in use, of the kind to which the leader was limited.
    pub(super) cores_used: f64,
    pub(super) busiest_thread: String,
    /// The busiest thread's part of the leader's CPU time, from 0 to 1.
    pub(super) busiest_share: f64,
}

/// The name and the CPU time in nanoseconds of each thread, by id.
type Threads = BTreeMap<u32, (String, u64)>;

impl Usage {
    /// Compares two samples, between which one core has supplied `core_time`.
    fn between(before: &Threads, after: Threads, core_time: Duration) -> Usage {
        let earlier = |id: u32| before.get(&id).map_or(0, |(_, ns)| *ns);
        let used = after.into_iter().map(|(id, (name, ns))| (ns.saturating_sub(earlier(id)), name));
        let used: Vec<(u64, String)> = used.collect();
        let total = used.iter().map(|(ns, _)| *ns).sum::<u64>().max(1) as f64;
        let (most, busiest_thread) = used.into_iter().max().unwrap_or_default();
        Usage { cores_used: total / core_time.as_nanos() as f64, busiest_thread, busiest_share: most as f64 / total }
    }
}

/// The leader's processes. Dropping this lifts their quotas and removes their cgroups.
pub(super) struct Leader {
    pids: Vec<u32>,
    /// The quota of all threads together, if the cores are emulated.
    group: Option<ControlGroup>,
    /// The threads that have a quota of their own.
    limited: BTreeSet<u32>,
}

impl Leader {
    pub(super) fn new(pids: Vec<u32>) -> Leader {
        Leader { pids, group: None, limited: BTreeSet::new() }
    }

    /// Limits the leader to a number of cores. `all_pids` are the processes of all nodes.
    pub(super) fn limit(&mut self, machine: &Machine, cores: u32, all_pids: &[u32]) -> Result<(), String> {
        if machine.mode == Mode::Real {
            let (own, rest) = machine.cpus.split_at(cores as usize);
            pin(all_pids, rest)?;
            pin(&[std::process::id()], rest)?;
            return pin(&self.pids, own);
        }
        let limits = Limits { cores: Some(f64::from(cores) * EMULATED_CORE), memory_bytes: None };
        let group = ControlGroup::with_period(&limits, PERIOD_US)
            .map_err(|error| format!("emulated cores require root and the cpu controller of cgroups: {error}"))?;
        self.pids.iter().try_for_each(|pid| group.add(*pid)).map_err(to_text)?;
        self.group = Some(group);
        self.limit_new_threads()
    }

    fn limit_new_threads(&mut self) -> Result<(), String> {
        let Some(group) = &self.group else { return Ok(()) };
        for id in threads(&self.pids).into_keys() {
            if self.limited.insert(id) {
                group.limit_thread(id, EMULATED_CORE, PERIOD_US).map_err(to_text)?;
            }
        }
        Ok(())
    }

    /// Waits for the warm-up, and returns the usage during the following `time`.
    pub(super) async fn observe(&mut self, time: Duration) -> Result<Usage, String> {
        self.keep_limited(WARM_UP).await?;
        let (started, before) = (Instant::now(), threads(&self.pids));
        self.keep_limited(time).await?;
        let core = if self.group.is_some() { EMULATED_CORE } else { 1.0 };
        Ok(Usage::between(&before, threads(&self.pids), started.elapsed().mul_f64(core)))
    }

    async fn keep_limited(&mut self, time: Duration) -> Result<(), String> {
        let started = Instant::now();
        while let Some(left) = time.checked_sub(started.elapsed()) {
            tokio::time::sleep(left.min(SCAN_INTERVAL)).await;
            self.limit_new_threads()?;
        }
        Ok(())
    }
}

/// Samples the threads of some processes, and skips those that exit meanwhile.
fn threads(pids: &[u32]) -> Threads {
    let sample = |task: fs::DirEntry| {
        let id: u32 = task.file_name().to_str()?.parse().ok()?;
        let read = |file: &str| fs::read_to_string(task.path().join(file)).ok();
        let ns: u64 = read("schedstat")?.split(' ').next()?.parse().ok()?;
        let name = read("comm")?.trim_end().to_owned();
        Some((id, (name, ns)))
    };
    let lists = pids.iter().filter_map(|pid| fs::read_dir(format!("/proc/{pid}/task")).ok());
    lists.flatten().flatten().filter_map(sample).collect()
}

/// Restricts all threads of some processes to `cpus`. Later threads inherit this.
fn pin(pids: &[u32], cpus: &[usize]) -> Result<(), String> {
    let mut set = CpuSet::new();
    cpus.iter().try_for_each(|cpu| set.set(*cpu)).map_err(to_text)?;
    for (id, (name, _)) in threads(pids) {
        match sched_setaffinity(Pid::from_raw(id.cast_signed()), &set) {
            Ok(()) | Err(Errno::ESRCH) => {}
            // Some kernels do not let programs move the threads of io_uring.
            Err(Errno::EINVAL) if name.starts_with("iou-") => {}
            Err(error) => return Err(format!("cannot pin the thread {name} to the CPUs {cpus:?}: {error}")),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cores_are_real_if_enough_remain_for_the_followers_and_clients() {
        assert_eq!(select_mode(None, 8, 17), Ok(Mode::Emulated));
        assert_eq!(select_mode(None, 8, 18), Ok(Mode::Real));
        assert_eq!(select_mode(Some(Mode::Emulated), 8, 64), Ok(Mode::Emulated));
        assert_eq!(select_mode(Some(Mode::Real), 8, 9), Ok(Mode::Real));
        assert!(select_mode(Some(Mode::Real), 8, 8).is_err());
    }

    #[test]
    fn usage_counts_only_the_time_between_the_samples() {
        let thread = |id: u32, name: &str, ns: u64| (id, (name.to_owned(), ns));
        let before = Threads::from([thread(1, "old", 9_000), thread(2, "exited", 50)]);
        let after = Threads::from([thread(1, "old", 9_100), thread(3, "new", 300)]);
        let usage = Usage::between(&before, after, Duration::from_nanos(200));
        assert_eq!((usage.cores_used, usage.busiest_thread.as_str(), usage.busiest_share), (2.0, "new", 0.75));
        assert!(threads(&[std::process::id()]).contains_key(&std::process::id()));
    }
}
