//! Tracks the state of each peer, based on its own unverified reports and on this node's observations.

use crate::bft_types::config::ClusterConfig;
use crate::bft_types::messages::Status;
use crate::bft_types::vote::SignedVote;
use mareedb_ipc::wire::NodeId;
use std::collections::BTreeMap;

/// Time for which a status remains fresh.
const FRESH_MS: u64 = 1_500;
/// Time for which a peer is ignored after a protocol violation, so that it cannot cause more signature checks (BFT-14).
const MUTED_MS: u64 = 10_000;
/// Time for which a protocol violation is shown in the status.
const FAULT_SHOWN_MS: u64 = 600_000;

#[derive(Default)]
pub(super) struct Peer {
    /// The peer's last status and its arrival time.
    status: Option<(Status, u64)>,
    /// The last height that the peer claims to have decided, in its status or by voting at the next height.
    pub(super) height: u64,
    /// The peer's last vote, unverified. BFT-3: it is returned to the peer when the peer restarts.
    pub(super) last_vote: Option<SignedVote>,
    /// The arrival time of the peer's last vote.
    pub(super) voted_at: Option<u64>,
    /// The description and time of the peer's last protocol violation.
    fault: Option<(String, u64)>,
    /// The number of protocol violations.
    pub(super) faults: u64,
}

impl Peer {
    /// Returns the peer's status if it is fresh.
    pub(super) fn status(&self, now: u64) -> Option<Status> {
        self.status.filter(|(_, at)| now < at + FRESH_MS).map(|(status, _)| status)
    }

    pub(super) fn set_status(&mut self, status: Status, now: u64) {
        (self.status, self.height) = (Some((status, now)), status.height);
    }

    /// Records one of the peer's own votes.
    pub(super) fn record_vote(&mut self, signed: SignedVote) {
        if self.last_vote.is_none_or(|last| last.slot() < signed.slot()) {
            self.last_vote = Some(signed);
        }
    }

    pub(super) fn is_muted(&self, now: u64) -> bool {
        self.fault.as_ref().is_some_and(|(_, at)| now < at + MUTED_MS)
    }

    /// Returns the peer's last protocol violation if it is recent.
    pub(super) fn fault(&self, now: u64) -> Option<&str> {
        self.fault.as_ref().filter(|(_, at)| now < at + FAULT_SHOWN_MS).map(|(violation, _)| violation.as_str())
    }

    pub(super) fn set_fault(&mut self, violation: String, now: u64) {
        self.fault = Some((violation, now));
        self.faults += 1;
    }
}

#[derive(Default)]
pub(super) struct Peers(BTreeMap<NodeId, Peer>);

impl Peers {
    pub(super) fn get(&self, node: NodeId) -> Option<&Peer> {
        self.0.get(&node)
    }

    pub(super) fn entry(&mut self, node: NodeId) -> &mut Peer {
        self.0.entry(node).or_default()
    }

    /// Returns the peers that have a fresh status and are not muted.
    pub(super) fn active(&self, now: u64) -> impl Iterator<Item = (NodeId, &Peer, Status)> {
        let active = self.0.iter().filter(move |(_, peer)| !peer.is_muted(now));
        active.filter_map(move |(node, peer)| Some((*node, peer, peer.status(now)?)))
    }

    /// Returns the highest height that f + 1 validators claim. At least one honest validator has decided it.
    pub(super) fn confirmed_height(&self, config: &ClusterConfig, now: u64) -> u64 {
        let validators = self.active(now).filter(|(node, ..)| config.is_validator(*node));
        let mut heights: Vec<u64> = validators.map(|(_, peer, _)| peer.height).collect();
        heights.sort_unstable_by(|a, b| b.cmp(a));
        heights.get(config.tolerance()).copied().unwrap_or(0)
    }
}
