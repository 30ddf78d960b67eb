//! Threads beside a process's main loop.

use nix::sys::signal::{SigSet, SigmaskHow};
use std::io;

/// Starts a thread that takes no signal. Main loops read theirs from a descriptor, and block them in their own threads only: the kernel would
/// deliver them to this one.
pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    // A thread has its creator's mask from its first instruction on.
    let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let thread = std::thread::Builder::new().name(name.to_owned()).stack_size(512 << 10).spawn(work);
    mask.thread_set_mask()?;
    thread.map(drop)
}
