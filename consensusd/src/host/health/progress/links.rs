//! Tracks which members this node reaches. A link works only if each of its ends hears the other.

use super::Peer;
use mareedb_ipc::wire::NodeId;
use mareedb_planted::planted;
use std::collections::{BTreeMap, BTreeSet};

/// How long a link must have worked before it counts in a node's favour. A member that returns does not connect to all
/// others at the same time.
const SETTLED_MS: u64 = 3_000;

/// The members that this node hears, each with the time for which it has heard this node, if it does.
#[derive(Default)]
pub(super) struct Links(BTreeMap<NodeId, Option<u64>>);

impl Links {
    pub(super) fn update(&mut self, step_ms: u64, me: NodeId, peers: &[Peer<'_>]) {
        let link = |peer: &Peer<'_>| {
            let works = peer.progress.is_none_or(|progress| progress.heard.contains(&me));
            (peer.node, works.then(|| self.working_ms(peer.node).map_or(0, |ms| ms + step_ms)))
        };
        self.0 = peers.iter().map(link).collect();
    }

    fn working_ms(&self, node: NodeId) -> Option<u64> {
        *self.0.get(&node)?
    }

    pub(super) fn heard(&self) -> Vec<NodeId> {
        self.0.keys().copied().collect()
    }

    /// Returns the members whose links have worked for [`SETTLED_MS`].
    pub(super) fn settled(&self) -> Vec<NodeId> {
        self.0.iter().filter(|(_, ms)| **ms >= Some(SETTLED_MS)).map(|(node, _)| *node).collect()
    }

    /// Returns whether this node has a link to `peer`, which reaches more of the `members`. The order is strict, so
    /// some node is never outreached.
    pub(super) fn is_outreached_by(&self, peer: &Peer<'_>, members: &BTreeSet<NodeId>) -> bool {
        planted!(CutLinksIgnored => return false);
        let reached = peer.progress.iter().flat_map(|progress| &progress.reached);
        self.working_ms(peer.node).is_some()
            && reached.filter(|node| members.contains(node)).count() > self.0.values().flatten().count()
    }
}
