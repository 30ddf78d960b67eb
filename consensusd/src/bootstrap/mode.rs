//! The mode of a node: Raft or BFT. A data directory keeps that of its cluster, and a cluster has one.

use super::{Action, Bootstrap};
use crate::members::{Facts, InitialCluster};
use bytes::Bytes;
use mareedb_config::Cluster;
use mareedb_config::bounds::BFT_VALIDATORS_MIN;
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::lasting::hello::{NodeIdentity, Reason};
use mareedb_ipc::wire::lasting::log::NodeRecord;

/// Name of the record that is the byte 1 in a data directory of BFT mode.
pub const BFT_MODE: &str = "bft-mode";

/// The fewest members with which a node forms a cluster.
pub(super) fn members_min(cluster: &Cluster) -> u32 {
    match (cluster.enabled, cluster.bft_mode) {
        (false, _) => 1,
        (true, false) => cluster.replication_factor,
        (true, true) => u32::try_from(BFT_VALIDATORS_MIN).expect("a few"),
    }
}

fn name(is_bft: bool) -> &'static str {
    if is_bft { "BFT mode" } else { "Raft mode" }
}

/// Where an operator runs a command that changes the members.
pub(super) fn deciders(is_bft: bool) -> &'static str {
    if is_bft { "a quorum of the members" } else { "any member" }
}

/// Returns the record to save, if the mode is another one than the directory's. `is_settled`: it has accepted a cluster.
///
/// # Errors
/// Then it is too late to change the mode.
pub(super) fn check(records: &[NodeRecord], is_bft: bool, is_settled: bool) -> Result<Option<NodeRecord>, Reason> {
    let was_bft = records.iter().any(|record| record.name == BFT_MODE && record.value[..] == [1]);
    if was_bft == is_bft {
        return Ok(None);
    }
    if is_settled {
        return Err(Reason {
            code: "MODE_CHANGED".into(),
            message: format!(
                "the data directory belongs to a cluster in {}, and its file asks for {}: set cluster.bft_mode = {was_bft} again. \
                 A cluster cannot change its mode: start a new one on empty data directories, and copy the keys to it (docs/bft.md)",
                name(was_bft),
                name(is_bft)
            ),
        });
    }
    Ok(Some(NodeRecord { name: BFT_MODE.into(), value: Bytes::from(vec![u8::from(is_bft)]) }))
}

/// Why this node forms no cluster with another one. `is_bft`: this node's mode.
pub fn modes_differ(other: &NodeIdentity, is_bft: bool) -> Reason {
    Reason {
        code: "MODE_DIFFERS".into(),
        message: format!(
            "this node is in {}, and {} ({}) in {}: give cluster.bft_mode one value on all nodes",
            name(is_bft),
            other.name,
            other.addr,
            name(!is_bft)
        ),
    }
}

impl Bootstrap {
    /// Whether the node with this data directory has answered at one of `cluster.peers`.
    pub fn is_peer(&self, incarnation: RandomId) -> bool {
        self.peers.iter().filter_map(|addr| self.dialled.get(addr)).any(|node| node.incarnation == incarnation)
    }

    /// FORM-5: why these nodes are no cluster in BFT mode by this node's file. Else one node could make up as many members as it likes. A seventh
    /// one need not be listed, as in the guide.
    pub(super) fn misfit<'a>(&self, members: impl Iterator<Item = &'a Facts> + Clone) -> Option<String> {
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
        (self.is_bft && unlisted.len() > allowed).then(|| {
            format!("cluster.peers of {} lacks {}: in BFT mode it may lack one of seven nodes, and none of more. List all that are to take part, and stop the others", self.me.name, unlisted.join(", "))
        })
    }

    /// Joins the cluster that more nodes have named than can lie, in BFT mode.
    pub fn welcomed(&mut self, cluster: InitialCluster, level: u32) -> Option<Action> {
        self.join(cluster, level).pop()
    }
}
