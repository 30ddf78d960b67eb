//! Decides whether a job that makes no progress is hung. Neither rule counts time in which a thread waits for a CPU or
//! the disk, or in which the machine is paused.
//!
//! - A job *spins* if its thread has used the limit in CPU time.
//! - A job is *deadlocked* if it has waited for a lock for the limit, while every thread that could hold that lock was
//!   idle or waiting for a lock too.
//!
//! A false alarm would recur whenever the same entry is applied, so whatever the kernel does not report counts as work.

use super::{Activity, THREADS};
use mareedb_config::Config;
use mareedb_planted::planted;
use nix::unistd::Pid;
use std::collections::HashMap;
use std::fs;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The interval between samples. A sample stands for this much time, however late it is.
const INTERVAL: Duration = Duration::from_millis(250);
/// The lowest limit. It is far above the longest computation between two accesses to a tree.
const LIMIT_MIN: Duration = Duration::from_secs(30);
/// The unit of the CPU times in /proc.
const CLOCK_TICK: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Hang {
    Deadlock,
    Spin,
}

/// What is known about a thread since its last progress.
#[derive(Clone, Copy, Default)]
struct Record {
    jobs: u64,
    steps: u64,
    cpu_time: Option<Duration>,
    spun: Duration,
    blocked: Duration,
}

/// Watches the jobs of all threads.
pub(crate) struct Watchdog {
    limit: Duration,
    sampled_at: Instant,
    records: HashMap<Pid, Record>,
    has_hang: bool,
    #[cfg(feature = "faults")]
    data_dir: std::path::PathBuf,
}

impl Watchdog {
    pub(crate) fn new(config: &Config) -> Watchdog {
        Watchdog {
            limit: LIMIT_MIN.max(Duration::from_millis(config.server.hang_limit_ms)),
            sampled_at: Instant::now(),
            records: HashMap::new(),
            has_hang: false,
            #[cfg(feature = "faults")]
            data_dir: std::path::PathBuf::from(&config.server.data_dir),
        }
    }

    /// SUP-4: returns whether a job is hung. Call this several times per [`INTERVAL`].
    pub(crate) fn finds_hang(&mut self) -> bool {
        if self.sampled_at.elapsed() < INTERVAL {
            return self.has_hang;
        }
        self.sampled_at = Instant::now();
        #[cfg(feature = "faults")]
        super::injected::read_stuck(&self.data_dir);
        #[cfg(feature = "faults")]
        if super::injected::take_request(&self.data_dir) {
            self.limit = super::injected::LIMIT;
        }
        let threads: Vec<_> = THREADS.lock().iter().filter_map(Weak::upgrade).collect();
        let found = self.sample(&threads);
        if let Some((thread, hang)) = found.filter(|_| !self.has_hang) {
            let (thread, limit_s) = (thread.name.as_str(), self.limit.as_secs());
            tracing::error!(thread, ?hang, limit_s, "a thread makes no progress; the supervisor will restart storaged");
        }
        self.has_hang = found.is_some();
        self.has_hang
    }

    /// Updates the records, and returns a thread that is hung.
    fn sample<'a>(&mut self, threads: &'a [Arc<Activity>]) -> Option<(&'a Activity, Hang)> {
        let earlier = std::mem::take(&mut self.records);
        let (mut holders, mut suspects) = (Vec::new(), Vec::new());
        for thread in threads {
            let (jobs, steps) = (thread.jobs.load(Ordering::Relaxed), thread.steps.load(Ordering::Relaxed));
            let is_in_job = jobs % 2 == 1;
            let mut record = Record { jobs, steps, ..Record::default() };
            // A thread that has started or ended a job since the last sample has held no lock for that long.
            if let Some(earlier) = earlier.get(&thread.id).filter(|it| it.jobs == jobs && (is_in_job || jobs == 0)) {
                holders.push(thread.id);
                if is_in_job && earlier.steps == steps {
                    suspects.push(&**thread);
                    record = *earlier;
                }
            }
            self.records.insert(thread.id, record);
        }
        if suspects.is_empty() {
            return None;
        }
        planted!(DiskWaitIsDeadlock => holders.retain(|holder| waits_for_lock(*holder)));
        let is_blocked = holders.into_iter().all(waits_for_lock);
        let mut found = None;
        for thread in suspects {
            let record = self.records.entry(thread.id).or_default();
            record.add(is_blocked, user_time(thread.id));
            if record.spun >= self.limit {
                found = Some((thread, Hang::Spin));
            } else if record.blocked >= self.limit {
                found = Some((thread, Hang::Deadlock));
            }
        }
        found
    }
}

impl Record {
    fn add(&mut self, is_blocked: bool, cpu_time: Option<Duration>) {
        // Unrelated background work must not reset this time. Nor must it add up during a long wait, from samples that
        // happen to find the holder waiting for another lock.
        self.blocked = if is_blocked { self.blocked + INTERVAL } else { self.blocked.saturating_sub(INTERVAL) };
        if let Some((before, now)) = std::mem::replace(&mut self.cpu_time, cpu_time).zip(cpu_time) {
            // The pause of a virtual machine can be charged to a thread.
            self.spun += now.saturating_sub(before).min(INTERVAL);
        }
    }
}

