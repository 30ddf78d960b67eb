//! Tracks nodes that refuse connections. This is the evidence for a fast election, which does not wait for the leader's
//! lease to expire.

use super::peers::PEERS_MAX;
use crate::rt;
use mareedb_ipc::wire::GroupId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// How long after the start of a fast election its vote requests ignore the lease.
const FAST_ELECTION_WINDOW: Duration = Duration::from_millis(300);

/// The nodes that have refused a connection since their last frame, and the fast elections that this node has started
/// as a result.
#[derive(Default)]
pub struct DownNodes {
    /// The addresses that refused a connection.
    refused: Mutex<BTreeSet<String>>,
    /// For each group, the time until which its election counts as a fast election.
    elections: Mutex<BTreeMap<GroupId, Instant>>,
}

impl DownNodes {
    /// Records that the node at `addr` refused a connection. Must be called for every refused connection, because
    /// frames that the node sent before it died may arrive late and clear the record.
    pub fn connection_refused(&self, addr: &str) {
        let mut refused = self.refused.lock();
        if refused.len() < PEERS_MAX {
            refused.insert(addr.to_owned());
        }
    }
    /// Removes all addresses that do not belong to members.
    pub fn retain(&self, members: &BTreeSet<String>) {
        self.refused.lock().retain(|addr| members.contains(addr));
    }
    /// Records that a frame arrived from the node at `addr`.
    pub fn frame_received(&self, addr: &str) {
        self.refused.lock().remove(addr);
    }
    /// Returns whether the node at `addr` has refused a connection since its last frame.
    pub fn is_down(&self, addr: &str) -> bool {
        self.refused.lock().contains(addr)
    }
    /// Records that this node is starting a fast election in a group.
    pub fn start_election(&self, group: GroupId) {
        self.elections.lock().insert(group, rt::now() + FAST_ELECTION_WINDOW);
    }
    /// Returns whether this node's campaign in a group is a fast election.
    pub fn is_fast_election(&self, group: GroupId) -> bool {
        self.elections.lock().get(&group).is_some_and(|until| rt::now() < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_that_sends_frames_is_not_down() {
        let down = DownNodes::default();
        down.connection_refused("a");
        assert!(down.is_down("a") && !down.is_down("b"));
        down.frame_received("a");
        assert!(!down.is_down("a"));
        down.connection_refused("a");
        assert!(down.is_down("a"), "the frame was only a late arrival");
        down.retain(&BTreeSet::from(["b".to_owned()]));
        assert!(!down.is_down("a"), "the node is not a member");
    }
}
