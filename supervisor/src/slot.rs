//! The supervisor's per-daemon state: the process, its heartbeats and its published status.

use crate::restart_policy::{Heartbeats, KillReason, Limits, Liveness};
use crate::spawn::Process;
use crate::threads::Threads;
use mareedb_ipc::world::wall_ms;
use mareedb_ipc::{DaemonState, DaemonStatus, Gauge, LastExit, Role, StatusPageReader};
use std::fs;

/// The state of one daemon across restarts.
pub(crate) struct Slot {
    pub role: Role,
    /// The daemon's status page, which persists across restarts.
    pub status_page: StatusPageReader,
    pub process: Option<Process>,
    pub heartbeats: Heartbeats,
    /// Whether the process reports that it is serving.
    pub serving: bool,
    /// The reason why the supervisor killed the process. Cleared when the process is reaped.
    pub killed: Option<KillReason>,
    /// The error from the last failed spawn. Cleared when a spawn succeeds.
    pub start_error: Option<String>,
    /// Whether a reload occurred before the process could handle SIGHUP. If so, the signal is sent after its first
    /// heartbeat.
    pub missed_reload: bool,
    started_unix_ms: u64,
    /// Number of processes started so far.
    spawns: u64,
    pub last_exit: Option<LastExit>,
    rss_bytes: u64,
    threads: Threads,
    busiest_thread: u32,
    thread_usage: Vec<(String, u32)>,
    /// Samples that are taken on every tick while the heartbeat is late.
    late_threads: Threads,
}

impl Slot {
    pub fn new(role: Role, status_page: StatusPageReader) -> Slot {
        Slot {
            role,
            heartbeats: Heartbeats::new(status_page.heartbeats()),
            status_page,
            process: None,
            serving: false,
            killed: None,
            start_error: None,
            missed_reload: false,
            started_unix_ms: 0,
            spawns: 0,
            last_exit: None,
            rss_bytes: 0,
            threads: Threads::default(),
            busiest_thread: 0,
            thread_usage: Vec::new(),
            late_threads: Threads::default(),
        }
    }

    /// Resets heartbeat tracking. Call this before spawning, because the first heartbeat may arrive before the spawn
    /// call returns.
    ///
    /// # Panics
    /// Panics if the previous process has not been reaped.
    pub fn starting(&mut self) {
        assert!(self.process.is_none(), "RING-8: the previous process has not been reaped");
        self.heartbeats = Heartbeats::new(self.status_page.heartbeats());
    }

    /// Takes ownership of a newly spawned process.
    pub fn started(&mut self, process: Process) {
        self.process = Some(process);
        self.serving = false;
        self.killed = None;
        self.start_error = None;
        self.missed_reload = false;
        self.started_unix_ms = wall_ms();
        self.spawns += 1;
        self.rss_bytes = 0;
    }

    /// Records that the process has exited and been reaped.
    pub fn exited(&mut self, exit: LastExit) {
        self.process = None;
        self.serving = false;
        self.killed = None;
        self.rss_bytes = 0;
        self.busiest_thread = 0;
        self.thread_usage.clear();
        self.last_exit = Some(exit);
    }

    /// Reads the status page. Returns the state of the heartbeat and whether the process is serving. Call this once per
    /// tick.
    ///
    /// Until the first heartbeat, `Ready` may be left over from the previous run. A daemon clears it before its first
    /// heartbeat, so reading the heartbeat counter first guarantees that a stale value is never used.
    pub fn poll(&mut self, limits: &Limits) -> (Liveness, bool) {
        let waiting = || self.process.as_ref().map_or(0, |process| self.late_threads.waiting(process.pid()));
        let liveness = self.heartbeats.tick(self.status_page.heartbeats(), self.serving, limits, waiting);
        let ready = self.status_page.get(Gauge::Ready) == 1;
        (liveness, ready && self.heartbeats.is_alive())
    }

    /// Returns the number of starts after the first.
    pub fn restarts(&self) -> u64 {
        self.spawns.saturating_sub(1)
    }

