//! The reasons for which storaged exits, and the exit codes that report them to the supervisor.

use crate::disk_error::is_fault;
use crate::log::recover::LogError;
use crate::state::StoreError;
use mareedb_ipc::{ExitCode, RingError};
use std::any::Any;
use std::io;

/// The reason for which a thread makes storaged exit.
#[derive(Debug)]
pub enum Ended {
    /// The supervisor requested a graceful stop.
    Stopped,
    /// A ring is corrupt.
    Ring(RingError),
    /// Any other failure, with its exit code and message.
    Failed(ExitCode, String),
}

impl From<RingError> for Ended {
    fn from(error: RingError) -> Self {
        Ended::Ring(error)
    }
}

impl From<LogError> for Ended {
    fn from(error: LogError) -> Self {
        let exit = match &error {
            LogError::Io(error) => exit_code_of(error),
            LogError::Key(_) | LogError::Damaged { .. } => ExitCode::LogDamaged,
            LogError::Newer { .. } => ExitCode::NewerData,
        };
        Ended::Failed(exit, error.to_string())
    }
}

impl From<StoreError> for Ended {
    fn from(error: StoreError) -> Self {
        let exit = match error {
            StoreError::Io(ref error) => exit_code_of(error),
            StoreError::Unsettled(_) => ExitCode::Io,
            StoreError::Damaged(_) => ExitCode::StateDamaged,
            StoreError::Newer(_) => ExitCode::NewerData,
            StoreError::NoReplica(_)
            | StoreError::Quarantined(_)
            | StoreError::Hole { .. }
            | StoreError::Refused(_) => ExitCode::Internal,
        };
        Ended::Failed(exit, error.to_string())
    }
}

impl Ended {
    /// Returns the exit reason for a violated invariant.
    pub fn broken(why: impl Into<String>) -> Ended {
        Ended::Failed(ExitCode::Internal, why.into())
    }

    /// Returns the exit reason for a failure to spawn a thread. A restart may succeed.
    pub fn no_thread(error: &io::Error) -> Ended {
        Ended::Failed(
            ExitCode::Failed,
            format!(
                "cannot start a thread: {error}. Raise the process limit (the unit's TasksMax, the container's pids limit, ulimit -u) or the memory limit (MemoryMax, ulimit -d), whichever was reached"
            ),
        )
    }

    /// Returns the exit reason for a thread that panicked with `payload`.
    pub fn panicked(thread: &str, payload: &(dyn Any + Send)) -> Ended {
        let message = payload
            .downcast_ref::<&str>()
            .copied()
            .or_else(|| payload.downcast_ref::<String>().map(String::as_str))
            .unwrap_or("no message");
        Ended::broken(format!("{thread} panicked: {message}"))
    }

    /// Overrides this reason with the disk fault, if there was one. Any other reason, even a graceful stop, is treated
    /// as a consequence of the fault.
    pub(crate) fn after_fault(self, first_fault: Option<&str>) -> Ended {
        let Some(fault) = first_fault else {
            return self;
        };
        let why = match self {
            Ended::Failed(ExitCode::DiskFault, _) => return self,
            Ended::Failed(_, why) => format!("{fault}; then {why}"),
            Ended::Ring(error) => format!("{fault}; then {error}"),
            Ended::Stopped => format!("{fault} (during shutdown)"),
        };
        Ended::Failed(ExitCode::DiskFault, why)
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
    fn a_damaged_key_of_the_log_is_damage_and_not_the_disks_fault() {
        let dir = tempfile::tempdir().unwrap();
        let mut disk = StdDisk::open(dir.path()).unwrap();
        disk.key().unwrap();
        disk.create(1, 4096).unwrap();
        std::fs::write(dir.path().join("key"), b"no key").unwrap();
        let options = LogOptions { segment_bytes: 1 << 20, cache_bytes_max: 1 << 20, writer: 1, acknowledged: 0 };
        let error = Log::open(&mut disk, options, &|| ()).err().unwrap();
        let Ended::Failed(exit, why) = Ended::from(error) else {
            panic!("expected a failure");
        };
        assert_eq!(exit, ExitCode::LogDamaged, "{why}");
    }

    #[test]
    fn a_full_disk_and_a_missing_file_are_no_fault() {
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
    fn whatever_follows_a_fault_ends_with_its_code() {
        let reasons =
            || [Ended::Stopped, Ended::broken("a test"), Ended::Failed(ExitCode::DiskFault, "EIO".to_owned())];
        for ended in reasons() {
            let Ended::Failed(ExitCode::DiskFault, why) = ended.after_fault(Some("EIO")) else {
                panic!("expected the disk fault exit code");
            };
            assert!(why.starts_with("EIO"), "{why}");
        }
        for ended in reasons() {
            let before = format!("{ended:?}");
            assert_eq!(format!("{:?}", ended.after_fault(None)), before);
        }
    }
}
