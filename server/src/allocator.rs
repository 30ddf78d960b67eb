//! The global allocator: jemalloc, wrapped to exit the process when memory is exhausted.

use mareedb_ipc::ExitCode;
use nix::libc;
use std::alloc::{GlobalAlloc, Layout};
use tikv_jemallocator::Jemalloc;

/// Zeroed allocations up to this size are overwritten. They are mostly read buffers, which jemalloc would zero by
/// discarding their pages, so that each page faults again.
const OVERWRITTEN_BYTES_MAX: usize = 2 << 20;

/// A jemalloc wrapper that exits immediately when an allocation fails, so that the process is restarted.
///
/// The standard library would first print a backtrace, which allocates and can deadlock on a lock that the thread
/// already holds.
pub struct Allocator;

// SAFETY: Every method delegates to jemalloc and returns its non-null pointers unchanged.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: The caller upholds the same `GlobalAlloc` contract.
        check(unsafe { Jemalloc.alloc(layout) }, layout.size())
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if layout.size() <= OVERWRITTEN_BYTES_MAX {
            // SAFETY: The caller upholds the same `GlobalAlloc` contract, and `alloc` never returns null.
            unsafe {
                let memory = self.alloc(layout);
                memory.write_bytes(0, layout.size());
                return memory;
            }
        }
        // SAFETY: The caller upholds the same `GlobalAlloc` contract.
        check(unsafe { Jemalloc.alloc_zeroed(layout) }, layout.size())
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: The caller upholds the same `GlobalAlloc` contract, and jemalloc allocated `memory`.
        check(unsafe { Jemalloc.realloc(memory, layout, size) }, size)
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: The caller upholds the same `GlobalAlloc` contract, and jemalloc allocated `memory`.
        unsafe { Jemalloc.dealloc(memory, layout) }
    }
}

fn check(memory: *mut u8, bytes: usize) -> *mut u8 {
    if memory.is_null() {
        exit_out_of_memory(bytes);
    }
    memory
}

/// Prints an out-of-memory error and exits, without allocating.
#[cold]
fn exit_out_of_memory(bytes: usize) -> ! {
    let mut digits = [b'0'; 20];
    let mut first = digits.len() - 1;
    let mut remaining = bytes;
    while remaining > 0 {
        digits[first] = b'0' + u8::try_from(remaining % 10).unwrap_or(0);
        remaining /= 10;
        first = first.saturating_sub(1);
    }
    let start = digits.iter().position(|digit| *digit != b'0').unwrap_or(19);
    let parts: [&[u8]; 3] = [
        b"maree-db-server: out of memory: cannot allocate ",
        &digits[start..],
        b" bytes; exiting. Raise the memory limit (MemoryMax, ulimit -d) or lower storage.cache_bytes\n",
    ];
    let mut stderr = libc::pollfd { fd: libc::STDERR_FILENO, events: libc::POLLOUT, revents: 0 };
    // SAFETY: The pointer refers to one valid `pollfd`, and the count is 1.
    let ready = unsafe { libc::poll(&raw mut stderr, 1, 0) };
    // A full stderr pipe must not delay the exit.
    if ready == 1 && stderr.revents & libc::POLLOUT != 0 {
        for part in parts {
            // SAFETY: The pointer and length come from the same slice.
            unsafe { libc::write(libc::STDERR_FILENO, part.as_ptr().cast(), part.len()) };
        }
    }
    // SAFETY: `_exit` can be called in any process state.
    unsafe { libc::_exit(ExitCode::Failed.code().into()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    const CHILD: &str = "MAREEDB_TEST_MEMORY";

    /// Re-runs itself in a child process that attempts an impossibly large allocation.
    #[test]
    fn allocation_failure_exits_with_a_message() {
        if std::env::var_os(CHILD).is_some() {
            let layout = Layout::from_size_align(1 << 50, 8).unwrap();
            // SAFETY: The layout has a non-zero size.
            let memory = unsafe { std::alloc::alloc(layout) };
            panic!("the allocation unexpectedly returned: {memory:?}");
        }
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "--nocapture"])
            .arg("allocator::tests::allocation_failure_exits_with_a_message")
            .env(CHILD, "1")
            .env("RUST_BACKTRACE", "1")
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(ExitCode::Failed.code().into()));
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(stderr.contains("cannot allocate 1125899906842624 bytes"), "{stderr}");
    }
}