    /// Samples the resident set size and per-thread CPU time from /proc.
    pub fn measure(&mut self) {
        if let Some(process) = &self.process {
            self.rss_bytes = resident_bytes(process.pid()).unwrap_or(self.rss_bytes);
            self.busiest_thread = self.threads.busiest(process.pid());
            self.thread_usage = self.threads.by_name();
        }
    }

    /// Returns the status to publish.
    pub fn status(&self, shutting_down: bool, tick_ms: u64) -> DaemonStatus {
        let state = match (&self.process, self.killed) {
            (Some(_), Some(KillReason::Hung)) => DaemonState::Hung,
            (Some(_), Some(_)) => DaemonState::Restarting,
            (Some(_), None) => DaemonState::Running,
            (None, _) if shutting_down => DaemonState::Failed,
            (None, _) => DaemonState::Restarting,
        };
        DaemonStatus {
            role: self.role,
            state,
            pid: self.process.as_ref().map_or(0, Process::pid),
            starts: self.spawns,
            started_unix_ms: self.started_unix_ms,
            restarts: self.restarts(),
            rss_bytes: self.rss_bytes,
            busiest_thread: self.busiest_thread,
            threads: self.thread_usage.clone(),
            heartbeat_age_ms: self.heartbeats.silent_for_ms(tick_ms),
            last_exit: self.last_exit.clone(),
        }
    }
}

fn resident_bytes(pid: u32) -> Option<u64> {
    let statm = fs::read_to_string(format!("/proc/{pid}/statm")).ok()?;
    let pages: u64 = statm.split_whitespace().nth(1)?.parse().ok()?;
    let page_bytes = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE).ok()??;
    Some(pages * u64::try_from(page_bytes).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::RandomId;
    use mareedb_ipc::{NodeMemory, RingSizes, Topology};
    use std::sync::atomic::{AtomicU64, Ordering};

    #[test]
    #[should_panic(expected = "RING-8")]
    fn starting_before_the_previous_process_is_reaped_panics() {
        let topology = Topology { shards: 1, readers: 1, workers: 0, sizes: RingSizes::uniform(1 << 16) };
        let memory = NodeMemory::create(topology, "{}", RandomId::generate()).unwrap();
        let mut slot = Slot::new(Role::Storage, memory.status_page_reader(Role::Storage));
        slot.starting();
        slot.started(Process::current().unwrap());
        slot.starting();
    }

    /// Simulates many starts. Each clears `Ready` and then sends a heartbeat, while the supervisor reads both
    /// concurrently.
    #[test]
    fn ready_of_the_previous_run_is_ignored() {
        const STARTS: u64 = 20_000;
        let topology = Topology { shards: 1, readers: 1, workers: 0, sizes: RingSizes::uniform(1 << 16) };
        let memory = NodeMemory::create(topology, "{}", RandomId::generate()).unwrap();
        let status_page = memory.status_page();
        let limits = Limits { tick_ms: 1, serving_ms: 1 << 40, starting_ms: 1 << 40 };
        let start = AtomicU64::new(0);
        let mut stale_reads = 0;
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for number in 1..=STARTS {
                    while start.load(Ordering::Acquire) < number {
                        std::hint::spin_loop();
                    }
                    status_page.set(Gauge::Ready, 0);
                    status_page.heartbeat();
                }
            });
            for number in 1..=STARTS {
                status_page.set(Gauge::Ready, 1);
                let mut slot = Slot::new(Role::Supervisor, memory.status_page_reader(Role::Supervisor));
                start.store(number, Ordering::Release);
                while !slot.heartbeats.is_alive() {
                    let (_, serving) = slot.poll(&limits);
                    stale_reads += u64::from(serving);
                }
            }
        });
        assert_eq!(stale_reads, 0, "a stale Ready value was used in some of {STARTS} starts");
    }

    #[test]
    fn the_resident_set_size_is_nonzero() {
        assert!(resident_bytes(std::process::id()).unwrap() > 100_000);
        assert_eq!(resident_bytes(0), None);
    }
}
