//! Fatal errors of a daemon.

use crate::exit::ExitCode;
use crate::ring::RingError;
use crate::status_page::StatusPageWriter;
use std::fmt::Display;

/// An error that makes a daemon exit. The main thread reports it on the status page.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// A ring operation failed.
    #[error(transparent)]
    Ring(#[from] RingError),
    /// Any other failure, with the exit code that classifies it.
    #[error("{1}")]
    Failed(ExitCode, String),
}

impl DaemonError {
    /// Returns a closure for `map_err` that attaches `exit` to an error.
    pub fn with<E: Display>(exit: ExitCode) -> impl Fn(E) -> DaemonError {
        move |error| DaemonError::Failed(exit, error.to_string())
    }

    /// Logs the error, records it as the exit reason on the status page and returns the exit code.
    pub fn report(&self, status_page: &StatusPageWriter) -> ExitCode {
        match self {
            DaemonError::Ring(error) => status_page.report_ring_error(error),
            DaemonError::Failed(exit, reason) => status_page.report_exit(*exit, reason),
        }
    }
}
