//! Membership and other cluster-wide requests, which gateways forward to the coordinator. They have been sent between
//! nodes since release 0.2.

use crate::wire::{GroupId, NodeId};
use serde::{Deserialize, Serialize};
use std::fmt;

/// A membership request and its caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersRequest {
    /// A human-readable description of the caller and its origin.
    pub by: String,
    /// Maximum time to wait for a node that is being added, in milliseconds. The caller gives up after this time.
    pub wait_ms: u32,
    /// The requested operation.
    pub action: MembersAction,
}

/// The operation of a [`MembersRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembersAction {
    /// Lists all changes in progress.
    Jobs,
    /// Adds a node.
    Add {
        /// The node's peer address (`HOST:PORT`).
        addr: String,
        /// Name of the member to replace, or empty if there is none.
        replaces: String,
        /// Whether the node is a permanent non-voter.
        reads_only: bool,
    },
    /// Removes a member.
    Remove {
        /// The node name.
        name: String,
        /// Whether the node is known to be permanently lost.
        force: bool,
    },
    /// Cancels the change that is in progress for a node.
    Cancel {
        /// The node name.
        name: String,
    },
    /// Raises the format level to the highest one that all members support.
    Finalize,
    /// Stores a licence for display.
    InstallLicence {
        /// The licence text, already validated by the gateway.
        text: String,
    },
    /// Requires signed writes for the keys under a prefix. This is used only in BFT mode, where requests are never
    /// forwarded.
    Guard {
        /// The prefix.
        prefix: Vec<u8>,
        /// The Ed25519 public keys, one of which must sign each write. An empty list removes the guard.
        keys: Vec<[u8; 32]>,
    },
    /// Replaces the users and their permissions. Since level 3.
    SetPolicy {
        /// The SHA-256 hash of the policy that this one is based on. The request is rejected if that policy is no
        /// longer current.
        replaces: [u8; 32],
        /// The new policy, encoded by the gateway.
        policy: Vec<u8>,
        /// A human-readable description of the change.
        description: String,
    },
    /// Splits or moves a partition. Since level 4.
    Partition(super::partition::PartitionAction),
    /// Reserves an id for a node that will be started later. Since level 5.
    Expect {
        /// The node's peer address (`HOST:PORT`).
        addr: String,
        /// Whether the node does not vote until it is promoted.
        is_learner: bool,
    },
    /// Adds the node at an address, if one is still expected there. Since level 5.
    Admit {
        /// The address of [`MembersAction::Expect`].
        addr: String,
    },
    /// Announces the address at which a member or an expected node will be started. Since level 5.
    Relocate {
        /// The node's id.
        node: u64,
        /// The new peer address (`HOST:PORT`).
        addr: String,
    },
}

/// What an operator has said about a node through the etcd API. It is stored in the metadata. Since level 5.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    /// The peer address at which the node will be started, or empty once it has been.
    pub addr: String,
    /// Whether the node was added as a learner, and has not been promoted.
    pub is_learner: bool,
}

/// What keeps a node's replicas from taking part in their groups. Nodes have reported it since release 0.5.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Obstacles {
    /// The groups whose snapshot does not fit on the node's disk.
    pub lacks_space: Vec<GroupId>,
    /// The groups in which the node does not vote yet, because its files are a copy (MEM-13).
    pub abstains: Vec<GroupId>,
    /// The nodes that those replicas wait for.
    pub awaited: Vec<NodeId>,
}

impl MembersAction {
    /// Describes the action for the log, which contains no keys.
    pub fn without_keys(&self) -> String {
        match self {
            MembersAction::Guard { .. } => "change a guard".into(),
            MembersAction::SetPolicy { .. } => "change the users".into(),
            MembersAction::Partition(super::partition::PartitionAction::Split { .. }) => "split a partition".into(),
            other => other.to_string(),
        }
    }
}

