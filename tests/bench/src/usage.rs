//! Memory, CPU time and disk space of processes and directories, from the kernel.

use serde::Serialize;
use std::ops::AddAssign;
use std::path::Path;
use std::time::Duration;

/// Memory of a process in KiB. Shared pages count in proportion (PSS), so that processes can be summed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Memory {
    /// All of it.
    pub pss_kib: u64,
    /// Of that: anonymous memory, which is heap, stacks and changed data.
    pub anon_kib: u64,
    /// Of that: mapped files, which are the executable and its libraries.
    pub file_kib: u64,
    /// Of that: shared memory, which are rings and status boards.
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
    /// Memory of a process; `None`: it has ended.
    pub fn of(pid: u32) -> Option<Memory> {
        let text = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
        Some(Memory {
            pss_kib: field(&text, "Pss:")?,
            anon_kib: field(&text, "Pss_Anon:").unwrap_or(0),
            file_kib: field(&text, "Pss_File:").unwrap_or(0),
            shmem_kib: field(&text, "Pss_Shmem:").unwrap_or(0),
        })
    }

    /// Memory of several processes, without those that have ended.
    pub fn sum(pids: impl IntoIterator<Item = u32>) -> Memory {
        let mut all = Memory::default();
        for some in pids.into_iter().filter_map(Memory::of) {
            all += some;
        }
        all
    }
}

fn field(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find(|line| line.starts_with(name))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

/// Time that a process's threads have run so far, to the nanosecond; `None`: it has ended. Threads that have ended are missing.
pub fn cpu(pid: u32) -> Option<Duration> {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).ok()?;
    let mut ns = 0;
    for task in tasks.flatten() {
        // A thread may end meanwhile.
        let text = std::fs::read_to_string(task.path().join("schedstat")).unwrap_or_default();
        let ran = text.split(' ').next().and_then(|ns| ns.parse::<u64>().ok());
        ns += ran.unwrap_or(0);
    }
    Some(Duration::from_nanos(ns))
}

/// Bytes that a process has had read from disks so far; `None`: it has ended.
pub fn disk_read(pid: u32) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    field(&text, "read_bytes:")
}

/// Disk space of a file, or of all files below a directory; 0 if there is none.
pub fn disk_bytes(path: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    match path.symlink_metadata() {
        Ok(meta) if meta.is_dir() => {
            let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
            entries.map(|entry| disk_bytes(&entry.path())).sum()
        }
        Ok(meta) => meta.blocks() * 512,
        // A file may be deleted meanwhile.
        Err(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_process_memory_are_no_more_than_the_whole() {
        let memory = Memory::of(std::process::id()).unwrap();
        assert!(memory.pss_kib > 0 && memory.anon_kib > 0);
        assert!(memory.anon_kib + memory.file_kib + memory.shmem_kib <= memory.pss_kib + 3);
        assert_eq!(Memory::of(u32::MAX), None);
        assert_eq!(Memory::sum([u32::MAX]), Memory::default());
    }

    #[test]
    fn files_count_with_their_blocks_on_disk() {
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
