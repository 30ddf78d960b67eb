//! The process between `lock` and its command.
//!
//! LOCK-1: if `lock` is killed, its lease keeps the next holder waiting for the TTL, and this process kills the command
//! with all its descendants meanwhile. The kernel's signal for a parent's death would reach only the command itself. A
//! separate process group would take the terminal from the command, and a descendant could leave it.

use crate::failure::{Exit, Failure};
use crate::process::{Signals, exit_code, kill_all, signal_on_parent_death};
use clap::Args;
use mareedb_planted::planted;
use nix::sys::prctl;
use nix::sys::signal::Signal;
use std::ffi::{CStr, OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::{CommandExt, parent_id};
use std::path::Path;
use std::process::Command;
use tokio::signal::unix::{SignalKind, signal};

/// The name of the subcommand and of the process. `pkill maree-db-cli` must not match it.
const NAME: &CStr = c"lock-guard";

/// Runs a command, and kills its processes if the parent dies.
#[derive(Args)]
pub struct Guard {
    /// The ID of the process that holds the lock.
    parent: u32,
    /// The command to run.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl Guard {
    /// Returns a command that runs `command` under a guard.
    pub(super) fn around(command: &[OsString]) -> Command {
        // This path stays valid if an upgrade replaces the executable while `lock` waits.
        let own = Some(OsString::from("/proc/self/exe")).filter(|it| Path::new(it).exists());
        let mut guard = Command::new(own.or_else(|| std::env::args_os().next()).unwrap_or_default());
        let name = OsStr::from_bytes(NAME.to_bytes());
        guard.arg0(name).arg(name).arg(std::process::id().to_string()).arg("--").args(command);
        guard
    }

    pub async fn run(self) -> Result<Exit, Failure> {
        let name = self.command[0].to_string_lossy();
        let failed = |error: std::io::Error| Failure::cannot_run(&name, &error);
        let mut signals = Signals::new().map_err(Failure::signals)?;
        // SIGCHLD has a handler anyway, so the command inherits the same ignored signals as without a guard.
        let mut changes = signal(SignalKind::child()).map_err(Failure::signals)?;
        prctl::set_name(NAME)
            .and_then(|()| prctl::set_child_subreaper(true))
            .and_then(|()| prctl::set_pdeathsig(Signal::SIGCHLD))
            .map_err(|error| failed(error.into()))?;
        if parent_id() != self.parent {
            return Ok(Exit::LockLost);
        }
        let mut command = Command::new(&self.command[0]);
        let mut child =
            signal_on_parent_death(command.args(&self.command[1..]), Signal::SIGKILL).spawn().map_err(failed)?;
        // The command stays in the terminal's process group. Signals for that group must not reach this process.
        nix::unistd::setsid().map_err(|error| failed(error.into()))?;
        let orphaned = async {
            while parent_id() == self.parent {
                changes.recv().await;
            }
        };
        let status = tokio::select! {
            biased;
            () = orphaned => None,
            status = signals.wait_for(&mut child) => Some(status.map_err(failed)?),
        };
        match status.map(exit_code).filter(|_| parent_id() == self.parent) {
            Some(0) => Ok(Exit::Success),
            Some(code) => Err(Failure::Command(code, String::new())),
            None => {
                planted!(LockLeavesChildren => return Ok(Exit::LockLost));
                kill_all(&mut child);
                Ok(Exit::LockLost)
            }
        }
    }
}
