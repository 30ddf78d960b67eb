//! Keeps the nodes' data out of the page cache, to simulate a data set much larger than memory.
//!
//! A thread evicts the pages of all data files ten times per second. A read that misses a node's own cache therefore
//! goes to disk, unless the same block was read in the last 100 ms. Unlike a memory limit, this does not affect the
//! nodes' other memory.

use super::Servers;
use std::fs::File;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(100);

/// A guard that evicts the nodes' data from the page cache until it is dropped.
pub struct Uncached {
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Uncached {
    /// Starts evicting pages for the nodes' current processes.
    ///
    /// # Errors
    /// Returns an error if the thread cannot be spawned, or if a node memory-maps its data and this process cannot
    /// evict it, which requires root.
    pub fn start(servers: &Servers) -> Result<Uncached, String> {
        let nodes = 0..servers.count();
        let data: Vec<PathBuf> = nodes.map(|node| servers.data_and_log(node).0).collect();
        let pids = servers.all_processes().into_iter().flatten();
        let pids: Vec<u32> = pids.map(|(_, pid)| pid).collect();
        evict_all(&data, &pids)?;
        let (stop, stopped) = mpsc::channel();
        let work = move || {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // Ignore errors: eviction has succeeded once, and the benchmark itself detects processes that exit.
                let _ = evict_all(&data, &pids);
            }
        };
        let thread = std::thread::Builder::new().name("uncached".into());
        Ok(Uncached { stop: Some(stop), thread: Some(thread.spawn(work).map_err(|error| error.to_string())?) })
    }
}

impl Drop for Uncached {
    fn drop(&mut self) {
        self.stop = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn evict_all(data: &[PathBuf], pids: &[u32]) -> Result<(), String> {
    // Page out mappings first, because the kernel does not evict mapped pages.
    for pid in pids {
        page_out(*pid, data)?;
    }
    data.iter().for_each(|path| evict(path));
    Ok(())
}

/// Evicts the clean pages of a file, or of all files under a directory.
fn evict(path: &Path) {
    if path.is_dir() {
        let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
        entries.for_each(|entry| evict(&entry.path()));
    } else if let Ok(file) = File::open(path) {
        // SAFETY: the descriptor is open, and the call takes no pointers.
        unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
    }
}

/// Pages out a process's mappings of data files. The process reads them from disk on the next access.
fn page_out(pid: u32, data: &[PathBuf]) -> Result<(), String> {
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();
    let mapped = maps.lines().filter_map(|line| mapping(line, data));
    let mapped: Vec<libc::iovec> = mapped.collect();
    if mapped.is_empty() {
        return Ok(());
    }
    let failed = |syscall_name| format!("{syscall_name}: {}", std::io::Error::last_os_error());
    // SAFETY: the call takes only integers and returns a new descriptor or -1.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) };
    let Some(fd) = i32::try_from(fd).ok().filter(|fd| *fd >= 0) else {
        return Err(failed("pidfd_open"));
    };
    // SAFETY: the descriptor was just opened, and nothing else owns it.
    let fd = unsafe { OwnedFd::from_raw_fd(fd) };
    for one in &mapped {
        // SAFETY: `one` outlives the call. Its addresses refer to the other process, whose memory contents do not
        // change.
        let advised = unsafe {
            let (fd, one) = (fd.as_raw_fd(), std::ptr::from_ref(one));
            libc::syscall(libc::SYS_process_madvise, fd, one, 1, libc::MADV_PAGEOUT, 0)
        };
        if advised < 0 {
            return Err(failed("process_madvise (requires root)"));
        }
    }
    Ok(())
}

/// Parses a line of `/proc/PID/maps` and returns its address range if it maps a data file.
fn mapping(line: &str, data: &[PathBuf]) -> Option<libc::iovec> {
    let path = Path::new(&line[line.find('/')?..]);
    if !data.iter().any(|data| path.starts_with(data)) {
        return None;
    }
    let (from, to) = line.split(' ').next()?.split_once('-')?;
    let from = usize::from_str_radix(from, 16).ok()?;
    let to = usize::from_str_radix(to, 16).ok()?;
    Some(libc::iovec { iov_base: std::ptr::without_provenance_mut(from), iov_len: to - from })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mappings_of_data_files_are_found() {
        let data = [PathBuf::from("/data/e1/member/snap/db")];
        let line = "7f0000001000-7f0000003000 r--s 00000000 fe:00 1234   /data/e1/member/snap/db";
        let found = mapping(line, &data).unwrap();
        assert_eq!((found.iov_base.addr(), found.iov_len), (0x7f00_0000_1000, 0x2000));
        for other in [
            "7f0000001000-7f0000003000 r--s 00000000 fe:00 1234   /data/e1/member/snap/db2",
            "7f0000001000-7f0000003000 rw-p 00000000 00:00 0",
        ] {
            assert!(mapping(other, &data).is_none(), "{other}");
        }
    }
}
