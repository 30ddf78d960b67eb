//! Startup errors, each with a cause, a remedy and an exit code.

use mareedb_ipc::ExitCode;
use std::fmt;
use std::io;

/// An error that prevents the node from starting. It is printed once, just before the process exits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartFailure {
    /// The node's exit code.
    pub code: ExitCode,
    /// The operation that failed, such as `cannot listen on 10.0.0.1:8080`.
    pub message: String,
    /// The cause of the failure.
    pub reason: String,
    /// Instructions for the operator.
    pub remedy: String,
}

impl fmt::Display for StartFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}. What to do: {}", self.message, self.reason, self.remedy)
    }
}

impl std::error::Error for StartFailure {}

/// The reason why startup was aborted before any daemon was spawned.
#[derive(Debug)]
pub enum StartError {
    /// A startup step failed.
    Failed(StartFailure),
    /// A stop was requested while startup was waiting.
    Stopped,
}

impl From<StartFailure> for StartError {
    fn from(failure: StartFailure) -> Self {
        StartError::Failed(failure)
    }
}

/// Returns the system's description of an error, without a suffix such as `(os error 98)`.
pub(crate) fn error_text(error: &io::Error) -> String {
    match error.raw_os_error() {
        Some(number) => nix::errno::Errno::from_raw(number).desc().to_owned(),
        None => error.to_string(),
    }
}
