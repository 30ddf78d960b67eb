//! The document of `GET /v1/node`.
//!
//! docs/clients.md names both [`NodeStatus`] and [`FullNodeStatus`]. Nodes send the latter, and new fields go there.
//! The OpenAPI document describes the types whose names start with `Full` without that prefix.

use super::number::Decimal;
use super::schema;
use crate::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The status of the responding node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "NodeStatus")]
#[non_exhaustive]
pub struct FullNodeStatus {
    /// Schema version, currently 1. It increases when the meaning of a field changes.
    #[schemars(with = "schema::SchemaVersion")]
    pub schema_version: u32,
    /// Node name, which is `cluster.node_id` or the host name.
    pub name: String,
    /// Internal node id; null until the cluster is formed.
    pub id: Option<Decimal>,
    /// Id of the data directory, 32 hexadecimal digits; empty until consensusd has reported it.
    pub incarnation: String,
    /// Cluster id as 32 hexadecimal digits; null until the cluster is formed.
    pub cluster_id: Option<String>,
    /// Version of the executable.
    pub version: String,
    /// One of starting, forming, serving, degraded (a daemon is not running) or refused. Later versions may add values.
    #[schemars(with = "crate::values::NodeState")]
    pub state: String,
    /// Time since the supervisor started.
    pub uptime_ms: u64,
    /// The three daemons.
    pub daemons: Vec<FullDaemon>,
    /// The shared-memory rings between the daemons.
    pub links: Vec<Link>,
    /// The node's replicas.
    pub groups: Vec<FullLocalReplica>,
    /// The node's disk.
    pub disk: Disk,
    /// The node's security status.
    #[serde(default)]
    pub security: Option<v1::Security>,
}

/// A daemon of the node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Daemon")]
#[non_exhaustive]
pub struct FullDaemon {
    /// The fields that [`NodeStatus`] has too.
    #[serde(flatten)]
    pub base: Daemon,
    /// The daemon's threads, sorted by name.
    #[serde(default)]
    pub threads: Vec<Thread>,
}

/// The threads of a daemon that have one name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Thread {
    /// Thread name, such as worker-0.
    pub name: String,
    /// Recent CPU usage, in thousandths of a core.
    pub cpu_permille: u32,
}

/// The node's replica of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "LocalReplica")]
#[non_exhaustive]
pub struct FullLocalReplica {
    /// The fields that [`NodeStatus`] has too.
    #[serde(flatten)]
    pub base: LocalReplica,
    /// The storage shard that holds the replica.
    #[serde(default)]
    pub shard: u32,
}

/// The status of the responding node, without the fields that only [`FullNodeStatus`] has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Schema version, currently 1. It increases when the meaning of a field changes.
    pub schema_version: u32,
    /// Node name, which is `cluster.node_id` or the host name.
    pub name: String,
    /// Internal node id; null until the cluster is formed.
    pub id: Option<Decimal>,
    /// Id of the data directory, 32 hexadecimal digits; empty until consensusd has reported it.
    pub incarnation: String,
    /// Cluster id as 32 hexadecimal digits; null until the cluster is formed.
    pub cluster_id: Option<String>,
    /// Version of the executable.
    pub version: String,
    /// One of starting, forming, serving, degraded (a daemon is not running) or refused. Later versions may add values.
    pub state: String,
    /// Time since the supervisor started.
    pub uptime_ms: u64,
    /// The three daemons.
    pub daemons: Vec<Daemon>,
    /// The shared-memory rings between the daemons.
    pub links: Vec<Link>,
    /// The node's replicas.
    pub groups: Vec<LocalReplica>,
    /// The node's disk.
    pub disk: Disk,
    /// The node's security status.
    #[serde(default)]
    pub security: Option<v1::Security>,
}

/// A daemon of the node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Daemon {
    /// Daemon name: gatewayd, consensusd or storaged.
    pub name: String,
    /// One of running, restarting, hung or failed. Later versions may add values.
    #[schemars(with = "crate::values::DaemonState")]
    pub state: String,
    /// Process id; 0 while the daemon is not running.
    pub pid: u32,
    /// Number of times that this supervisor has started the daemon.
    pub epoch: u64,
    /// Time since the daemon last started.
    pub uptime_ms: u64,
    /// Number of times that this supervisor has restarted the daemon.
    pub restarts: u64,
    /// Resident memory.
    pub rss_bytes: u64,
    /// Time since the daemon's last heartbeat.
    pub heartbeat_age_ms: u64,
    /// The daemon's last exit; null if it has never exited.
    pub last_exit: Option<LastExit>,
}

