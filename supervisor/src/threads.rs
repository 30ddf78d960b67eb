//! How busy a daemon's threads are, by /proc.

use std::collections::HashMap;
use std::fs;
use std::time::Instant;

/// Processor time of a process's threads at the last look.
#[derive(Debug, Default)]
pub(crate) struct Threads {
    pid: u32,
    looked: Option<Instant>,
    /// Nanoseconds by thread id.
    used: HashMap<String, u64>,
}

impl Threads {
    /// The share of a processor that the busiest thread used since the last look, in thousandths; 0 at the first one, and where the kernel
    /// does not tell.
    pub(crate) fn busiest(&mut self, pid: u32) -> u32 {
        if self.pid != pid {
            *self = Threads { pid, ..Threads::default() };
        }
        let now = Instant::now();
        let used = processor_times(pid);
        let passed = self.looked.replace(now).map(|looked| now - looked);
        let before = std::mem::replace(&mut self.used, used);
        let grown = self.used.iter().filter_map(|(thread, used)| {
            let before = before.get(thread)?;
            used.checked_sub(*before)
        });
        let (most, passed) = (grown.max(), passed.map(|passed| passed.as_nanos()));
        let (Some(most), Some(passed)) = (most, passed) else {
            return 0;
        };
        let share = u128::from(most) * 1_000 / passed.max(1);
        u32::try_from(share.min(1_000)).unwrap_or(1_000)
    }
}

/// Nanoseconds on a processor by thread.
fn processor_times(pid: u32) -> HashMap<String, u64> {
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
        assert_eq!(threads.busiest(pid), 0, "the first look has no time");
        // Beside other tests this thread may get little of a processor, but it gets some.
        let began = Instant::now();
        while processor_times(pid).values().sum::<u64>() < 50_000_000 || began.elapsed() < Duration::from_millis(20) {
            std::hint::black_box(began.elapsed());
        }
        assert!(threads.busiest(pid) > 0);
        assert_eq!(threads.busiest(0), 0);
    }
}
