//! Cluster membership: the desired state in the metadata, and the steps that reach it.
//!
//! The meta group's leader, called the coordinator, moves the groups' memberships towards the desired state one step at
//! a time, and records the progress in the metadata. Every step is idempotent, so after a crash at any point the next
//! coordinator reads the metadata and memberships and resumes. This module contains only pure functions;
//! [`crate::host`] executes the steps.

mod initial;
pub mod plan;
pub mod records;
pub mod requests;
pub mod steps;
pub mod testing;
pub mod voters;

pub use initial::{Facts, InitialCluster, Member, incarnation_of};
pub use records::partition::{PartitionRow, Role, RowReplica};
pub use records::{ClusterRow, NodeRow, NodeState, Rows};

use crate::messages::node_report::NodeReport;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::lasting::hello::NodeIdentity;
use std::collections::BTreeMap;

/// The state of a node as the coordinator currently observes it.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// Milliseconds since the last contact, or `None` if the node is offline. It is 0 for the coordinator itself.
    pub silence_ms: Option<u64>,
    /// How long the node has been offline, in milliseconds.
    pub away_ms: u64,
    /// How long the node has been offline or without a working disk, in milliseconds.
    pub unable_ms: u64,
    /// The identity that the node presents, if it is reachable at its advertised address.
    pub identity: Option<NodeIdentity>,
    /// The node's last report. Release 0.1 nodes send none.
    pub report: Option<NodeReport>,
    /// Whether the node's disk completes writes.
    pub writes: bool,
    /// How long the node has been fit to lead, in milliseconds, or `None` if it is unfit.
    pub fit_ms: Option<u64>,
    /// Whether the node has nearly all of every group's log.
    pub is_close: bool,
    /// Whether the node has nearly all of the logs but has a quarantined replica. If so, `is_caught_up` is false.
    pub has_only_log: bool,
    /// Whether the node has nearly all of the logs that are still replicated to it.
    pub follows: bool,
    /// Whether any group has a replica on the node, or may have one until its latest membership change commits.
    pub has_replicas: bool,
}

/// Time since the last contact within which a node counts as responsive.
const HEARD_MS: u64 = 1_000;

impl Seen {
    /// Whether the node has been in contact recently enough to take part in a decision.
    pub fn is_heard(&self) -> bool {
        self.silence_ms.is_some_and(|ms| ms < HEARD_MS)
    }

    /// Whether the node could vote now: it is responsive, has a working disk and is caught up.
    pub fn could_vote(&self) -> bool {
        self.is_heard() && self.writes && self.is_close
    }

    /// Whether the node could acknowledge an entry now, which is possible even in quarantine.
    pub fn could_acknowledge(&self) -> bool {
        self.is_heard() && self.writes && (self.is_close || self.has_only_log)
    }
}

/// The coordinator's observations of all nodes.
pub type AllSeen = BTreeMap<NodeId, Seen>;

/// Whether all healthy nodes that are not leaving know of `node`, and so accept its frames and can follow it.
fn is_known_to_all(node: NodeId, rows: &Rows, seen: &AllSeen) -> bool {
    let others = rows.there().filter(|(id, _)| **id != node);
    let mut others = others.filter(|(_, row)| row.state != NodeState::Leaving);
    others.all(|(id, _)| {
        let Some(seen) = seen.get(id).filter(|seen| seen.is_heard() && seen.writes) else {
            return true;
        };
        let report = seen.report.as_ref();
        report.is_some_and(|report| report.newest_node >= Some(node))
    })
}
