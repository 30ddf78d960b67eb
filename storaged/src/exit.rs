//! The reasons for which storaged exits, and the exit codes that report them to the supervisor.

use crate::disk_error::is_fault;
use crate::log::recover::LogError;
use crate::state::StoreError;
use mareedb_ipc::{ExitCode, RingError};
use std::any::Any;
use std::io;

/// The reason for which a thread makes storaged exit.
#[derive(Debug)]
pub enum ExitReason {
    /// The supervisor requested a graceful stop.
    Stopped,
    /// A ring is corrupt.
    Ring(RingError),
    /// Any other failure, with its exit code and message.
    Failed(ExitCode, String),
}

impl From<RingError> for ExitReason {
    fn from(error: RingError) -> Self {
        ExitReason::Ring(error)
    }
}

impl From<LogError> for ExitReason {
    fn from(error: LogError) -> Self {
        let exit = match &error {
            LogError::Io(error) => exit_code_of(error),
            LogError::Key(_) | LogError::Damaged { .. } => ExitCode::LogDamaged,
            LogError::Newer { .. } => ExitCode::NewerData,
        };
        ExitReason::Failed(exit, error.to_string())
    }
}

impl From<StoreError> for ExitReason {
    fn from(error: StoreError) -> Self {
        let exit = match error {
            StoreError::Io(ref error) => exit_code_of(error),
            StoreError::DurabilityUnknown(_) => ExitCode::Io,
            StoreError::Damaged(_) => ExitCode::StateDamaged,
            StoreError::Newer(_) => ExitCode::NewerData,
            StoreError::NoReplica(_)
            | StoreError::Quarantined(_)
            | StoreError::LogGap { .. }
            | StoreError::Rejected(_) => ExitCode::Internal,
        };
        ExitReason::Failed(exit, error.to_string())
    }
}

impl ExitReason {
    /// Returns the exit reason for a violated invariant.
    pub fn internal(reason: impl Into<String>) -> ExitReason {
        ExitReason::Failed(ExitCode::Internal, reason.into())
    }

    /// Returns the exit reason for a failure to spawn a thread. A restart may succeed.
    pub fn spawn_failed(error: &io::Error) -> ExitReason {
        ExitReason::Failed(
            ExitCode::Failed,
            format!(
                "cannot start a thread: {error}. Raise the process limit (the unit's TasksMax, the container's pids \
                 limit, ulimit -u) or the memory limit (MemoryMax, ulimit -d), whichever was reached, or lower \
                 storage.shards or server.gateway_workers"
            ),
        )
    }

    /// Returns the exit reason for a thread that panicked with `payload`.
    pub fn panicked(thread: &str, payload: &(dyn Any + Send)) -> ExitReason {
        let message = payload
            .downcast_ref::<&str>()
            .copied()
            .or_else(|| payload.downcast_ref::<String>().map(String::as_str))
            .unwrap_or("no message");
        ExitReason::internal(format!("{thread} panicked: {message}"))
    }

    /// Overrides this reason with the disk fault, if there was one. Any other reason, even a graceful stop, is treated
    /// as a consequence of the fault.
    pub(crate) fn after_fault(self, first_fault: Option<&str>) -> ExitReason {
        let Some(fault) = first_fault else {
            return self;
        };
        let reason = match self {
            ExitReason::Failed(ExitCode::DiskFault, _) => return self,
            ExitReason::Failed(_, reason) => format!("{fault}; then {reason}"),
            ExitReason::Ring(error) => format!("{fault}; then {error}"),
            ExitReason::Stopped => format!("{fault} (during shutdown)"),
        };
        ExitReason::Failed(ExitCode::DiskFault, reason)
    }
}

/// Returns the exit code for a fatal I/O error.
pub(crate) fn exit_code_of(error: &io::Error) -> ExitCode {
    if is_fault(error) { ExitCode::DiskFault } else { ExitCode::Io }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::{Disk, StdDisk};
    use crate::log::{Log, LogOptions};

    #[test]
    fn a_corrupt_log_key_is_not_a_disk_fault() {
        let dir = tempfile::tempdir().unwrap();
        let mut disk = StdDisk::open(dir.path()).unwrap();
        disk.key().unwrap();
        disk.create(1, 4096).unwrap();
        std::fs::write(dir.path().join("key"), b"no key").unwrap();
        let options = LogOptions { segment_bytes: 1 << 20, cache_bytes_max: 1 << 20, writer: 1, acknowledged: 0 };
        let error = Log::open(&mut disk, options, &|| ()).err().unwrap();
        let ExitReason::Failed(exit, reason) = ExitReason::from(error) else {
            panic!("expected a failure");
        };
        assert_eq!(exit, ExitCode::LogDamaged, "{reason}");
    }

    #[test]
    fn a_full_disk_and_a_missing_file_are_not_faults() {
        for code in [libc::ENOSPC, libc::ENOENT, libc::EACCES, libc::EDQUOT, libc::EMFILE] {
            let error = io::Error::from_raw_os_error(code);
            assert_eq!(exit_code_of(&error), ExitCode::Io, "{error}");
        }
        for code in [libc::EIO, libc::EROFS, libc::EUCLEAN] {
            let error = io::Error::from_raw_os_error(code);
            assert_eq!(exit_code_of(&error), ExitCode::DiskFault, "{error}");
        }
    }

    /// STO-FAULT
    #[test]
    fn a_disk_fault_overrides_any_exit_reason() {
        let reasons = || {
            [
                ExitReason::Stopped,
                ExitReason::internal("a test"),
                ExitReason::Failed(ExitCode::DiskFault, "EIO".to_owned()),
            ]
        };
        for exit_reason in reasons() {
            let ExitReason::Failed(ExitCode::DiskFault, reason) = exit_reason.after_fault(Some("EIO")) else {
                panic!("expected the disk fault exit code");
            };
            assert!(reason.starts_with("EIO"), "{reason}");
        }
        for exit_reason in reasons() {
            let before = format!("{exit_reason:?}");
            assert_eq!(format!("{:?}", exit_reason.after_fault(None)), before);
        }
    }
}
