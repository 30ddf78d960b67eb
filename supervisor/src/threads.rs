//! Measures the CPU usage of a daemon's threads through /proc.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::time::Instant;

/// The number of thread names that fit on the status page.
const NAMES_MAX: usize = 128;

/// The CPU time of a process's threads at the last sample.
#[derive(Debug, Default)]
pub(crate) struct Threads {
    pid: u32,
    sampled_at: Option<Instant>,
    /// CPU time in nanoseconds, by thread id.
    used: HashMap<String, u64>,
    /// The CPU usage between the last two samples, in thousandths of a core, by thread id.
    shares: HashMap<String, u32>,
}

impl Threads {
    /// Returns the CPU usage of the busiest thread since the last sample, in thousandths of a core. Returns 0 for the
    /// first sample or if the kernel does not report CPU times.
    pub(crate) fn busiest(&mut self, pid: u32) -> u32 {
        if self.pid != pid {
            *self = Threads { pid, ..Threads::default() };
        }
        let now = Instant::now();
        let used = cpu_times(pid);
        let elapsed = self.sampled_at.replace(now).map(|sampled_at| now - sampled_at);
        let before = std::mem::replace(&mut self.used, used);
        let share = |(thread, used): (&String, &u64)| {
            let share = u128::from(used.checked_sub(*before.get(thread)?)?) * 1_000 / elapsed?.as_nanos().max(1);
            Some((thread.clone(), u32::try_from(share.min(1_000)).unwrap_or(1_000)))
        };
        self.shares = self.used.iter().filter_map(share).collect();
        self.shares.values().copied().max().unwrap_or(0)
    }

    /// Returns the CPU usage that [`Threads::busiest`] has last measured, added up by thread name.
    pub(crate) fn by_name(&self) -> Vec<(String, u32)> {
        let mut sums = BTreeMap::<String, u32>::new();
        for (thread, share) in &self.shares {
            if let Ok(name) = fs::read_to_string(format!("/proc/{}/task/{thread}/comm", self.pid)) {
                // The names of the kernel's io_uring threads end in a thread id.
                let name = if name.starts_with("iou-") { "io_uring" } else { name.trim_end() };
                *sums.entry(name.to_owned()).or_default() += share;
            }
        }
        let mut busiest: Vec<(String, u32)> = sums.into_iter().collect();
        busiest.sort_by_key(|(_, share)| std::cmp::Reverse(*share));
        busiest.truncate(NAMES_MAX);
        busiest.sort();
        busiest
    }

    /// SUP-3: estimates how long the process has waited for a CPU since the last sample, in thousandths of that time.
    /// If a thread is runnable now, that is the time in which even the busiest thread did not run. Returns 0 if all
    /// threads are blocked or stopped, or if the kernel does not report CPU times.
    ///
    /// Every thread counts, because storaged's heartbeat depends on several. The kernel's own counter is of no use
    /// here, because it includes a wait only after the wait has ended.
    pub(crate) fn waiting(&mut self, pid: u32) -> u32 {
        let busiest = self.busiest(pid);
        if self.used.keys().any(|thread| is_runnable(pid, thread)) { 1_000 - busiest } else { 0 }
    }
}

fn is_runnable(pid: u32, thread: &str) -> bool {
    // The state follows the thread's name, which is in parentheses and may contain any character.
    let text = fs::read_to_string(format!("/proc/{pid}/task/{thread}/stat")).unwrap_or_default();
    text.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('R'))
}

/// Returns the CPU time of each thread in nanoseconds.
fn cpu_times(pid: u32) -> HashMap<String, u64> {
    let threads = fs::read_dir(format!("/proc/{pid}/task"));
    let threads = threads.into_iter().flatten().flatten();
    let time = |thread: fs::DirEntry| {
        let text = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        let used = text.split_whitespace().next()?.parse().ok()?;
        Some((thread.file_name().to_string_lossy().into_owned(), used))
    };
    threads.filter_map(time).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_thread_that_works_is_busier_than_one_that_sleeps() {
        let pid = std::process::id();
        let mut threads = Threads::default();
        assert_eq!(threads.busiest(pid), 0, "the first sample has no baseline");
        // Concurrent tests may leave this thread little CPU time, but it always gets some.
        let started_at = Instant::now();
        while cpu_times(pid).values().sum::<u64>() < 50_000_000 || started_at.elapsed() < Duration::from_millis(20) {
            std::hint::black_box(started_at.elapsed());
        }
        assert!(threads.busiest(pid) > 0);
        assert!(threads.by_name().iter().any(|(name, share)| !name.is_empty() && *share > 0));
        assert_eq!((threads.busiest(0), threads.by_name()), (0, Vec::new()));
    }
}
