//! Nodes that refuse connections: the evidence for a fast election, which does not wait for the leader's lease to end.

use super::peers::PEERS_MAX;
use crate::rt;
use mareedb_ipc::wire::GroupId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// How long after its start a fast election asks for votes that ignore the lease.
const CAMPAIGN: Duration = Duration::from_millis(300);

/// Nodes that have refused a connection since their last frame, and the fast elections that this node has started because of that.
#[derive(Default)]
pub struct GoneNodes {
    /// Addresses.
    refused: Mutex<BTreeSet<String>>,
    /// By group, until when the election counts as a fast one.
    elections: Mutex<BTreeMap<GroupId, Instant>>,
}

impl GoneNodes {
    /// Notes that the node at `addr` refused a connection. To be called for each refusal: frames that the node sent before it died may
    /// arrive after the first one, and clear it.
    pub fn connection_refused(&self, addr: &str) {
        let mut refused = self.refused.lock();
        if refused.len() < PEERS_MAX {
            refused.insert(addr.to_owned());
        }
    }
    /// Forgets all but the members.
    pub fn retain(&self, members: &BTreeSet<String>) {
        self.refused.lock().retain(|addr| members.contains(addr));
    }
    /// Notes that a frame of the node at `addr` came.
    pub fn frame_received(&self, addr: &str) {
        self.refused.lock().remove(addr);
    }
    /// Whether the node at `addr` has refused a connection since its last frame.
    pub fn is_gone(&self, addr: &str) -> bool {
        self.refused.lock().contains(addr)
    }
    /// Notes that this node starts a fast election of a group.
    pub fn start_election(&self, group: GroupId) {
        self.elections.lock().insert(group, rt::now() + CAMPAIGN);
    }
    /// Whether this node's campaign for a group is a fast election.
    pub fn is_fast_election(&self, group: GroupId) -> bool {
        self.elections.lock().get(&group).is_some_and(|until| rt::now() < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_whose_frames_come_is_not_gone() {
        let gone = GoneNodes::default();
        gone.connection_refused("a");
        assert!(gone.is_gone("a") && !gone.is_gone("b"));
        gone.frame_received("a");
        assert!(!gone.is_gone("a"));
        gone.connection_refused("a");
        assert!(gone.is_gone("a"), "that frame was a late one");
        gone.retain(&BTreeSet::from(["b".to_owned()]));
        assert!(!gone.is_gone("a"), "it is no member");
    }
}
