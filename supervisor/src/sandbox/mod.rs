//! The daemons' sandboxes (see docs/sandbox.md). They need no privileges and use whichever features the kernel
//! supports.
//!
//! Landlock and dropped privileges affect only the calling thread and its descendants. The supervisor therefore applies
//! them between fork and exec, before the allocator starts its thread. The daemon installs the seccomp filter itself,
//! because the filter forbids exec.

mod paths;
mod syscalls;

pub use syscalls::filter_syscalls;

use mareedb_config::Config;
use mareedb_ipc::{Role, SandboxStatus};
use mareedb_planted::planted;
use nix::errno::Errno;
use nix::libc;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;

/// The capabilities that storaged needs when it runs as root, for io_uring and for a data directory owned by another
/// user: CAP_DAC_OVERRIDE, CAP_FOWNER and CAP_IPC_LOCK.
const STORAGE_CAPABILITIES: u32 = 1 << 1 | 1 << 3 | 1 << 14;
/// `_LINUX_CAPABILITY_VERSION_3`
const CAPABILITY_VERSION: u32 = 0x2008_0522;

/// The settings from which a node's sandboxes are built.
pub struct Sandboxes {
    data_dir: PathBuf,
    reads: Vec<PathBuf>,
}

/// The part of one daemon's sandbox that is entered before exec.
pub struct Sandbox {
    /// The Landlock ruleset, or `None` if Landlock is unavailable.
    ruleset: Option<OwnedFd>,
    /// The capabilities to retain, if the supervisor has them.
    capabilities: u32,
}

/// Returns whether sandboxing is enabled and which features the kernel supports.
pub fn status(config: &Config) -> SandboxStatus {
    SandboxStatus {
        is_on: config.server.sandbox,
        landlock: paths::landlock_version(),
        has_seccomp: syscalls::has_seccomp(),
    }
}

impl Sandboxes {
    /// Returns the sandbox settings, or `None` if sandboxing is disabled.
    pub fn from_config(config: &Config) -> Option<Sandboxes> {
        let server = &config.server;
        server.sandbox.then(|| Sandboxes {
            data_dir: PathBuf::from(&server.data_dir),
            reads: server.sandbox_reads.iter().map(PathBuf::from).collect(),
        })
    }

    /// Builds the sandbox for one start of a daemon. Paths are resolved every time, because a system update may have
    /// replaced them.
    pub fn prepare(&self, role: Role, executable: BorrowedFd<'_>) -> io::Result<Sandbox> {
        let ruleset = paths::ruleset(self, role, executable)?;
        planted!(PathsUnrestricted => let ruleset = None);
        Ok(Sandbox { ruleset, capabilities: if role == Role::Storage { STORAGE_CAPABILITIES } else { 0 } })
    }
}

impl Sandbox {
    /// Enters the sandbox (BOX-1). This makes only system calls, so it is safe between fork and exec.
    pub fn enter(&self) -> nix::Result<()> {
        nix::sys::prctl::set_no_new_privs()?;
        let header = [CAPABILITY_VERSION, 0];
        // These are the effective, permitted and inheritable sets of the first 32 capabilities, followed by those of
        // the rest.
        let mut sets = [0_u32; 6];
        // SAFETY: Both arrays have the sizes that this version of the capability API requires.
        let is_known = unsafe { libc::syscall(libc::SYS_capget, header.as_ptr(), sets.as_mut_ptr()) } == 0;
        // A systemd unit that grants no capabilities may forbid the call.
        if is_known && sets != [0; 6] {
            let retained = sets[1] & self.capabilities;
            let sets = [retained, retained, sets[2] & retained, 0, 0, 0];
            // SAFETY: Both arrays have the sizes that this version of the capability API requires.
            Errno::result(unsafe { libc::syscall(libc::SYS_capset, header.as_ptr(), sets.as_ptr()) })?;
        }
        if let Some(ruleset) = &self.ruleset {
            // SAFETY: The system call takes no pointers.
            Errno::result(unsafe { libc::syscall(libc::SYS_landlock_restrict_self, ruleset.as_raw_fd(), 0) })?;
        }
        Ok(())
    }
}
