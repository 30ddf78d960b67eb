//! Where this node reaches the members. They may move: a group's membership names the address that a node had when it was added.

use crate::messages::raft::Place;
use mareedb_ipc::wire::NodeId;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The present address of each member but this one.
#[derive(Debug, Default)]
pub struct Addresses(Mutex<BTreeMap<NodeId, String>>);

impl Addresses {
    /// Replaces all addresses. Returns whether they have changed.
    pub fn set(&self, addresses: BTreeMap<NodeId, String>) -> bool {
        let mut known = self.0.lock();
        let has_changed = *known != addresses;
        *known = addresses;
        has_changed
    }

    /// Follows a member to an address that it names itself. Only a failpoint does (MEM-1).
    pub(crate) fn moved(&self, node: NodeId, addr: &str) {
        self.0.lock().insert(node, addr.to_owned());
    }

    /// The address of a member; `None`: this node does not know the member.
    pub fn get(&self, node: NodeId) -> Option<String> {
        self.0.lock().get(&node).cloned()
    }

    /// The member at an address.
    pub fn node_at(&self, addr: &str) -> Option<NodeId> {
        let known = self.0.lock();
        known.iter().find(|(_, at)| *at == addr).map(|(node, _)| *node)
    }

    /// The address of the node that holds a replica.
    pub fn of(&self, place: &Place) -> String {
        self.get(place.node).unwrap_or_else(|| place.addr.clone())
    }
}
