//! The members of the cluster: what their rows want, and the steps that lead there.
//!
//! Rows say what is wanted. The meta group's leader, here called the coordinator, brings the groups' memberships to what the rows want,
//! one step at a time, and the rows to what has become of it. Each step may be repeated: after a crash anywhere the next coordinator looks at
//! rows and memberships, and goes on. Everything here is a function of what is known; [`crate::host`] carries the steps out.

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

/// What the coordinator knows of a node at this moment.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// Milliseconds since it was last heard; `None`: it is not online. 0 for the coordinator itself.
    pub silence_ms: Option<u64>,
    /// For how long it has not been online, in milliseconds.
    pub away_ms: u64,
    /// For how long it has not been online with a disk that writes, in milliseconds.
    pub unable_ms: u64,
    /// What it says of itself, if it can be dialled at the address that it names.
    pub identity: Option<NodeIdentity>,
    /// Its last report; nodes of release 0.1 send none.
    pub report: Option<NodeReport>,
    /// Whether its disk writes.
    pub writes: bool,
    /// For how long it has been fit to lead, in milliseconds; `None`: it is not.
    pub fit_ms: Option<u64>,
    /// Whether it lacks next to nothing of any group's log.
    pub is_close: bool,
    /// Whether it lacks next to nothing of the logs, but has a copy in quarantine. It is not `is_close` then.
    pub has_only_log: bool,
    /// Whether it lacks next to nothing of the logs that it still gets.
    pub follows: bool,
    /// Whether some group has a replica on it, or may have one until its last change of members is committed.
    pub has_replicas: bool,
}

/// Silence up to which a node is heard.
const HEARD_MS: u64 = 1_000;

impl Seen {
    /// Whether it can take part in a decision now.
    pub fn is_heard(&self) -> bool {
        self.silence_ms.is_some_and(|ms| ms < HEARD_MS)
    }

    /// Whether it could vote now: it is heard, its disk writes, and it has the data.
    pub fn could_vote(&self) -> bool {
        self.is_heard() && self.writes && self.is_close
    }

    /// Whether it could acknowledge an entry now, which a node in quarantine does too.
    pub fn could_acknowledge(&self) -> bool {
        self.is_heard() && self.writes && (self.is_close || self.has_only_log)
    }
}

/// What the coordinator knows of all nodes.
pub type AllSeen = BTreeMap<NodeId, Seen>;

/// Whether all nodes that stay and work know of this one: they take its frames, and can follow it.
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
