//! Records on the status boards.

use crate::topology::{LinkId, Role};
use crate::wire::{GroupId, RandomId};
use serde::{Deserialize, Serialize};

/// State of a daemon, as the supervisor sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DaemonState {
    /// It runs and beats.
    Running,
    /// It has ended, or is being killed, and will be started again.
    Restarting,
    /// It is being killed, since it had no heartbeat for too long.
    Hung,
    /// It has ended, and the node shuts down.
    Failed,
}

/// A daemon, as the supervisor sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DaemonStatus {
    /// The daemon's role.
    pub role: Role,
    /// Whether it runs, and beats.
    pub state: DaemonState,
    /// Process id; 0 while it does not run.
    pub pid: u32,
    /// Number of its starts under this supervisor.
    pub starts: u64,
    /// Start of its current run, or of the last one.
    pub started_unix_ms: u64,
    /// Number of its starts but the first.
    pub restarts: u64,
    /// Resident memory; 0 until it is measured.
    pub rss_bytes: u64,
    /// Share of a processor that its busiest thread used lately, in thousandths.
    pub busiest_thread: u32,
    /// Time since its last heartbeat.
    pub heartbeat_age_ms: u64,
    /// How its last run ended; `None`: none has.
    pub last_exit: Option<LastExit>,
}

/// How a daemon ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastExit {
    /// When the supervisor saw it.
    pub at_unix_ms: u64,
    /// The signal that ended it.
    pub signal: Option<i32>,
    /// The exit code that it gave.
    pub code: Option<i32>,
    /// For people: the signal or code, what the supervisor did, and the exit reason.
    pub reason: String,
}

/// What the supervisor says of the node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Random id of the supervisor's run.
    pub start: RandomId,
    /// Process id of the supervisor.
    pub pid: u32,
    /// Start of the supervisor.
    pub started_unix_ms: u64,
    /// Version of the executable.
    pub version: String,
    /// Why the log is not written over io_uring, if that was left to the node.
    pub without_io_uring: Option<String>,
    /// The daemons' sandboxes.
    pub sandbox: SandboxStatus,
    /// Whether the data directory is on a device of dm-crypt.
    pub is_encrypted: bool,
}

/// What the daemons' sandboxes are made of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxStatus {
    /// `server.sandbox`
    pub is_on: bool,
    /// The kernel's version of Landlock; 0: it has none.
    pub landlock: u32,
    /// Whether the kernel filters system calls.
    pub has_seccomp: bool,
}

impl SandboxStatus {
    /// What they do not close, for people; `None`: nothing that matters.
    pub fn gap(self) -> Option<&'static str> {
        Some(match self {
            SandboxStatus { is_on: false, .. } => "the daemons run without sandboxes: server.sandbox is off",
            SandboxStatus { has_seccomp: false, landlock: 0, .. } => {
                "the daemons run without sandboxes: there is no Landlock and no seccomp here"
            }
            SandboxStatus { has_seccomp: false, .. } => {
                "each daemon can make any system call: there is no seccomp here"
            }
            SandboxStatus { landlock: 0, .. } => {
                "each daemon can open all files of the node's user: there is no Landlock here"
            }
            SandboxStatus { landlock: 1, .. } => {
                "storaged can open all files of the node's user: Landlock suits it from Linux 5.19 on"
            }
            SandboxStatus { landlock: ..4, .. } => {
                "storaged can reach the network through io_uring: Landlock closes TCP from Linux 6.7 on"
            }
            _ => return None,
        })
    }
}

/// A hash over a replica's state, to compare replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupDigest {
    /// The replica's group.
    pub group: GroupId,
    /// Index of the last entry applied to that state.
    pub applied_index: u64,
    /// The hash in hexadecimal.
    pub digest: String,
}

/// How far a shard's log was acknowledged. A later run that recovers less has lost something.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEnd {
    /// Number of the shard.
    pub shard: u16,
    /// The last durable log batch.
    pub batch: u64,
}

/// A daemon's report of a link that it cannot use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorruptLink {
    /// The link whose ring is corrupt.
    pub link: LinkId,
    /// Who wrote the bad word.
    pub blame: Role,
    /// What was found.
    pub what: String,
}

/// How full a ring is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkUsage {
    /// The link of the ring.
    pub link: LinkId,
    /// Bytes of records that the ring holds.
    pub capacity: u64,
    /// Bytes that are published and not released.
    pub used: u64,
}
