//! Requests that change the members, which gateways forward to the node that leads the cluster. Sent between nodes since release 0.2.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A request with who asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersRequest {
    /// Who asks, and from where, for people.
    pub by: String,
    /// How long it may wait for a node that is to be added, in milliseconds. Who asks is gone later.
    pub wait_ms: u32,
    /// What is asked.
    pub action: MembersAction,
}

/// What is asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembersAction {
    /// All changes that are under way.
    Jobs,
    /// Adds a node.
    Add {
        /// `HOST:PORT` for peers.
        addr: String,
        /// Name of the member whose place it takes; empty: nobody's.
        replaces: String,
        /// Whether it never votes.
        reads_only: bool,
    },
    /// Removes a member.
    Remove {
        /// Its name.
        name: String,
        /// Whether it is known to be gone for good.
        force: bool,
    },
    /// Takes back what is under way with a node.
    Cancel {
        /// Its name.
        name: String,
    },
    /// Raises the level of the logs to the highest one that all members know.
    Finalize,
    /// Keeps the text of a licence, to be shown.
    InstallLicence {
        /// As the gateway has checked it.
        text: String,
    },
    /// Guards the keys that begin with a prefix. Only in BFT mode, where nothing is forwarded.
    Guard {
        /// The prefix.
        prefix: Vec<u8>,
        /// Ed25519 keys of which one has to sign each write there; none: the guard ends.
        keys: Vec<[u8; 32]>,
    },
    /// Replaces the users and their rights. Since level 3.
    SetPolicy {
        /// SHA-256 of the policy that this one was made from. If that is no longer in force, it is refused.
        replaces: [u8; 32],
        /// As the gateway has encoded it.
        policy: Vec<u8>,
        /// What is changed, for people.
        what: String,
    },
    /// Splits or moves a partition. Since level 4.
    Partition(super::partition::PartitionAction),
}

/// What it does, for people, and without secrets.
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
            MembersAction::SetPolicy { what, .. } => out.write_str(what),
            MembersAction::Partition(action) => action.fmt(out),
        }
    }
}

/// The row with the users and their rights (docs/formats/rows.md).
pub const POLICY_ROW: &str = "auth";
/// The beginning of the rows that are an [`Act`].
pub const ACT_ROWS: &str = "act/";

/// What an operator has done to the rows. It is written in the same transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Act {
    /// [`MembersRequest::by`]
    pub by: String,
    /// The action, for people.
    pub what: String,
}

/// The changes that are under way, or those that a request has begun.
pub type MembersReply = Result<Vec<Job>, MembersError>;

/// A change of the members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// What it does.
    pub kind: JobKind,
    /// Id of the node, never used again; 0: it concerns all.
    pub node: u64,
    /// Name of the node.
    pub name: String,
    /// `ip:port` for peers.
    pub addr: String,
    /// What it waits for; empty: it goes on.
    pub waits_for: String,
    /// Bytes of the data that the node has got.
    pub done_bytes: u64,
    /// Bytes of the data that it needs, about.
    pub total_bytes: u64,
}

/// What a job does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobKind {
    /// A node joins.
    Add,
    /// A node leaves.
    Remove,
    /// The level of the logs is raised.
    Finalize,
}

/// Why a request is refused. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersError {
    /// What kind of refusal it is.
    pub kind: RefusalKind,
    /// What, and why.
    pub message: String,
    /// The way out.
    pub remedy: String,
}

/// Kinds of refusals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RefusalKind {
    /// This node does not lead the cluster: another one has to be asked.
    NotLeader,
    /// There is no such node.
    NotFound,
    /// The state of the cluster or of the node forbids it.
    Precondition,
    /// It would leave no quorum, or there is none.
    NoQuorum,
    /// It may be possible in a moment.
    NotReady,
    /// The node that is to be added is a member.
    IsMember,
}

impl MembersError {
    /// A refusal.
    pub fn new(kind: RefusalKind, message: impl Into<String>, remedy: impl Into<String>) -> MembersError {
        MembersError { kind, message: message.into(), remedy: remedy.into() }
    }
}
