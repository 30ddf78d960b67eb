//! Errors of a node's start: what, where, why, what to do, and the exit code.

use mareedb_ipc::ExitCode;
use std::fmt;
use std::io;

/// Why a node cannot start. Printed once, where the process ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartFailure {
    /// The exit code that the node ends with.
    pub code: ExitCode,
    /// What was tried, and where: `cannot listen on 10.0.0.1:8080`.
    pub what: String,
    /// Why it failed.
    pub why: String,
    /// What an operator can do.
    pub remedy: String,
}

impl fmt::Display for StartFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}. What to do: {}", self.what, self.why, self.remedy)
    }
}

impl std::error::Error for StartFailure {}

/// How a start ends before any daemon runs.
#[derive(Debug)]
pub enum StartError {
    /// It cannot go on.
    Failed(StartFailure),
    /// A stop was asked for while the start waited.
    Stopped,
}

impl From<StartFailure> for StartError {
    fn from(failure: StartFailure) -> Self {
        StartError::Failed(failure)
    }
}

/// The kernel's description of an error, without Rust's `(os error 98)`.
pub(crate) fn error_text(error: &io::Error) -> String {
    match error.raw_os_error() {
        Some(number) => nix::errno::Errno::from_raw(number).desc().to_owned(),
        None => error.to_string(),
    }
}
