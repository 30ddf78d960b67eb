//! Exit codes of the node and its daemons. They are a stable interface, documented in docs/exit-codes.md.

/// The exit code of the supervisor or a daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum ExitCode {
    /// The process stopped on request.
    Done = 0,
    /// A failure that has no more specific code.
    Failed = 1,
    /// The command-line arguments are invalid.
    Usage = 64,
    /// A port, address or certificate is unavailable.
    Unavailable = 69,
    /// An internal invariant was violated.
    Internal = 70,
    /// The system does not provide io_uring or enough tasks for the configuration.
    OsUnfit = 71,
    /// The data directory cannot be created.
    CannotCreate = 73,
    /// Files cannot be created, read or written.
    Io = 74,
    /// The data directory is in use by another node.
    Locked = 75,
    /// A ring contains data that a correct peer would never write.
    LinkCorrupt = 76,
    /// The process has insufficient permissions.
    NoPermission = 77,
    /// The configuration is invalid.
    Config = 78,
    /// A daemon crashed repeatedly.
    CrashLoop = 80,
    /// The log is damaged.
    LogDamaged = 81,
    /// The state machine's files are damaged.
    StateDamaged = 82,
    /// A disk read or write failed, so the data on disk may differ from what was written.
    DiskFault = 83,
    /// The data was written by a newer version.
    NewerData = 84,
}

impl ExitCode {
    /// All exit codes in ascending order.
    pub const ALL: [ExitCode; 17] = [
        ExitCode::Done,
        ExitCode::Failed,
        ExitCode::Usage,
        ExitCode::Unavailable,
        ExitCode::Internal,
        ExitCode::OsUnfit,
        ExitCode::CannotCreate,
        ExitCode::Io,
        ExitCode::Locked,
        ExitCode::LinkCorrupt,
        ExitCode::NoPermission,
        ExitCode::Config,
        ExitCode::CrashLoop,
        ExitCode::LogDamaged,
        ExitCode::StateDamaged,
        ExitCode::DiskFault,
        ExitCode::NewerData,
    ];

    /// Returns the numeric code.
    pub fn code(self) -> u8 {
        self as u8
    }

    /// Returns the variant for a numeric code, if there is one.
    pub fn from_code(code: i32) -> Option<ExitCode> {
        Self::ALL.into_iter().find(|exit| i32::from(exit.code()) == code)
    }

    /// Returns whether an operator must intervene because a restart will not help.
    ///
    /// The supervisor gives up on a daemon that exits with such a code twice, and systemd does not restart a node that
    /// exits with one (`RestartPreventExitStatus` in the unit).
    pub fn needs_operator(self) -> bool {
        match self {
            ExitCode::Usage
            | ExitCode::OsUnfit
            | ExitCode::NoPermission
            | ExitCode::Config
            | ExitCode::LogDamaged
            | ExitCode::StateDamaged
            | ExitCode::DiskFault
            | ExitCode::NewerData => true,
            ExitCode::Done
            | ExitCode::Failed
            | ExitCode::Unavailable
            | ExitCode::Internal
            | ExitCode::CannotCreate
            | ExitCode::Io
            | ExitCode::Locked
            | ExitCode::LinkCorrupt
            | ExitCode::CrashLoop => false,
        }
    }

    /// Returns a short description of the exit code.
    pub fn meaning(self) -> &'static str {
        match self {
            ExitCode::Done => "stopped on request",
            ExitCode::Failed => "failed; see the log for the cause",
            ExitCode::Usage => "invalid command-line arguments",
            ExitCode::Unavailable => "a port, address or certificate is unavailable",
            ExitCode::Internal => "internal error: an invariant was violated",
            ExitCode::OsUnfit => "the system does not provide io_uring or enough tasks for the configuration",
            ExitCode::CannotCreate => "cannot create the data directory",
            ExitCode::Io => "cannot create, read or write files",
            ExitCode::Locked => "the data directory is in use by another node",
            ExitCode::LinkCorrupt => "shared memory between two daemons is corrupt",
            ExitCode::NoPermission => "insufficient permissions",
            ExitCode::Config => "invalid configuration",
            ExitCode::CrashLoop => "a daemon crashed repeatedly",
            ExitCode::LogDamaged => "the log on disk is damaged",
            ExitCode::StateDamaged => "the state machine's files are damaged",
            ExitCode::DiskFault => "a disk read or write failed",
            ExitCode::NewerData => "the data was written by a newer version",
        }
    }

    /// Returns the action that an operator should take.
    pub fn remedy(self) -> &'static str {
        match self {
            ExitCode::Done => "no action is needed",
            ExitCode::Failed => "read the last lines of the journal: journalctl -u mareedb -n 50",
            ExitCode::Usage => "see maree-db-server --help",
            ExitCode::Unavailable => {
                "follow the error message: free the port, correct server.listen_addr or server.advertise_addr, or \
                 install a certificate"
            }
            ExitCode::Internal => {
                "report the bug with the exit reason from the journal; the node restarts automatically"
            }
            ExitCode::OsUnfit => "follow the error message",
            ExitCode::CannotCreate => "check the path and permissions of server.data_dir",
            ExitCode::Io => "check server.data_dir and its file system; the error message has the details",
            ExitCode::Locked => "each node needs its own data directory: stop the other node or change server.data_dir",
            ExitCode::LinkCorrupt => {
                "no action is needed: both daemons restart with new shared memory; report a bug if this recurs"
            }
            ExitCode::NoPermission => {
                "run the server as the owner of server.data_dir; ports below 1024 need CAP_NET_BIND_SERVICE"
            }
            ExitCode::Config => "fix the problems that maree-db-server --check reports",
            ExitCode::CrashLoop => "see docs/runbooks/crash-loop.md",
            ExitCode::LogDamaged => "keep the node stopped and its files as they are: see docs/runbooks/lost-node.md",
            ExitCode::StateDamaged => "keep the node stopped and its files as they are: see docs/runbooks/lost-node.md",
            ExitCode::DiskFault => {
                "check the disk (dmesg, smartctl) and see docs/runbooks/disk-fault.md; the other nodes still have \
                 the data"
            }
            ExitCode::NewerData => "start the version that last ran on this node, or a newer one; the data is intact",
        }
    }
}

impl From<ExitCode> for std::process::ExitCode {
    fn from(exit: ExitCode) -> Self {
        exit.code().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// No remedy may suggest emptying the data directory, because the node could not resume as the same member.
    #[test]
    fn no_remedy_suggests_discarding_data() {
        for exit in ExitCode::ALL {
            let remedy = exit.remedy();
            assert!(!remedy.contains("empty"), "{exit:?}: {remedy}");
        }
        for exit in [ExitCode::LogDamaged, ExitCode::StateDamaged] {
            let remedy = exit.remedy();
            assert!(remedy.contains("files as they are"), "{exit:?}: {remedy}");
        }
    }
}
