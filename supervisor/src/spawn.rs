//! Starts the daemons as child processes.
//!
//! **Invariants.**
//! - SUP-2: A daemon never outlives its supervisor. PDEATHSIG fires when the spawning *thread* exits, so only the main
//!   thread spawns daemons. In case the supervisor dies before the signal is set, the child then compares `getppid`
//!   with the supervisor's pid. The daemon repeats both steps, because exec clears the signal if the executable has
//!   file capabilities.
//! - A daemon has the same version as its supervisor. It is executed through a descriptor of the supervisor's
//!   executable that was opened at startup, because an upgrade may since have replaced the file at that path.
//! - A daemon inherits only stdio and the descriptors listed in its inheritance. All others are close-on-exec.
//! - Each daemon leads its own process group, so Ctrl-C in a terminal reaches only the supervisor.

use crate::notify::VARIABLES;
use crate::sandbox::{Sandbox, Sandboxes};
use mareedb_ipc::{InheritPlan, Role, Topology};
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

/// The environment variable that sets the standard library's stack size for new threads.
const STACK: &str = "RUST_MIN_STACK";
/// Stack size of the daemons' threads, which use about 50 KiB.
const STACK_BYTES: usize = 512 << 10;
/// The environment variable whose options override those that the executable gives to jemalloc.
const ALLOCATOR: &str = "_RJEM_MALLOC_CONF";

/// Returns the number of jemalloc's arenas: one for every two workers or shards, because each costs memory (ADR 17).
fn arenas(topology: &Topology) -> u16 {
    topology.workers.max(topology.shards).div_ceil(2).max(2)
}

/// An open descriptor of the executable that the supervisor and the daemons share.
pub struct Executable {
    fd: OwnedFd,
}

impl Executable {
    /// Opens the executable of the current process.
    pub fn current() -> io::Result<Executable> {
        let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
        let fd = nix::fcntl::open(Path::new("/proc/self/exe"), flags, Mode::empty())?;
        Ok(Executable { fd })
    }
}

/// A handle to a daemon process. Dropping it neither kills nor reaps the process.
pub struct Process {
    pid: u32,
    pidfd: OwnedFd,
}

/// The exit status of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitStatus {
    /// The process was terminated by this signal.
    Signal(i32),
    /// The process exited with this code.
    Code(i32),
}

impl Process {
    /// Returns a placeholder handle to the current process, for tests that never signal or reap it.
    #[cfg(test)]
    pub(crate) fn current() -> io::Result<Process> {
        Ok(Process { pid: std::process::id(), pidfd: std::fs::File::open("/proc/self/stat")?.into() })
    }

    /// Returns the process id.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Sends a signal. Does nothing if the process has already exited.
    pub fn signal(&self, signal: Signal) {
        // SAFETY: `self` owns the descriptor, and the only pointer argument (`siginfo`) is null.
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

    /// Reaps the process without blocking. Returns `None` if it is still running.
    ///
    /// This calls libc directly. For a process killed by a real-time signal, nix's `waitid` would reap the process and
    /// then fail, because it cannot represent such signals.
    pub fn reap(&self) -> io::Result<Option<ExitStatus>> {
        let pidfd = libc::id_t::try_from(self.pidfd.as_raw_fd()).map_err(io::Error::other)?;
        let flags = libc::WEXITED | libc::WNOHANG;
        // SAFETY: An all-zero `siginfo_t` is valid, and the kernel writes at most one.
        let (info, failed) = unsafe {
            let mut info: libc::siginfo_t = std::mem::zeroed();
            let failed = libc::waitid(libc::P_PIDFD, pidfd, &raw mut info, flags) != 0;
            (info, failed)
        };
        if failed {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: `waitid` has set these fields, or left them zero if the process has not exited.
        let (pid, status) = unsafe { (info.si_pid(), info.si_status()) };
        Ok(match info.si_code {
            _ if pid == 0 => None,
            libc::CLD_EXITED => Some(ExitStatus::Code(status)),
            _ => Some(ExitStatus::Signal(status)),
        })
    }

    /// Kills the process and blocks briefly until it has exited. Used for a process that cannot be monitored.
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

/// Spawns the daemon for `role`.
///
/// # Panics
/// Panics if not called on the main thread (SUP-2).
pub fn spawn(
    executable: &Executable,
    role: Role,
    inherit: InheritPlan,
    topology: &Topology,
    extra: &[(&str, RawFd)],
    sandboxes: Option<&Sandboxes>,
) -> io::Result<Process> {
    assert_eq!(gettid(), getpid(), "SUP-2: daemons must be started by the main thread");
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
    // Limits on virtual memory (`ulimit -d`, strict overcommit) count the full size of every stack.
    if std::env::var_os(STACK).is_none() {
        command.env(STACK, STACK_BYTES.to_string());
    }
    if std::env::var_os(ALLOCATOR).is_none() {
        command.env(ALLOCATOR, format!("narenas:{}", arenas(topology)));
    }
    // SAFETY: Between fork and exec, the closure makes only system calls: prctl, getppid, sigprocmask, fcntl and those
    // of the sandbox. It neither allocates nor locks, and `fds` was built before the fork.
    unsafe {
        command.pre_exec(move || {
            set_pdeathsig(Signal::SIGKILL)?;
            if getppid() != supervisor {
                // The supervisor died before the parent-death signal was set, so the signal will never arrive.
                return Err(Errno::ESRCH.into());
            }
            // Unblock the signals that the supervisor reads through its signalfd, because the mask survives exec.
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
            // The child cannot be monitored without a pidfd, so kill it. The wait after SIGKILL is brief.
            let mut child = child;
            let _ = child.kill();
            let _ = child.wait();
            Err(error)
        }
    }
}

fn pidfd_open(pid: u32) -> io::Result<OwnedFd> {
    // SAFETY: The system call takes no pointers. The child has not been reaped, so its pid cannot have been reused.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0u32) };
    let fd = i32::try_from(fd).map_err(io::Error::other)?;
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: The kernel has just returned this close-on-exec descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}
