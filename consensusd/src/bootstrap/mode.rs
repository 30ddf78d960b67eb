//! The consensus mode, Raft or BFT. All nodes of a cluster use the same mode, and their data directories record it.

use super::{Action, Bootstrap};
use crate::members::{InitialCluster, NodeInfo};
use bytes::Bytes;
use mareedb_config::Cluster;
use mareedb_config::bounds::BFT_VALIDATORS_MIN;
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::stable::hello::{NodeIdentity, Reason};
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_planted::planted;

/// Name of the mode record, which holds the byte 1 in BFT mode.
pub const BFT_MODE: &str = "bft-mode";

/// Returns the minimum number of members needed to form a cluster.
pub(super) fn members_min(cluster: &Cluster) -> u32 {
    match (cluster.enabled, cluster.bft_mode) {
        (false, _) => 1,
        (true, false) => cluster.replication_factor,
        (true, true) => u32::try_from(BFT_VALIDATORS_MIN).expect("the minimum validator count fits in u32"),
    }
}

fn name(is_bft: bool) -> &'static str {
    if is_bft { "BFT mode" } else { "Raft mode" }
}

/// Describes the nodes on which an operator must run a membership command.
pub(super) fn where_to_run(is_bft: bool) -> &'static str {
    if is_bft { "a quorum of the members" } else { "any member" }
}

/// Returns the record to save if the configured mode differs from the stored one. `is_settled` is true if the node has
/// accepted a cluster.
///
/// # Errors
/// Returns an error if the mode changed after the node accepted a cluster.
pub(super) fn check(records: &[NodeRecord], is_bft: bool, is_settled: bool) -> Result<Option<NodeRecord>, Reason> {
    let was_bft = records.iter().any(|record| record.name == BFT_MODE && record.value[..] == [1]);
    if was_bft == is_bft {
        return Ok(None);
    }
    if is_settled {
        return Err(Reason {
            code: "MODE_CHANGED".into(),
            message: format!(
                "the data directory belongs to a cluster in {}, but the configuration specifies {}: set \
                 cluster.bft_mode = {was_bft} again. A cluster cannot change its mode: start a new cluster on empty \
                 data directories and copy the keys to it (docs/bft.md)",
                name(was_bft),
                name(is_bft)
            ),
        });
    }
    Ok(Some(NodeRecord { name: BFT_MODE.into(), value: Bytes::from(vec![u8::from(is_bft)]) }))
}

/// Builds the reason for not forming a cluster with a node in the other mode. `is_bft` is this node's mode.
pub fn modes_differ(other: &NodeIdentity, is_bft: bool) -> Reason {
    Reason {
        code: "MODE_DIFFERS".into(),
        message: format!(
            "this node is in {}, but {} ({}) is in {}: set cluster.bft_mode to the same value on all nodes",
            name(is_bft),
            other.name,
            other.addr,
            name(!is_bft)
        ),
    }
}

impl Bootstrap {
    /// Whether the node with this incarnation has responded at an address in `cluster.peers`.
    pub fn is_peer(&self, incarnation: RandomId) -> bool {
        self.peers.iter().filter_map(|addr| self.dialled.get(addr)).any(|node| node.incarnation == incarnation)
    }

    /// FORM-5: in BFT mode, returns why `members` do not match this node's `cluster.peers`, if they do not. Without
    /// this check, one node could invent any number of members. One of seven nodes may be unlisted, as in the
    /// clustering guide.
    pub(super) fn peers_mismatch<'a>(&self, members: impl Iterator<Item = &'a NodeInfo> + Clone) -> Option<String> {
        let is_member = |addr: &String| {
            let dialled = self.dialled.get(addr);
            *addr == self.me.addr
                || dialled.is_some_and(|node| members.clone().any(|member| member.incarnation == node.incarnation))
        };
        if let Some(addr) = self.peers.iter().find(|addr| self.is_bft && !is_member(addr)) {
            return Some(format!("waiting for {addr} (in cluster.peers of {})", self.me.name));
        }
        let unlisted = members
            .clone()
            .filter(|member| member.incarnation != self.me.incarnation && !self.is_peer(member.incarnation));
        let unlisted: Vec<&str> = unlisted.map(|member| member.addr.as_str()).collect();
        let allowed = usize::from(members.count() <= BFT_VALIDATORS_MIN);
        planted!(UnlistedMembers => return None);
        (self.is_bft && unlisted.len() > allowed).then(|| {
            format!(
                "cluster.peers of {} does not list {}: in BFT mode it may omit one node of a seven-node \
                 cluster, and none of a larger one. List all intended members and stop the other nodes",
                self.me.name,
                unlisted.join(", ")
            )
        })
    }

    /// Joins a cluster in BFT mode, after more nodes have vouched for it than can be Byzantine.
    pub fn join_bft(&mut self, cluster: InitialCluster, level: u32, now: u64) -> Option<Action> {
        self.join(cluster, level, now).pop()
    }
}
