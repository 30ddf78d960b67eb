//! Whom a node that is behind asks for blocks. It believes their certificates only, so that a liar can do no more than waste its time.

use crate::bft::peers::Peers;
use mareedb_ipc::wire::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// A node that is a little behind waits so long: the votes that it lacks are on their way.
const PATIENCE_MS: u64 = 30;
/// The time limit of the first request. It doubles while nobody answers within it, up to the second value.
const LIMIT_MS: (u64, u64) = (200, 6_400);
/// Who has not given what it claimed is not asked for so many times that limit.
const PAUSE_LIMITS: u64 = 10;

#[derive(Default)]
pub(crate) struct Fetch {
    /// Since when somebody claims a block that this node lacks.
    behind_since: Option<u64>,
    /// Who was asked, and when.
    open: Option<(NodeId, u64)>,
    last_asked: Option<NodeId>,
    /// Requests in a row without an answer.
    misses: u32,
    paused_until: BTreeMap<NodeId, u64>,
    /// Those whose logs have passed this node. A block of another one changes nothing about that: a liar could send one now and then.
    pub(crate) purged: BTreeSet<NodeId>,
}

impl Fetch {
    fn limit_ms(&self) -> u64 {
        (LIMIT_MS.0 << (self.misses / 3).min(8)).min(LIMIT_MS.1)
    }

    /// The node to ask now. They take turns. `is_far`: no votes that are on their way will help.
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

    /// A node has answered with blocks that are proved.
    pub(crate) fn served(&mut self, node: NodeId) {
        self.open.take_if(|(asked, _)| *asked == node);
        self.paused_until.remove(&node);
        self.purged.remove(&node);
        self.misses = 0;
    }

    /// A node has given nothing.
    pub(crate) fn failed(&mut self, node: NodeId, now: u64) {
        self.open.take_if(|(asked, _)| *asked == node);
        self.paused_until.insert(node, now + PAUSE_LIMITS * LIMIT_MS.0);
    }

    /// This node has another last block, by whatever way.
    pub(crate) fn advanced(&mut self) {
        self.behind_since = None;
    }
}
