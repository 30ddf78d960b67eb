//! Signal handling for the supervisor, using a descriptor instead of handlers.
//!
//! SIGTERM, SIGINT and SIGHUP are blocked and read through a signalfd. Children start with an empty mask (see
//! [`crate::spawn`]).

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

/// The action that a signal requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// SIGTERM or SIGINT.
    Stop,
    /// SIGHUP.
    Reload,
}

/// The blocked signals of this process, to be read as requests.
pub struct Signals {
    fd: SignalFd,
}

impl Signals {
    /// Blocks the signals and opens the signalfd. Also resets SIGCHLD to its default disposition, because if the parent
    /// ignored it, the kernel would reap the daemons before the supervisor saw their exit status.
    pub fn install() -> io::Result<Signals> {
        let mut set = SigSet::empty();
        set.add(Signal::SIGTERM);
        set.add(Signal::SIGINT);
        set.add(Signal::SIGHUP);
        set.thread_block()?;
        let default = SigAction::new(SigHandler::SigDfl, SaFlags::empty(), SigSet::empty());
        // SAFETY: Restoring the default disposition installs no handler.
        unsafe { sigaction(Signal::SIGCHLD, &default)? };
        let fd = SignalFd::with_flags(&set, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
        Ok(Signals { fd })
    }

    /// Returns the next pending request, if any.
    pub fn next(&self) -> Option<Request> {
        let info = self.fd.read_signal().ok()??;
        let number = i32::try_from(info.ssi_signo).unwrap_or(0);
        if number == Signal::SIGHUP as i32 { Some(Request::Reload) } else { Some(Request::Stop) }
    }

    /// Sleeps for `duration`, or returns `true` early if a stop is requested. Reload requests are discarded because no
    /// daemon is running yet.
    pub fn pause(&self, duration: Duration) -> bool {
        let timeout = PollTimeout::try_from(duration).unwrap_or(PollTimeout::MAX);
        let mut fds = [PollFd::new(self.fd.as_fd(), PollFlags::POLLIN)];
        // An interrupted or failed poll only shortens the pause; callers check a clock.
        let _ = poll(&mut fds, timeout);
        std::iter::from_fn(|| self.next()).any(|request| request == Request::Stop)
    }
}

impl AsFd for Signals {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}
