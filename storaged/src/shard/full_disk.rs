//! Logs operations that are blocked by a full disk.

use std::fmt::Arguments;

/// Tracks whether an operation's last attempt hit a full disk. Only transitions are logged, because the system journal
/// may be on the same disk.
#[derive(Default)]
pub(crate) struct FullDisk(bool);

impl FullDisk {
    /// Records the result of an attempt. `message` describes the operation and its error.
    pub(crate) fn report(&mut self, full: bool, message: Arguments<'_>) {
        if std::mem::replace(&mut self.0, full) == full {
            return;
        }
        if full {
            tracing::error!("{message}; retrying until disk space is available");
        } else {
            tracing::info!("{message}: disk space is available again");
        }
    }
}
