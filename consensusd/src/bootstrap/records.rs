//! The records that bootstrap stores.

use crate::members::InitialCluster;
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::stable::hello::Reason;
use mareedb_ipc::wire::stable::log::NodeRecord;
use serde::{Deserialize, Serialize};

/// Name of the record with the node's [`Identity`].
pub const IDENTITY: &str = "identity";
/// Name of the record with the [`InitialCluster`] that was accepted last.
pub const ACCEPTED: &str = "formation";
/// Name of the record with the ids of the clusters that this node has permanently rejected. Since release 0.2.
pub const REJECTED: &str = "rejected";

/// Name of the record with the id of the cluster that has removed this node. Since release 0.2.
pub const REMOVED: &str = "removed";

/// Name of the record with the id of a cluster that was recovered without this node, and the address of the node that
/// reported this. Since release 0.2.
pub const RECOVERED_WITHOUT: &str = "recovered-without";

/// Name of the record with the members' REST addresses, which `maree-db-server recover` uses to check whether they are
/// still serving. Since release 0.2.
pub const MEMBERS: &str = "members";
/// Name of the record with the group ids of all partitions. `maree-db-server recover` needs all of them. Since format
/// level 4.
pub const PARTITIONS: &str = "partitions";

/// Builds the reason shown after the cluster was recovered without this node. `by` is the reporting node's address.
pub fn recovered_without(by: &str) -> Reason {
    Reason {
        code: "RECOVERED".into(),
        message: format!(
            "{by} reports that the cluster lost its majority and was recovered without this node. Keep a copy of \
             the data directory: it may contain writes that the other nodes are missing. Then stop this node, empty \
             the directory, start the node, and run on any member: maree-db-cli cluster add-node ADDR"
        ),
    }
}

/// Builds the reason shown when a node cannot participate because the named record is unreadable.
pub fn record_damaged(name: &str) -> Reason {
    Reason {
        code: "RECORD_DAMAGED".into(),
        message: format!(
            "cannot read the record '{name}' in the data directory: stop the node, leave its files unchanged, and \
             see docs/runbooks/lost-node.md"
        ),
    }
}

/// Builds the reason shown by a node that was removed from its cluster.
pub fn removed(cluster: RandomId, name: &str, is_bft: bool) -> Reason {
    let where_to_run = super::mode::where_to_run(is_bft);
    Reason {
        code: "REMOVED".into(),
        message: format!(
            "'{name}' was removed from cluster {cluster} and no longer serves requests; its files are kept. To add \
             it again as a new node, stop it, empty its data directory, start it, and run on {where_to_run}: \
             maree-db-cli cluster add-node ADDR"
        ),
    }
}

/// The stored identity of this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Id of the data directory.
    pub incarnation: RandomId,
    /// The name under which the node was first started.
    pub name: String,
    /// The node's cluster, or `None` if it is not formed yet.
    pub formed: Option<InitialCluster>,
}

/// Returns the node's stored name if it can no longer change, because the node has accepted or joined a cluster.
pub fn permanent_name(records: &[NodeRecord]) -> Option<String> {
    let record = |name: &str| records.iter().find(|record| record.name == name);
    let (identity, _) = super::decode_identity(&record(IDENTITY)?.value).ok()?;
    (identity.formed.is_some() || record(ACCEPTED).is_some()).then_some(identity.name)
}
