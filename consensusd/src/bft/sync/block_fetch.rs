//! Selects the peer from which a lagging node fetches blocks. The node trusts only commit certificates, so a Byzantine
//! peer can delay it but cannot corrupt its state.

use crate::bft::peers::Peers;
use mareedb_ipc::wire::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// Delay before a slightly lagging node fetches blocks, because the missing votes are probably in flight.
const FETCH_DELAY_MS: u64 = 30;
/// The initial and the maximum request timeout. The timeout grows exponentially while requests time out.
const TIMEOUT_MS: (u64, u64) = (200, 6_400);
/// Backoff for a peer that failed to deliver the blocks it claimed, as a multiple of the initial timeout.
const BACKOFF_FACTOR: u64 = 10;

#[derive(Default)]
pub(crate) struct BlockFetcher {
    /// The time since which a peer has claimed a block that this node is missing.
    behind_since: Option<u64>,
    /// The peer and send time of the request in flight.
    in_flight: Option<(NodeId, u64)>,
    last_peer: Option<NodeId>,
    /// The number of consecutive timeouts.
    misses: u32,
    paused_until: BTreeMap<NodeId, u64>,
    /// Peers that have purged the blocks that this node needs. A block from another peer does not clear the set,
    /// because a Byzantine node could trickle blocks.
    pub(crate) purged: BTreeSet<NodeId>,
}

impl BlockFetcher {
    fn timeout_ms(&self) -> u64 {
        (TIMEOUT_MS.0 << (self.misses / 3).min(8)).min(TIMEOUT_MS.1)
    }

    /// Returns the peer to fetch from now, in round-robin order. `is_far` means that votes in flight will not let this
    /// node catch up.
    pub(crate) fn next(&mut self, height: u64, peers: &Peers, is_far: bool, now: u64) -> Option<NodeId> {
        if let Some((node, _)) = self.in_flight.filter(|(_, at)| now >= at + self.timeout_ms()) {
            self.misses += 1;
            self.failed(node, now);
        }
        let ahead = peers.active(now).filter(|(_, peer, _)| peer.height > height);
        let ahead: Vec<NodeId> = ahead.map(|(node, ..)| node).collect();
        self.behind_since = (!ahead.is_empty()).then(|| self.behind_since.unwrap_or(now));
        if self.in_flight.is_some() || !is_far && now < self.behind_since? + FETCH_DELAY_MS {
            return None;
        }
        let available = ahead.into_iter().filter(|node| self.paused_until.get(node).is_none_or(|until| now >= *until));
        let node = available.min_by_key(|node| (Some(*node) <= self.last_peer, *node))?;
        (self.in_flight, self.last_peer) = (Some((node, now)), Some(node));
        Some(node)
    }

    /// Records that `node` delivered blocks with valid certificates.
    pub(crate) fn served(&mut self, node: NodeId) {
        self.in_flight.take_if(|(peer, _)| *peer == node);
        self.paused_until.remove(&node);
        self.purged.remove(&node);
        self.misses = 0;
    }

    /// Records that `node` delivered no usable blocks.
    pub(crate) fn failed(&mut self, node: NodeId, now: u64) {
        self.in_flight.take_if(|(peer, _)| *peer == node);
        self.paused_until.insert(node, now + BACKOFF_FACTOR * TIMEOUT_MS.0);
    }

    /// Records that this node's tip has advanced, by any means.
    pub(crate) fn advanced(&mut self) {
        self.behind_since = None;
    }
}