/// Details of a daemon's exit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LastExit {
    /// Time of the exit, in Unix milliseconds.
    pub at_unix_ms: u64,
    /// Signal that terminated the daemon; null if it exited on its own.
    pub signal: Option<i32>,
    /// Exit code; null if a signal terminated the daemon.
    pub code: Option<i32>,
    /// Description of the signal or exit code, the supervisor's action, and the exit reason that the daemon recorded.
    pub reason: String,
}

/// A ring between two daemons. The same pair of daemons has several rings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Link {
    /// The sending daemon.
    pub from: String,
    /// The receiving daemon.
    pub to: String,
    /// Size of the ring.
    pub capacity_bytes: u64,
    /// Bytes written and not yet released.
    pub used_bytes: u64,
}

/// The node's replica of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LocalReplica {
    /// Group id.
    pub id: Decimal,
    /// One of leader, follower, candidate, learner or validator. Later versions may add values.
    pub role: String,
    /// Latest term that the node knows of.
    pub term: Decimal,
    /// Last durable entry; null when there is none.
    pub durable_index: Option<Decimal>,
    /// Last committed entry known; null when there is none.
    pub commit_index: Option<Decimal>,
    /// Last applied entry; null when there is none.
    pub applied_index: Option<Decimal>,
    /// Hash of the replica's state, identical on all replicas at the same applied index. Empty if unknown, and for
    /// groups beyond the node's first 32.
    pub digest: String,
}

/// The node's disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Disk {
    /// Size of the state machines on disk, excluding the log.
    pub data_bytes: u64,
    /// Free bytes of the data directory's file system.
    pub free_bytes: u64,
    /// Median duration of the last 1,024 log writes, in microseconds.
    pub fsync_us_p50: u64,
    /// 99th percentile duration of the last 1,024 log writes, in microseconds.
    pub fsync_us_p99: u64,
    /// I/O backend of the log: `io_uring` or `threads`.
    #[serde(default)]
    pub io: String,
    /// Reason why io_uring is not used although the configuration allows it; null if it is in use or was not requested.
    #[serde(default)]
    pub io_reason: Option<String>,
    /// Whether the disk is a dm-crypt device. Other forms of encryption are not detected.
    #[serde(default)]
    pub encrypted: bool,
}

impl From<&v1::NodeStatusResponse> for FullNodeStatus {
    fn from(status: &v1::NodeStatusResponse) -> Self {
        FullNodeStatus {
            schema_version: status.schema_version,
            name: status.name.clone(),
            id: status.id.map(Decimal),
            incarnation: status.incarnation.clone(),
            cluster_id: status.cluster_id.clone(),
            version: status.version.clone(),
            state: status.state.clone(),
            uptime_ms: status.uptime_ms,
            daemons: status.daemons.iter().map(FullDaemon::from).collect(),
            links: status.links.iter().map(Link::from).collect(),
            groups: status.groups.iter().map(FullLocalReplica::from).collect(),
            disk: status.disk.as_ref().map(Disk::from).unwrap_or_default(),
            security: status.security.clone(),
        }
    }
}

impl From<&v1::Daemon> for FullDaemon {
    fn from(daemon: &v1::Daemon) -> Self {
        let thread = |it: &v1::Thread| Thread { name: it.name.clone(), cpu_permille: it.cpu_permille };
        FullDaemon { base: daemon.into(), threads: daemon.threads.iter().map(thread).collect() }
    }
}

impl From<&v1::LocalReplica> for FullLocalReplica {
    fn from(replica: &v1::LocalReplica) -> Self {
        FullLocalReplica { base: replica.into(), shard: replica.shard }
    }
}

impl From<&v1::NodeStatusResponse> for NodeStatus {
    fn from(status: &v1::NodeStatusResponse) -> Self {
        NodeStatus {
            schema_version: status.schema_version,
            name: status.name.clone(),
            id: status.id.map(Decimal),
            incarnation: status.incarnation.clone(),
            cluster_id: status.cluster_id.clone(),
            version: status.version.clone(),
            state: status.state.clone(),
            uptime_ms: status.uptime_ms,
            daemons: status.daemons.iter().map(Daemon::from).collect(),
            links: status.links.iter().map(Link::from).collect(),
            groups: status.groups.iter().map(LocalReplica::from).collect(),
            disk: status.disk.as_ref().map(Disk::from).unwrap_or_default(),
            security: status.security.clone(),
        }
    }
}