/// Describes the action without revealing secrets. The text is stored in audit events.
impl fmt::Display for MembersAction {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MembersAction::Jobs => write!(out, "list the jobs"),
            MembersAction::Add { addr, replaces, reads_only } => {
                write!(out, "add the node at {addr}")?;
                if !replaces.is_empty() {
                    write!(out, " in place of {replaces}")?;
                }
                out.write_str(if *reads_only { " for reads only" } else { "" })
            }
            MembersAction::Remove { name, force: false } => write!(out, "remove {name}"),
            MembersAction::Remove { name, force: true } => write!(out, "remove {name} by force"),
            MembersAction::Cancel { name } => write!(out, "cancel the change of {name}"),
            MembersAction::Finalize => write!(out, "finish the upgrade"),
            MembersAction::InstallLicence { .. } => write!(out, "install a licence"),
            MembersAction::Guard { prefix, keys } => {
                write!(out, "guard '{}' by {} keys", prefix.escape_ascii(), keys.len())
            }
            MembersAction::SetPolicy { description, .. } => out.write_str(description),
            MembersAction::Partition(action) => action.fmt(out),
            MembersAction::Expect { addr, is_learner: false } => write!(out, "expect a node at {addr}"),
            MembersAction::Expect { addr, is_learner: true } => write!(out, "expect a learner at {addr}"),
            MembersAction::Admit { addr } => write!(out, "add the expected node at {addr}"),
            MembersAction::Relocate { node, addr } => write!(out, "expect member {node} at {addr}"),
        }
    }
}

/// The key of the metadata record that holds the users and their permissions (docs/formats/metadata.md).
pub const POLICY_RECORD_KEY: &str = "auth";
/// The key of the metadata record that exists once a cluster has any. No key lies between it and [`POLICY_RECORD_KEY`].
pub const CLUSTER_RECORD_KEY: &str = "cluster";
/// The policy of a new cluster, as gateways encode it. Other machines may read only the status.
pub const INITIAL_POLICY: &[u8] =
    b"\x08\x01\x12\x06closed\x2a\x08\x12\x06status\x4a\x1e\x12\x06backup\x12\x08operator\x12\x06proofs\x22\x00\x32\x00";
/// The key of the metadata record that exists once the cluster has the etcd key space.
pub const ETCD_RECORD_KEY: &str = "etcd";
/// The key prefix of the metadata records that hold an [`AuditRecord`].
pub const AUDIT_RECORD_PREFIX: &str = "act/";

/// The audit event for an operator's change to the cluster metadata. It is written in the same transaction as the
/// change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRecord {
    /// The caller, from [`MembersRequest::by`].
    pub by: String,
    /// A human-readable description of the action.
    pub description: String,
}

/// The jobs in progress, or the jobs that a request started.
pub type MembersReply = Result<Vec<Job>, MembersError>;

/// A membership change in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The type of change.
    pub kind: JobKind,
    /// The node's id, which is never reused, or 0 for a cluster-wide job.
    pub node: u64,
    /// Name of the node.
    pub name: String,
    /// The node's peer address (`ip:port`).
    pub addr: String,
    /// The condition that the job is waiting for, or empty if it is making progress.
    pub waits_for: String,
    /// Number of bytes that the node has received.
    pub done_bytes: u64,
    /// Approximate number of bytes that the node needs in total.
    pub total_bytes: u64,
}

/// The type of a [`Job`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobKind {
    /// Adds a node.
    Add,
    /// Removes a node.
    Remove,
    /// Raises the format level.
    Finalize,
}

/// The rejection of a [`MembersRequest`]. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersError {
    /// The error category.
    pub kind: MembersErrorKind,
    /// A description of the problem and its cause.
    pub message: String,
    /// The action that the operator should take.
    pub remedy: String,
}

/// The category of a [`MembersError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembersErrorKind {
    /// This node is not the coordinator. Retry on another node.
    NotLeader,
    /// There is no such node.
    NotFound,
    /// The state of the cluster or node does not allow the operation.
    Precondition,
    /// The cluster has no quorum, or the operation would leave it without one.
    NoQuorum,
    /// The operation may succeed if retried shortly.
    NotReady,
    /// The node to add is already a member.
    IsMember,
}

impl MembersError {
    /// Creates an error with a message and a remedy.
    pub fn new(kind: MembersErrorKind, message: impl Into<String>, remedy: impl Into<String>) -> MembersError {
        MembersError { kind, message: message.into(), remedy: remedy.into() }
    }
}
