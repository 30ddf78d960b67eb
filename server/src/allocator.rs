//! The allocator: jemalloc, with an end of the process when memory is exhausted.

use mareedb_ipc::ExitCode;
use nix::libc;
use std::alloc::{GlobalAlloc, Layout};
use tikv_jemallocator::Jemalloc;

/// jemalloc. A process that gets no memory exits at once, and is started again. The standard library would print a backtrace
/// first, which takes memory, and may wait for ever for a lock that the thread holds itself.
pub struct Allocator;

// SAFETY: jemalloc does all of it. Its pointers are passed on unchanged, unless they are null.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's promises are the same.
        check(unsafe { Jemalloc.alloc(layout) }, layout.size())
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        check(unsafe { Jemalloc.alloc_zeroed(layout) }, layout.size())
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: as above; all memory is jemalloc's.
        check(unsafe { Jemalloc.realloc(memory, layout, size) }, size)
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: as above; all memory is jemalloc's.
        unsafe { Jemalloc.dealloc(memory, layout) }
    }
}

fn check(memory: *mut u8, bytes: usize) -> *mut u8 {
    if memory.is_null() {
        exit_without_memory(bytes);
    }
    memory
}

/// Prints why and exits, without allocating.
#[cold]
fn exit_without_memory(bytes: usize) -> ! {
    let mut digits = [b'0'; 20];
    let mut first = digits.len() - 1;
    let mut left = bytes;
    while left > 0 {
        digits[first] = b'0' + u8::try_from(left % 10).unwrap_or(0);
        left /= 10;
        first = first.saturating_sub(1);
    }
    let begin = digits.iter().position(|digit| *digit != b'0').unwrap_or(19);
    let parts: [&[u8]; 3] = [
        b"maree-db-server: there is no memory for ",
        &digits[begin..],
        b" bytes: this process ends. Give the node more (MemoryMax, ulimit -d), or lower storage.cache_bytes\n",
    ];
    let mut stderr = libc::pollfd { fd: libc::STDERR_FILENO, events: libc::POLLOUT, revents: 0 };
    // SAFETY: the kernel writes to the one record that there is.
    let ready = unsafe { libc::poll(&raw mut stderr, 1, 0) };
    // A full pipe that nobody reads must not delay the exit.
    if ready == 1 && stderr.revents & libc::POLLOUT != 0 {
        for part in parts {
            // SAFETY: the kernel reads as many bytes as the slice has.
            unsafe { libc::write(libc::STDERR_FILENO, part.as_ptr().cast(), part.len()) };
        }
    }
    // SAFETY: ends the process, whatever state it is in.
    unsafe { libc::_exit(ExitCode::Failed.code().into()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    const CHILD: &str = "MAREEDB_TEST_MEMORY";

    /// Runs this test as a process that asks for more memory than there can be.
    #[test]
    fn a_process_without_memory_ends_at_once_and_says_why() {
        if std::env::var_os(CHILD).is_some() {
            let layout = Layout::from_size_align(1 << 50, 8).unwrap();
            // SAFETY: the layout has a size.
            let memory = unsafe { std::alloc::alloc(layout) };
            panic!("there is so much: {memory:?}");
        }
        let ended = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "--nocapture"])
            .arg("allocator::tests::a_process_without_memory_ends_at_once_and_says_why")
            .env(CHILD, "1")
            .env("RUST_BACKTRACE", "1")
            .output()
            .unwrap();
        assert_eq!(ended.status.code(), Some(ExitCode::Failed.code().into()));
        let stderr = String::from_utf8_lossy(&ended.stderr).into_owned();
        assert!(stderr.contains("no memory for 1125899906842624 bytes"), "{stderr}");
    }
}
