//! The records that bootstrap stores.

use crate::members::InitialCluster;
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::lasting::hello::Reason;
use serde::{Deserialize, Serialize};

/// Name of the record with the node's [`Identity`].
pub const IDENTITY: &str = "identity";
/// Name of the record with the [`InitialCluster`] that was accepted last.
pub const ACCEPTED: &str = "formation";
/// Name of the record with the ids of clusters that this node never accepts. Since release 0.2.
pub const REJECTED: &str = "rejected";

/// Name of the record with the id of the cluster that has removed this node. Since release 0.2.
pub const REMOVED: &str = "removed";

/// Name of the record with the id of a cluster that was recovered without this node, and the address of who said so. Since release 0.2.
pub const RECOVERED_WITHOUT: &str = "recovered-without";

/// Name of the record with the REST addresses of the members, whom `maree-db-server recover` asks whether they serve. Since release 0.2.
pub const MEMBERS: &str = "members";
/// Name of the record with the groups of all partitions, of which `maree-db-server recover` needs each. Since level 4.
pub const PARTITIONS: &str = "partitions";

/// Why this node's cluster goes on without it. `by`: the address of a node that says so.
pub fn recovered_without(by: &str) -> Reason {
    Reason {
        code: "RECOVERED".into(),
        message: format!(
            "this node's cluster had lost its majority and was recovered without it, says {by}. Keep a copy of the data directory: it may have writes that \
             the others lack. Then stop the node, empty the directory, start it, and run on any member: maree-db-cli cluster add-node ADDR"
        ),
    }
}

/// Why a node takes part in nothing whose record of this name cannot be read.
pub fn record_damaged(name: &str) -> Reason {
    Reason {
        code: "RECORD_DAMAGED".into(),
        message: format!("the record '{name}' of the data directory cannot be read"),
    }
}

/// Why a node that was removed serves nothing.
pub fn removed(cluster: RandomId, name: &str, is_bft: bool) -> Reason {
    let deciders = super::mode::deciders(is_bft);
    Reason {
        code: "REMOVED".into(),
        message: format!(
            "'{name}' was removed from cluster {cluster} and serves nothing any more; its files are kept. To add it again as a new node: stop it, empty \
             its data directory, start it, and run on {deciders}: maree-db-cli cluster add-node ADDR"
        ),
    }
}

/// The stored identity of this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Id of the data directory.
    pub incarnation: RandomId,
    /// The name under which it was first started.
    pub name: String,
    /// The node's cluster; `None`: it is not formed yet.
    pub formed: Option<InitialCluster>,
}
