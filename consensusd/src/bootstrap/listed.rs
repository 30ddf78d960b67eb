//! FORM-6: in Raft mode, only listed nodes form a cluster. A node is listed if its address is in this node's
//! `cluster.peers`, or in that of a listed node.

use super::{Bootstrap, LastHello};
use crate::members::NodeInfo;
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::stable::hello::Reason;
use mareedb_planted::planted;
use std::collections::BTreeSet;

/// The reason why a node ignores the invitation of the member at `addr`.
pub(super) fn inviter_not_listed(addr: &str) -> Reason {
    let message = format!(
        "the node at {addr} wants to add this one, which joins only a cluster that it lists: add \"{addr}\" to \
         cluster.peers on the new node, and restart it"
    );
    Reason { code: "CLUSTER_NOT_LISTED".into(), message }
}

impl Bootstrap {
    /// Whether one of `addrs` names a node, either as its advertised address or as another one at which it responds.
    pub(super) fn is_named_by<'a>(&self, addrs: impl IntoIterator<Item = &'a String>, info: &NodeInfo) -> bool {
        addrs.into_iter().any(|addr| *addr == info.addr || self.responds_at(addr, info))
    }

    /// Returns the listed addresses. Only the node that responds at one of them can list more, whatever others claim.
    fn listed_addrs(&self) -> BTreeSet<&String> {
        let mut addrs = BTreeSet::from_iter(&self.peers);
        let mut unlisted = Vec::from_iter(self.hellos.values());
        while let Some(at) = unlisted.iter().position(|it| addrs.iter().any(|addr| self.responds_at(addr, &it.info))) {
            addrs.extend(&unlisted.swap_remove(at).peers);
        }
        addrs
    }

    /// Returns a predicate for the other nodes with which this one may form a cluster. Discovered nodes count as
    /// listed, and BFT mode has its own rule (FORM-5).
    pub(super) fn is_listed(&self) -> impl Fn(&NodeInfo) -> bool {
        let addrs = self.listed_addrs();
        move |info| {
            planted!(UnlistedMembers => return true);
            self.is_bft || self.is_named_by(addrs.iter().copied(), info)
        }
    }

    /// FORM-7: whether a node has responded at a listed address, and so may propose a cluster or invite this node.
    pub(super) fn was_sought(&self, incarnation: RandomId) -> bool {
        let responds = |addr: &String| self.dialled.get(addr).is_some_and(|node| node.incarnation == incarnation);
        planted!(UnsoughtProposals => return true);
        self.is_bft || self.listed_addrs().into_iter().any(responds)
    }

    /// Whether a member of a cluster responds at a listed address.
    pub(super) fn reaches_listed_node(&self) -> bool {
        self.listed_addrs().into_iter().filter_map(|addr| self.dialled.get(addr)).any(|node| node.cluster.is_some())
    }

    /// Returns the hellos of the listed nodes.
    pub(super) fn listed_hellos(&self) -> Vec<&LastHello> {
        let is_listed = self.is_listed();
        self.hellos.values().filter(|hello| is_listed(&hello.info)).collect()
    }
}