fn read_proc(thread: Pid, file: &str) -> Option<String> {
    fs::read_to_string(format!("/proc/self/task/{thread}/{file}")).ok()
}

/// Returns whether a thread sleeps on a lock or an empty queue. Its state would not tell, because some file systems wait
/// for I/O in the same one.
fn waits_for_lock(thread: Pid) -> bool {
    read_proc(thread, "wchan").is_some_and(|function| function.contains("futex"))
}

/// Returns a thread's CPU time outside the kernel, which excludes the work for its I/O and for reclaiming memory.
fn user_time(thread: Pid) -> Option<Duration> {
    // The fields are counted from the end of the thread's name, which may contain any character.
    let ticks: u32 = read_proc(thread, "stat")?.rsplit_once(") ")?.1.split(' ').nth(11)?.parse().ok()?;
    Some(CLOCK_TICK * ticks)
}

#[cfg(test)]
mod tests {
    use super::super::{OWN, progress, register_thread, watched};
    use super::*;
    use parking_lot::Mutex;
    use std::io::Read;
    use std::sync::atomic::AtomicBool;
    use std::thread::{Scope, scope, yield_now};

    const LIMIT: Duration = Duration::from_millis(300);

    fn watchdog() -> Watchdog {
        Watchdog { limit: LIMIT, ..Watchdog::new(&Config::default()) }
    }

    fn spawn<'a>(scope: &'a Scope<'a, '_>, work: impl FnOnce() + Send + 'a) -> Arc<Activity> {
        let (sender, activity) = flume::unbounded();
        scope.spawn(move || {
            register_thread();
            sender.send(OWN.with(|own| own.get().cloned())).unwrap();
            work();
        });
        activity.recv().unwrap().unwrap()
    }

    /// Returns `false` if the condition does not come true. A panic would leave the test waiting for its threads.
    fn eventually(mut condition: impl FnMut() -> bool) -> bool {
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(60) {
            if condition() {
                return true;
            }
            yield_now();
        }
        false
    }

    fn sample(watchdog: &mut Watchdog, threads: &[Arc<Activity>]) -> Option<Hang> {
        watchdog.sample(threads).map(|(_, hang)| hang)
    }

    #[test]
    fn sup_4_a_wait_for_a_lock_is_a_deadlock_only_if_no_holder_waits_for_the_disk() {
        if read_proc(nix::unistd::gettid(), "wchan").is_none() {
            return eprintln!("SKIPPED: the kernel does not report what a thread waits for");
        }
        let (lock, mut watchdog) = (Mutex::new(()), watchdog());
        let ((mut disk, stall), (release, released)) = (std::io::pipe().unwrap(), flume::unbounded::<()>());
        let (during_stall, is_found_later) = scope(|scope| {
            let holder = spawn(scope, || {
                let _guard = lock.lock();
                disk.read_to_end(&mut Vec::new()).unwrap();
                released.recv().unwrap_err();
            });
            eventually(|| lock.is_locked());
            let threads = [holder, spawn(scope, || watched(|| drop(lock.lock())))];
            eventually(|| waits_for_lock(threads[1].id));
            let during_stall = (0..100).find_map(|_| sample(&mut watchdog, &threads));
            drop(stall);
            let is_found_later = eventually(|| sample(&mut watchdog, &threads) == Some(Hang::Deadlock));
            drop(release);
            (during_stall, is_found_later)
        });
        assert_eq!(during_stall, None, "SUP-4: a stalled disk counts as a hang");
        assert!(is_found_later);
    }

    #[test]
    fn sup_4_a_long_job_spins_only_if_it_makes_no_progress() {
        let (advances, runs, mut watchdog) = (AtomicBool::new(true), AtomicBool::new(true), watchdog());
        let job = || {
            while runs.load(Ordering::Relaxed) {
                if advances.load(Ordering::Relaxed) {
                    progress();
                }
            }
        };
        let (with_progress, is_found_later) = scope(|scope| {
            let (threads, mut found) = ([spawn(scope, || watched(job))], None);
            eventually(|| {
                found = found.or(sample(&mut watchdog, &threads));
                user_time(threads[0].id) > Some(2 * LIMIT)
            });
            advances.store(false, Ordering::Relaxed);
            let is_found_later = eventually(|| sample(&mut watchdog, &threads) == Some(Hang::Spin));
            runs.store(false, Ordering::Relaxed);
            (found, is_found_later)
        });
        assert_eq!(with_progress, None);
        assert!(is_found_later);
    }

    #[test]
    fn neither_rare_samples_nor_a_paused_machine_reach_the_limit() {
        let mut record = Record::default();
        (0..1_000).for_each(|sample| record.add(sample % 3 == 0, Some(Duration::ZERO)));
        record.add(false, Some(2 * LIMIT_MIN));
        assert_eq!((record.blocked, record.spun), (Duration::ZERO, INTERVAL));
    }
}
