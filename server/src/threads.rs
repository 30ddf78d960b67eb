//! Background threads that run alongside a process's main loop.

use nix::sys::signal::{SigSet, SigmaskHow};
use std::io;

/// Spawns a thread with all signals blocked. Main loops read signals from a descriptor and block them only on their own
/// threads, so the kernel would otherwise deliver them to the new thread.
pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    // The new thread inherits this mask, so its signals are blocked from its first instruction.
    let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let thread = std::thread::Builder::new().name(name.to_owned()).stack_size(512 << 10).spawn(work);
    mask.thread_set_mask()?;
    thread.map(drop)
}
