//! FORM-6: in Raft mode, only listed nodes form a cluster. A node is listed if its address is in this node's
//! `cluster.peers`, or in that of a listed node.

use super::{Bootstrap, LastHello};
use crate::members::NodeInfo;
use mareedb_planted::planted;
use std::collections::BTreeSet;

impl Bootstrap {
    /// Whether one of `addrs` names a node, either as its advertised address or as another one at which it responds.
    pub(super) fn is_named_by<'a>(&self, addrs: impl IntoIterator<Item = &'a String>, info: &NodeInfo) -> bool {
        addrs.into_iter().any(|addr| *addr == info.addr || self.responds_at(addr, info))
    }

    /// Returns a predicate for the other nodes with which this one may form a cluster. Discovery admits all that it
    /// finds, and BFT mode has its own rule (FORM-5).
    pub(super) fn is_listed(&self) -> impl Fn(&NodeInfo) -> bool {
        let mut addrs = BTreeSet::from_iter(&self.peers);
        let mut unlisted = Vec::from_iter(self.hellos.values());
        while let Some(at) = unlisted.iter().position(|hello| self.is_named_by(addrs.iter().copied(), &hello.info)) {
            addrs.extend(&unlisted.swap_remove(at).peers);
        }
        move |info| {
            planted!(UnlistedMembers => return true);
            self.is_bft || self.discovery.is_some() || self.is_named_by(addrs.iter().copied(), info)
        }
    }

    /// Returns the hellos of the listed nodes.
    pub(super) fn listed_hellos(&self) -> Vec<&LastHello> {
        let is_listed = self.is_listed();
        self.hellos.values().filter(|hello| is_listed(&hello.info)).collect()
    }
}