impl From<&v1::Daemon> for Daemon {
    fn from(daemon: &v1::Daemon) -> Self {
        Daemon {
            name: daemon.name.clone(),
            state: daemon.state.clone(),
            pid: daemon.pid,
            epoch: daemon.epoch,
            uptime_ms: daemon.uptime_ms,
            restarts: daemon.restarts,
            rss_bytes: daemon.rss_bytes,
            heartbeat_age_ms: daemon.heartbeat_age_ms,
            last_exit: daemon.last_exit.as_ref().map(|exit| LastExit {
                at_unix_ms: exit.at_unix_ms,
                signal: exit.signal,
                code: exit.code,
                reason: exit.reason.clone(),
            }),
        }
    }
}

impl From<&v1::Link> for Link {
    fn from(link: &v1::Link) -> Self {
        Link {
            from: link.from.clone(),
            to: link.to.clone(),
            capacity_bytes: link.capacity_bytes,
            used_bytes: link.used_bytes,
        }
    }
}

impl From<&v1::LocalReplica> for LocalReplica {
    fn from(replica: &v1::LocalReplica) -> Self {
        LocalReplica {
            id: Decimal(replica.id),
            role: replica.role.clone(),
            term: Decimal(replica.term),
            durable_index: replica.durable_index.map(Decimal),
            commit_index: replica.commit_index.map(Decimal),
            applied_index: replica.applied_index.map(Decimal),
            digest: replica.digest.clone(),
        }
    }
}

impl From<&v1::Disk> for Disk {
    fn from(disk: &v1::Disk) -> Self {
        Disk {
            data_bytes: disk.data_bytes,
            free_bytes: disk.free_bytes,
            fsync_us_p50: disk.fsync_us_p50,
            fsync_us_p99: disk.fsync_us_p99,
            io: disk.io.clone(),
            io_reason: disk.io_reason.clone(),
            encrypted: disk.encrypted,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn status_json_matches_the_contract() {
        let status = v1::NodeStatusResponse {
            schema_version: 1,
            name: "node1".into(),
            id: Some(1),
            incarnation: "f".repeat(32),
            cluster_id: None,
            version: "0.1.0".into(),
            state: "serving".into(),
            uptime_ms: 5,
            daemons: vec![v1::Daemon {
                name: "storaged".into(),
                state: "running".into(),
                pid: 42,
                epoch: 2,
                uptime_ms: 4,
                restarts: 1,
                rss_bytes: 4096,
                heartbeat_age_ms: 3,
                last_exit: Some(v1::LastExit { at_unix_ms: 1, signal: Some(9), code: None, reason: "killed".into() }),
                threads: vec![v1::Thread { name: "apply".into(), cpu_permille: 250 }],
            }],
            links: vec![v1::Link {
                from: "gatewayd".into(),
                to: "consensusd".into(),
                capacity_bytes: 1 << 24,
                used_bytes: 7,
            }],
            groups: vec![v1::LocalReplica {
                id: 0,
                role: "leader".into(),
                term: 3,
                durable_index: Some(9),
                commit_index: Some(8),
                applied_index: None,
                digest: "ab".into(),
                shard: 2,
            }],
            disk: Some(v1::Disk {
                data_bytes: 1,
                free_bytes: 2,
                fsync_us_p50: 3,
                fsync_us_p99: 4,
                io: "threads".into(),
                io_reason: None,
                encrypted: false,
            }),
            security: None,
        };
        let document = FullNodeStatus::from(&status);
        let json = serde_json::to_value(&document).unwrap();
        assert_eq!(
            json,
            json!({"schema_version": 1, "name": "node1", "id": "1", "incarnation": "f".repeat(32),
                "cluster_id": null, "version": "0.1.0", "state": "serving", "uptime_ms": 5,
                "daemons": [{"name": "storaged", "state": "running", "pid": 42, "epoch": 2, "uptime_ms": 4,
                    "restarts": 1, "rss_bytes": 4096, "heartbeat_age_ms": 3,
                    "threads": [{"name": "apply", "cpu_permille": 250}],
                    "last_exit": {"at_unix_ms": 1, "signal": 9, "code": null, "reason": "killed"}}],
                "links": [{"from": "gatewayd", "to": "consensusd", "capacity_bytes": 16_777_216, "used_bytes": 7}],
                "groups": [{"id": "0", "role": "leader", "term": "3", "durable_index": "9", "commit_index": "8",
                    "applied_index": null, "digest": "ab", "shard": 2}],
                "disk": {"data_bytes": 1, "free_bytes": 2, "fsync_us_p50": 3, "fsync_us_p99": 4, "io": "threads", "io_reason": null,
                    "encrypted": false},
                "security": null})
        );
        assert_eq!(serde_json::from_value::<FullNodeStatus>(json.clone()).unwrap(), document);
        assert_eq!(serde_json::from_value::<NodeStatus>(json).unwrap(), NodeStatus::from(&status));
    }
}
