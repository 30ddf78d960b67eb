//! Reads the memory, CPU and disk usage of processes and directories from the kernel.

use std::ops::AddAssign;
use std::path::Path;
use std::time::Duration;

/// Memory usage of a process in KiB. Shared pages count proportionally (PSS), so values can be summed across processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// Total PSS.
    pub pss_kib: u64,
    /// PSS of anonymous memory: the heap, stacks and modified data.
    pub anon_kib: u64,
    /// PSS of mapped files: the executable and its libraries.
    pub file_kib: u64,
    /// PSS of shared memory: rings and status pages.
    pub shmem_kib: u64,
}

impl AddAssign for Memory {
    fn add_assign(&mut self, other: Memory) {
        self.pss_kib += other.pss_kib;
        self.anon_kib += other.anon_kib;
        self.file_kib += other.file_kib;
        self.shmem_kib += other.shmem_kib;
    }
}

impl Memory {
    /// Returns the memory usage of a process, or `None` if it has exited.
    pub fn of(pid: u32) -> Option<Memory> {
        let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
        Some(Memory {
            pss_kib: field(&text, "Pss:")?,
            anon_kib: field(&text, "Pss_Anon:").unwrap_or(0),
            file_kib: field(&text, "Pss_File:").unwrap_or(0),
            shmem_kib: field(&text, "Pss_Shmem:").unwrap_or(0),
        })
    }

    /// Returns the total memory usage of several processes, skipping those that have exited.
    pub fn sum(pids: impl IntoIterator<Item = u32>) -> Memory {
        let mut all = Memory::default();
        for memory in pids.into_iter().filter_map(Memory::of) {
            all += memory;
        }
        all
    }
}

fn field(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find(|line| line.starts_with(name))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

/// Returns the CPU time of a process with nanosecond resolution, or `None` if it has exited. Threads that have exited
/// are not counted.
pub fn cpu(pid: u32) -> Option<Duration> {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).ok()?;
    let mut ns = 0;
    for task in tasks.flatten() {
        // A thread may exit during the scan.
        let text = std::fs::read_to_string(task.path().join("schedstat")).unwrap_or_default();
        let ran = text.split(' ').next().and_then(|ns| ns.parse::<u64>().ok());
        ns += ran.unwrap_or(0);
    }
    Some(Duration::from_nanos(ns))
}

/// Like [`cpu`], but includes the threads that have exited.
pub fn total_cpu(pid: u32) -> Option<Duration> {
    let clock = nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(pid.cast_signed())).ok()?;
    clock.now().ok().map(Duration::from)
}

/// Returns the number of bytes that a process has written to disk, or `None` if it has exited.
pub fn disk_written(pid: u32) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    field(&text, "write_bytes:")
}

/// Returns the number of bytes that a process has read from disk, or `None` if it has exited.
pub fn disk_read(pid: u32) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    field(&text, "read_bytes:")
}

/// Returns the number of open file descriptors of a process, or `None` if it has exited.
pub fn descriptors(pid: u32) -> Option<usize> {
    Some(std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count())
}

/// Returns the disk usage of a file or directory tree, or 0 if the path does not exist.
pub fn disk_bytes(path: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    match path.symlink_metadata() {
        Ok(meta) if meta.is_dir() => {
            let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
            entries.map(|entry| disk_bytes(&entry.path())).sum()
        }
        Ok(meta) => meta.blocks() * 512,
        // A file may be deleted during the scan.
        Err(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_components_do_not_exceed_the_total() {
        let memory = Memory::of(std::process::id()).unwrap();
        assert!(memory.pss_kib > 0 && memory.anon_kib > 0);
        assert!(memory.anon_kib + memory.file_kib + memory.shmem_kib <= memory.pss_kib + 3);
        assert_eq!(Memory::of(u32::MAX), None);
        assert_eq!(Memory::sum([u32::MAX]), Memory::default());
    }

    #[test]
    fn disk_usage_counts_allocated_blocks() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("below")).unwrap();
        std::fs::write(dir.path().join("below/file"), vec![1; 10_000]).unwrap();
        let file = std::fs::File::open(dir.path().join("below/file")).unwrap();
        file.sync_all().unwrap();
        assert!(disk_bytes(dir.path()) >= 10_000);
        assert_eq!(disk_bytes(&dir.path().join("absent")), 0);
        assert!(disk_read(std::process::id()).is_some());
    }
}
