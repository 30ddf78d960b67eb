//! What this node has heard from each other member. All of it is their own word, or this node's own observation.

use crate::bft_types::config::ClusterConfig;
use crate::bft_types::messages::Status;
use crate::bft_types::vote::SignedVote;
use mareedb_ipc::wire::NodeId;
use std::collections::BTreeMap;

/// A status counts for so long.
const FRESH_MS: u64 = 1_500;
/// A member that has sent what no honest one does is not listened to for so long, and so costs no more signatures to verify (BFT-14).
const MUTED_MS: u64 = 10_000;
/// That is shown for so long.
const SHOWN_MS: u64 = 600_000;

#[derive(Default)]
pub(super) struct Peer {
    /// Its last status, and when that came.
    status: Option<(Status, u64)>,
    /// The last height that it claims to have decided, by its status or by a vote for the next one.
    pub(super) height: u64,
    /// Its last vote, not verified. BFT-3: it gets that back when it starts.
    pub(super) last_vote: Option<SignedVote>,
    /// When its last vote came.
    pub(super) voted_at: Option<u64>,
    /// What it last sent that no honest node does, and when.
    fault: Option<(String, u64)>,
    /// How often it has.
    pub(super) faults: u64,
}

impl Peer {
    /// Its status, if that is fresh.
    pub(super) fn status(&self, now: u64) -> Option<Status> {
        self.status.filter(|(_, at)| now < at + FRESH_MS).map(|(status, _)| status)
    }

    pub(super) fn set_status(&mut self, status: Status, now: u64) {
        (self.status, self.height) = (Some((status, now)), status.height);
    }

    /// Takes a vote that it has signed itself.
    pub(super) fn voted(&mut self, signed: SignedVote) {
        if self.last_vote.is_none_or(|last| last.slot() < signed.slot()) {
            self.last_vote = Some(signed);
        }
    }

    pub(super) fn is_muted(&self, now: u64) -> bool {
        self.fault.as_ref().is_some_and(|(_, at)| now < at + MUTED_MS)
    }

    /// What it has sent lately that no honest node does.
    pub(super) fn fault(&self, now: u64) -> Option<&str> {
        self.fault.as_ref().filter(|(_, at)| now < at + SHOWN_MS).map(|(what, _)| what.as_str())
    }

    pub(super) fn set_fault(&mut self, what: String, now: u64) {
        self.fault = Some((what, now));
        self.faults += 1;
    }
}

#[derive(Default)]
pub(super) struct Peers(BTreeMap<NodeId, Peer>);

impl Peers {
    pub(super) fn get(&self, node: NodeId) -> Option<&Peer> {
        self.0.get(&node)
    }

    pub(super) fn of(&mut self, node: NodeId) -> &mut Peer {
        self.0.entry(node).or_default()
    }

    /// The members with a fresh status that are listened to.
    pub(super) fn heard(&self, now: u64) -> impl Iterator<Item = (NodeId, &Peer, Status)> {
        let heard = self.0.iter().filter(move |(_, peer)| !peer.is_muted(now));
        heard.filter_map(move |(node, peer)| Some((*node, peer, peer.status(now)?)))
    }

    /// The highest height that more validators claim than can lie: an honest one has decided it.
    pub(super) fn certain_height(&self, config: &ClusterConfig, now: u64) -> u64 {
        let validators = self.heard(now).filter(|(node, ..)| config.is_validator(*node));
        let mut heights: Vec<u64> = validators.map(|(_, peer, _)| peer.height).collect();
        heights.sort_unstable_by(|a, b| b.cmp(a));
        heights.get(config.tolerance()).copied().unwrap_or(0)
    }
}
