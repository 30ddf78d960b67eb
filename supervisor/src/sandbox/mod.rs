//! The sandbox of each daemon (docs/sandbox.md). It needs no privileges, and takes what the kernel has.
//!
//! Landlock and the loss of privileges bind one thread and those that it makes. So the supervisor applies them between fork and exec, before
//! the allocator has a thread. The daemon itself installs the filter of system calls, since that forbids exec.

mod calls;
mod paths;

pub use calls::filter_calls;

use mareedb_config::Config;
use mareedb_ipc::{Role, SandboxStatus};
use nix::errno::Errno;
use nix::libc;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;

/// What a node that runs as root needs for a data directory of another user, and for io_uring: CAP_DAC_OVERRIDE, CAP_FOWNER, CAP_IPC_LOCK.
const STORAGE_CAPABILITIES: u32 = 1 << 1 | 1 << 3 | 1 << 14;
/// `_LINUX_CAPABILITY_VERSION_3`
const CAPABILITY_VERSION: u32 = 0x2008_0522;

/// What the sandboxes of a node are made from.
pub struct Sandboxes {
    data_dir: PathBuf,
    reads: Vec<PathBuf>,
}

/// The part of one daemon's sandbox that is entered before exec.
pub struct Sandbox {
    /// `None`: the kernel has no Landlock.
    ruleset: Option<OwnedFd>,
    /// The capabilities that stay, if the supervisor has them.
    capabilities: u32,
}

/// What this kernel gives.
pub fn status(config: &Config) -> SandboxStatus {
    SandboxStatus {
        is_on: config.server.sandbox,
        landlock: paths::landlock_version(),
        has_seccomp: calls::has_seccomp(),
    }
}

impl Sandboxes {
    /// `None`: they are switched off.
    pub fn of(config: &Config) -> Option<Sandboxes> {
        let server = &config.server;
        server.sandbox.then(|| Sandboxes {
            data_dir: PathBuf::from(&server.data_dir),
            reads: server.sandbox_reads.iter().map(PathBuf::from).collect(),
        })
    }

    /// Makes the sandbox for a start of a daemon. Paths are looked up each time: an update of the system may have replaced them.
    pub fn prepare(&self, role: Role, executable: BorrowedFd<'_>) -> io::Result<Sandbox> {
        Ok(Sandbox {
            ruleset: paths::ruleset(self, role, executable)?,
            capabilities: if role == Role::Storage { STORAGE_CAPABILITIES } else { 0 },
        })
    }
}

impl Sandbox {
    /// BOX-1: enters it. Makes only system calls, so that it can be called between fork and exec.
    pub fn enter(&self) -> nix::Result<()> {
        nix::sys::prctl::set_no_new_privs()?;
        let header = [CAPABILITY_VERSION, 0];
        // Effective, permitted and inheritable: of the first 32 capabilities, and of the others.
        let mut sets = [0_u32; 6];
        // SAFETY: both arrays have the size that this version of the calls reads and writes.
        let is_known = unsafe { libc::syscall(libc::SYS_capget, header.as_ptr(), sets.as_mut_ptr()) } == 0;
        // A unit that gives no capabilities may forbid the call.
        if is_known && sets != [0; 6] {
            let kept = sets[1] & self.capabilities;
            let sets = [kept, kept, sets[2] & kept, 0, 0, 0];
            // SAFETY: as above.
            Errno::result(unsafe { libc::syscall(libc::SYS_capset, header.as_ptr(), sets.as_ptr()) })?;
        }
        if let Some(ruleset) = &self.ruleset {
            // SAFETY: a system call without pointers.
            Errno::result(unsafe { libc::syscall(libc::SYS_landlock_restrict_self, ruleset.as_raw_fd(), 0) })?;
        }
        Ok(())
    }
}
