//! Cluster membership: the desired state in the metadata, and the steps that reach it.
//!
//! The meta group's leader, called the coordinator, moves the groups' memberships towards the desired state one step at
//! a time, and records the progress in the metadata. Every step is idempotent, so after a crash at any point the next
//! coordinator reads the metadata and memberships and resumes. This module contains only pure functions;
//! [`crate::host`] executes the steps.

pub mod announcements;
mod initial;
pub mod plan;
pub mod records;
pub mod requests;
mod roster;
pub mod steps;
pub mod testing;
pub mod voters;

pub use initial::{InitialCluster, Member, NodeInfo};
pub use mareedb_ipc::wire::stable::hello::incarnation_of;
pub use records::partition::{PartitionRecord, ReplicaAssignment, Role};
pub use records::{ClusterRecord, EtcdRecord, MemberRecord, Metadata, NodeState};
pub use roster::{Endorsement, Roster};

use crate::messages::node_report::NodeReport;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::stable::hello::NodeIdentity;
use std::collections::BTreeMap;

/// The state of a node as the coordinator currently observes it.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// Milliseconds since the last contact, or `None` if the node is offline. It is 0 for the coordinator itself.
    pub silence_ms: Option<u64>,
    /// How long the node has been offline, in milliseconds.
    pub offline_ms: u64,
    /// How long the node has been offline or without a working disk, in milliseconds.
    pub unavailable_ms: u64,
    /// The identity that the node presents, if it is reachable at its advertised address.
    pub identity: Option<NodeIdentity>,
    /// The node's last report.
    pub report: Option<NodeReport>,
    /// Whether the node's disk completes writes.
    pub can_write: bool,
    /// How long the node has been fit to lead, in milliseconds, or `None` if it is unfit.
    pub fit_ms: Option<u64>,
    /// Whether the node has nearly all of every group's log.
    pub is_caught_up: bool,
    /// Whether the node has nearly all of the logs, but a quarantine that affects the meta group. If so, `is_caught_up`
    /// is false.
    pub has_only_log: bool,
    /// Whether the node has a quarantined replica of any group.
    pub has_quarantine: bool,
    /// Whether the node has nearly all of the logs that are still replicated to it.
    pub follows: bool,
    /// Whether any group has a replica on the node, or may have one until its latest membership change commits.
    pub has_replicas: bool,
}

/// Time since the last contact within which a node counts as responsive.
const RESPONSIVE_MS: u64 = 1_000;

impl Observation {
    /// Whether the node has been in contact recently enough to take part in a decision.
    pub fn is_responsive(&self) -> bool {
        self.silence_ms.is_some_and(|ms| ms < RESPONSIVE_MS)
    }

    /// Whether the node could vote now: it is responsive, has a working disk and is caught up.
    pub fn could_vote(&self) -> bool {
        self.is_responsive() && self.can_write && self.is_caught_up
    }

    /// Whether the node accepts leadership, has a correct clock and is not quarantined.
    pub fn is_fit_to_lead(&self) -> bool {
        self.fit_ms.is_some() && !self.has_only_log
    }

    /// Whether the node could acknowledge an entry now, which is possible even in quarantine.
    pub fn could_acknowledge(&self) -> bool {
        self.is_responsive() && self.can_write && (self.is_caught_up || self.has_only_log)
    }
}

/// The coordinator's observations of all nodes.
pub type Observations = BTreeMap<NodeId, Observation>;

/// Whether all healthy nodes that are not leaving know of `node`, and so accept its frames and can follow it.
fn is_known_to_all(node: NodeId, metadata: &Metadata, observed: &Observations) -> bool {
    let others = metadata.current_nodes().filter(|(id, _)| **id != node);
    let mut others = others.filter(|(_, record)| record.state != NodeState::Leaving);
    others.all(|(id, _)| {
        let Some(observed) = observed.get(id).filter(|observed| observed.is_responsive() && observed.can_write) else {
            return true;
        };
        let report = observed.report.as_ref();
        report.is_some_and(|report| report.newest_node >= Some(node))
    })
}
