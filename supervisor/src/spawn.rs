//! Starts the daemons as child processes.
//!
//! **Invariants.**
//! - SUP-2: a daemon never outlives its supervisor. PDEATHSIG kills it when the supervisor's *main thread* ends, so daemons are
//!   started from there only; the window before the child has asked for that signal is closed by comparing getppid with the pid
//!   that forked it. exec takes the signal away when the executable has capabilities, so that the daemon does both again.
//! - A daemon is the same version as its supervisor: what is executed is a descriptor of the supervisor's own executable that was
//!   opened at the start, not a path that an upgrade may have replaced since.
//! - A daemon inherits stdio and what its inheritance names; every other descriptor is close-on-exec.
//! - Each daemon leads a process group of its own, so that Ctrl-C in a terminal reaches the supervisor alone.

use crate::notify::VARIABLES;
use crate::sandbox::{Sandbox, Sandboxes};
use mareedb_ipc::{InheritPlan, Role};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, FdFlag, OFlag, fcntl};
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{SigSet, SigmaskHow, Signal, sigprocmask};
use nix::sys::stat::Mode;
use nix::unistd::{getpid, getppid, gettid};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// Environment variable: the standard library's stack size of new threads.
const STACK: &str = "RUST_MIN_STACK";
/// The daemons' threads use some 50 KiB.
const STACK_BYTES: usize = 512 << 10;

/// The executable of supervisor and daemons, held open.
pub struct Executable {
    fd: OwnedFd,
}

impl Executable {
    /// The executable that this process runs.
    pub fn own() -> io::Result<Executable> {
        let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
        let fd = nix::fcntl::open(Path::new("/proc/self/exe"), flags, Mode::empty())?;
        Ok(Executable { fd })
    }
}

/// A running process of a daemon. Dropping it neither kills nor reaps.
pub struct Process {
    pid: u32,
    pidfd: OwnedFd,
}

/// How a process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitStatus {
    /// By a signal.
    Signal(i32),
    /// With a code.
    Code(i32),
}

impl Process {
    /// This process, as if it had been spawned, for tests that do nothing with it.
    #[cfg(test)]
    pub(crate) fn current() -> io::Result<Process> {
        Ok(Process { pid: std::process::id(), pidfd: std::fs::File::open("/proc/self/stat")?.into() })
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Sends a signal; a process that is gone already is fine.
    pub fn signal(&self, signal: Signal) {
        // SAFETY: a plain system call with a descriptor that we own, no pointers that the kernel would follow (siginfo is null).
        unsafe {
            libc::syscall(
                libc::SYS_pidfd_send_signal,
                self.pidfd.as_raw_fd(),
                signal as libc::c_int,
                std::ptr::null::<libc::siginfo_t>(),
                0u32,
            );
        }
    }

    /// Reaps the process if it has ended; `None`: it runs. Never waits.
    ///
    /// The kernel is asked directly: nix's `waitid` reaps a process that ended by a real-time signal, too, and then fails, since it has no
    /// name for such signals.
    pub fn reap(&self) -> io::Result<Option<ExitStatus>> {
        let pidfd = libc::id_t::try_from(self.pidfd.as_raw_fd()).map_err(io::Error::other)?;
        let flags = libc::WEXITED | libc::WNOHANG;
        // SAFETY: siginfo_t is plain data, of which zeros are a value, and the kernel writes no more than one.
        let (info, failed) = unsafe {
            let mut info: libc::siginfo_t = std::mem::zeroed();
            let failed = libc::waitid(libc::P_PIDFD, pidfd, &raw mut info, flags) != 0;
            (info, failed)
        };
        if failed {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: waitid has filled these in, or left zeros: nobody has ended.
        let (pid, status) = unsafe { (info.si_pid(), info.si_status()) };
        Ok(match info.si_code {
            _ if pid == 0 => None,
            libc::CLD_EXITED => Some(ExitStatus::Code(status)),
            _ => Some(ExitStatus::Signal(status)),
        })
    }

    /// Kills the process and waits until it is gone, which is short. For one that could not be watched.
    pub fn kill_and_reap(self) {
        self.signal(Signal::SIGKILL);
        let mut fds = [PollFd::new(self.pidfd.as_fd(), PollFlags::POLLIN)];
        while poll(&mut fds, PollTimeout::NONE) == Err(Errno::EINTR) {}
        let _ = self.reap();
    }
}

impl AsFd for Process {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.pidfd.as_fd()
    }
}

/// Starts `role`.
///
/// # Panics
/// If this is not the main thread (SUP-2).
pub fn spawn(
    executable: &Executable,
    role: Role,
    inherit: InheritPlan,
    extra: &[(&str, RawFd)],
    sandboxes: Option<&Sandboxes>,
) -> io::Result<Process> {
    assert_eq!(gettid(), getpid(), "SUP-2: daemons are started by the main thread");
    let supervisor = getpid();
    let sandbox = sandboxes.map(|all| all.prepare(role, executable.fd.as_fd())).transpose()?;
    let mut fds = inherit.fds;
    fds.extend(extra.iter().map(|(_, fd)| *fd));
    let mut command = Command::new(format!("/proc/self/fd/{}", executable.fd.as_raw_fd()));
    command
        .arg0(format!("maree-db-server: {role}"))
        .env(inherit.env.0, inherit.env.1)
        .stdin(Stdio::null())
        .process_group(0);
    for (name, fd) in extra {
        command.env(name, fd.to_string());
    }
    for name in VARIABLES {
        command.env_remove(name);
    }
    // Where memory is limited by what a process could use (ulimit -d, strict overcommit), stacks count as a whole.
    if std::env::var_os(STACK).is_none() {
        command.env(STACK, STACK_BYTES.to_string());
    }
    // SAFETY: between fork and exec only system calls are made: prctl, getppid, sigprocmask, fcntl, and those of the sandbox. Nothing allocates or locks; the
    // vector was built before the fork.
    unsafe {
        command.pre_exec(move || {
            set_pdeathsig(Signal::SIGKILL)?;
            if getppid() != supervisor {
                // The supervisor died before the line above, so that the signal never comes.
                return Err(Errno::ESRCH.into());
            }
            // The supervisor reads its signals from a descriptor and blocks them; a mask outlives exec.
            sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None)?;
            for fd in &fds {
                let fd = BorrowedFd::borrow_raw(*fd);
                let flags = FdFlag::from_bits_retain(fcntl(fd, FcntlArg::F_GETFD)?);
                fcntl(fd, FcntlArg::F_SETFD(flags & !FdFlag::FD_CLOEXEC))?;
            }
            Ok(sandbox.as_ref().map_or(Ok(()), Sandbox::enter)?)
        });
    }
    let child = command.spawn()?;
    let pid = child.id();
    match pidfd_open(pid) {
        Ok(pidfd) => Ok(Process { pid, pidfd }),
        Err(error) => {
            // Without a pidfd nobody could watch it, so it must not live. Waiting here is short: it was just killed.
            let mut child = child;
            let _ = child.kill();
            let _ = child.wait();
            Err(error)
        }
    }
}

fn pidfd_open(pid: u32) -> io::Result<OwnedFd> {
    // SAFETY: a plain system call without pointers; the child is ours and not reaped, so the pid cannot name another process.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0u32) };
    let fd = i32::try_from(fd).map_err(io::Error::other)?;
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel has just returned this descriptor (close-on-exec) and nobody else knows it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}
