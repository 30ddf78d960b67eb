//! Selects the peer from which a lagging node fetches blocks. The node trusts only commit certificates, so a Byzantine
//! peer can delay it but cannot corrupt its state.

use crate::bft::peers::Peers;
use mareedb_ipc::wire::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// Delay before a slightly lagging node fetches blocks, because the missing votes are probably in flight.
const PATIENCE_MS: u64 = 30;
/// The initial and the maximum request timeout. The timeout grows exponentially while requests time out.
const LIMIT_MS: (u64, u64) = (200, 6_400);
/// Backoff for a peer that failed to deliver the blocks it claimed, as a multiple of the initial timeout.
const PAUSE_LIMITS: u64 = 10;

#[derive(Default)]
pub(crate) struct Fetch {
    /// The time since which a peer has claimed a block that this node is missing.
    behind_since: Option<u64>,
    /// The peer and send time of the request in flight.
    open: Option<(NodeId, u64)>,
    last_asked: Option<NodeId>,
    /// The number of consecutive timeouts.
    misses: u32,
    paused_until: BTreeMap<NodeId, u64>,
    /// Peers that have purged the blocks that this node needs. A block from another peer does not clear the set,
    /// because a Byzantine node could trickle blocks.
    pub(crate) purged: BTreeSet<NodeId>,
}

impl Fetch {
    fn limit_ms(&self) -> u64 {
        (LIMIT_MS.0 << (self.misses / 3).min(8)).min(LIMIT_MS.1)
    }

    /// Returns the peer to fetch from now, in round-robin order. `is_far` means that votes in flight will not let this
    /// node catch up.
    pub(crate) fn next(&mut self, height: u64, peers: &Peers, is_far: bool, now: u64) -> Option<NodeId> {
        if let Some((node, _)) = self.open.filter(|(_, at)| now >= at + self.limit_ms()) {
            self.misses += 1;
            self.failed(node, now);
        }
        let ahead = peers.heard(now).filter(|(_, peer, _)| peer.height > height);
        let ahead: Vec<NodeId> = ahead.map(|(node, ..)| node).collect();
        self.behind_since = (!ahead.is_empty()).then(|| self.behind_since.unwrap_or(now));
        if self.open.is_some() || !is_far && now < self.behind_since? + PATIENCE_MS {
            return None;
        }
        let free = ahead.into_iter().filter(|node| self.paused_until.get(node).is_none_or(|until| now >= *until));
        let node = free.min_by_key(|node| (Some(*node) <= self.last_asked, *node))?;
        (self.open, self.last_asked) = (Some((node, now)), Some(node));
        Some(node)
    }

    /// Records that `node` delivered blocks with valid certificates.
    pub(crate) fn served(&mut self, node: NodeId) {
        self.open.take_if(|(asked, _)| *asked == node);
        self.paused_until.remove(&node);
        self.purged.remove(&node);
        self.misses = 0;
    }

    /// Records that `node` delivered no usable blocks.
    pub(crate) fn failed(&mut self, node: NodeId, now: u64) {
        self.open.take_if(|(asked, _)| *asked == node);
        self.paused_until.insert(node, now + PAUSE_LIMITS * LIMIT_MS.0);
    }

    /// Records that this node's tip has advanced, by any means.
    pub(crate) fn advanced(&mut self) {
        self.behind_since = None;
    }
}
