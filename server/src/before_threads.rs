//! Kernel set-up that is fast only while the process has a single thread.
//!
//! With several threads, each of these steps waits for an RCU grace period of 10 to 30 ms, which would add to the write
//! pause after a daemon crash. jemalloc starts its background thread before `main`, so this runs even earlier.

use nix::libc;

/// The initial size of the descriptor table. The kernel otherwise doubles it, starting at 64.
const DESCRIPTORS: libc::c_int = 1024;

// Constructors with a priority run before those without one, such as jemalloc's.
#[used]
#[unsafe(link_section = ".init_array.00101")]
static CONSTRUCTOR: extern "C" fn() = prepare;

/// Must not allocate. Failures are ignored, because both steps happen later on demand.
extern "C" fn prepare() {
    // SAFETY: The calls take no pointers, and the descriptor that is closed has just been created.
    unsafe {
        let last = libc::fcntl(libc::STDIN_FILENO, libc::F_DUPFD_CLOEXEC, DESCRIPTORS - 1);
        if last >= 0 {
            libc::close(last);
        }
        // storaged's executor registers for these barriers when it first sleeps.
        libc::syscall(libc::SYS_membarrier, libc::MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED, 0, 0);
    }
}
