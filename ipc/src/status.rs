//! The records stored on status pages.

use crate::topology::{LinkId, Role};
use crate::wire::{GroupId, RandomId};
use serde::{Deserialize, Serialize};

/// State of a daemon, as the supervisor sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DaemonState {
    /// The daemon is running and sending heartbeats.
    Running,
    /// The daemon has exited or is being killed, and will be restarted.
    Restarting,
    /// The daemon is being killed because its heartbeat timed out.
    Hung,
    /// The daemon has exited and the node is shutting down.
    Failed,
}

/// The supervisor's view of a daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DaemonStatus {
    /// The daemon's role.
    pub role: Role,
    /// The daemon's lifecycle state.
    pub state: DaemonState,
    /// The process id, or 0 if the daemon is not running.
    pub pid: u32,
    /// Number of times this supervisor has started the daemon.
    pub starts: u64,
    /// Start time of the current or most recent run.
    pub started_unix_ms: u64,
    /// Number of starts after the first.
    pub restarts: u64,
    /// Resident memory, or 0 if not yet measured.
    pub rss_bytes: u64,
    /// Recent CPU usage of the busiest thread, in thousandths of a core.
    pub busiest_thread: u32,
    /// Recent CPU usage by thread name, in thousandths of a core.
    pub threads: Vec<(String, u32)>,
    /// Time since the last heartbeat.
    pub heartbeat_age_ms: u64,
    /// The daemon's most recent exit, if any.
    pub last_exit: Option<LastExit>,
}

/// Details of a daemon's exit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastExit {
    /// The time at which the supervisor observed the exit.
    pub at_unix_ms: u64,
    /// The signal that terminated the daemon, if any.
    pub signal: Option<i32>,
    /// The daemon's exit code, if any.
    pub code: Option<i32>,
    /// A human-readable summary of the signal or code, the supervisor's action and the exit reason.
    pub reason: String,
}

/// Node-wide status published by the supervisor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Random id of the supervisor's run.
    pub start: RandomId,
    /// Process id of the supervisor.
    pub pid: u32,
    /// Start time of the supervisor.
    pub started_unix_ms: u64,
    /// Version of the executable.
    pub version: String,
    /// The reason why the log does not use io_uring, if the node chose the I/O backend automatically.
    pub without_io_uring: Option<String>,
    /// The daemons' sandboxes.
    pub sandbox: SandboxStatus,
    /// Whether the data directory is on a dm-crypt device.
    pub is_encrypted: bool,
}

/// The sandboxing mechanisms that are available for the daemons.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxStatus {
    /// The value of `server.sandbox`.
    pub is_on: bool,
    /// The kernel's Landlock ABI version, or 0 if Landlock is unavailable.
    pub landlock: u32,
    /// Whether the kernel supports seccomp filters.
    pub has_seccomp: bool,
}

impl SandboxStatus {
    /// Describes the access that the sandbox fails to restrict, or returns `None` if there is no significant gap.
    pub fn gap(self) -> Option<&'static str> {
        Some(match self {
            SandboxStatus { is_on: false, .. } => "the daemons run without sandboxes: server.sandbox is off",
            SandboxStatus { has_seccomp: false, landlock: 0, .. } => {
                "the daemons run without sandboxes: neither Landlock nor seccomp is available"
            }
            SandboxStatus { has_seccomp: false, .. } => {
                "each daemon can make any system call: seccomp is not available"
            }
            SandboxStatus { landlock: 0, .. } => {
                "each daemon can open all files of the node's user: Landlock is not available"
            }
            SandboxStatus { landlock: 1, .. } => {
                "storaged can open all files of the node's user: restricting it with Landlock requires Linux 5.19 \
                 or later"
            }
            SandboxStatus { landlock: ..4, .. } => {
                "storaged can reach the network through io_uring: blocking TCP \
                 with Landlock requires Linux 6.7 or later"
            }
            _ => return None,
        })
    }
}

/// A hash of a replica's state, used to compare replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupDigest {
    /// The replica's group.
    pub group: GroupId,
    /// Index of the last entry applied to the hashed state.
    pub applied_index: u64,
    /// The hash in hexadecimal.
    pub digest: String,
}

/// The size of this node's replica of the etcd key space, and the limits that apply to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcdUsage {
    /// The current revision.
    pub revision: u64,
    /// The oldest revision that can be read, or 0 if nothing has been compacted.
    pub compact_revision: u64,
    /// Size of the current keys and values.
    pub data_bytes: u64,
    /// Size of the replica's files, including old versions.
    pub disk_bytes: u64,
    /// The quota in the group's log, or 0 if there is none.
    pub quota_bytes: u64,
    /// The history retention in the group's log, or 0 if only clients compact.
    pub history_ms: u64,
    /// Number of leases.
    pub leases: u64,
    /// Whether a restore or an import is unfinished.
    pub is_restoring: bool,
}

/// The acknowledged end of a shard's log. A later run that recovers less than this has lost data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEnd {
    /// The shard index.
    pub shard: u16,
    /// The last durable log batch.
    pub batch: u64,
}

/// A daemon's report of a link that it cannot use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorruptLink {
    /// The link whose ring is corrupt.
    pub link: LinkId,
    /// The process that wrote the invalid data.
    pub blame: Role,
    /// A description of the corruption.
    pub message: String,
}

/// The space usage of a ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkUsage {
    /// Identifies the ring.
    pub link: LinkId,
    /// The ring's capacity in bytes.
    pub capacity: u64,
    /// Bytes that have been published but not released.
    pub used: u64,
}
