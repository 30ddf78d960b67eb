//! The current addresses of the members. Nodes can move, whereas a group's membership records the address that a node
//! had when it was added.

use crate::messages::raft::ReplicaLocation;
use mareedb_ipc::wire::NodeId;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The current address of every other member.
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

    /// Updates a member's address to one that the member itself claims. Only used by a planted fault (MEM-1).
    pub(crate) fn moved(&self, node: NodeId, addr: &str) {
        self.0.lock().insert(node, addr.to_owned());
    }

    /// Returns the address of a member, or `None` if the member is unknown.
    pub fn get(&self, node: NodeId) -> Option<String> {
        self.0.lock().get(&node).cloned()
    }

    /// Returns the member at an address.
    pub fn node_at(&self, addr: &str) -> Option<NodeId> {
        let known = self.0.lock();
        known.iter().find(|(_, at)| *at == addr).map(|(node, _)| *node)
    }

    /// Returns the address of the node that holds a replica.
    pub fn resolve(&self, location: &ReplicaLocation) -> String {
        self.get(location.node).unwrap_or_else(|| location.addr.clone())
    }
}
