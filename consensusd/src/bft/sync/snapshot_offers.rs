//! Serves snapshots to other members. A lagging member requests a height. This node pins its state after that block,
//! computes the root, and offers the snapshot.
//!
//! Requests do not go through consensus, so a member can catch up even while the cluster has no quorum without it. Each
//! member may have one request, and after a root is computed it must wait twice as long as the computation took
//! (BFT-14).

use crate::bft::io::GROUP;
use crate::bft::storage::Storage;
use crate::bft_types::config::ClusterConfig;
use crate::bft_types::messages::{Offer, OfferStatus};
use crate::bft_types::tip::Tip;
use crate::storage::log_link::LogLink;
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::{NodeId, RandomId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum distance of a requested height beyond the tip.
pub(crate) const AHEAD_MAX: u64 = 256;
/// Time after which a snapshot is closed unless its member repeats the request.
const IDLE_TIMEOUT_MS: u64 = 5_000;
/// Minimum interval between two snapshots for one member.
const PAUSE_MS: u64 = 200;

enum State {
    /// The height is not decided yet.
    Waiting,
    /// The root is being computed. Holds the start time and the number of log entries that the snapshot covers.
    Hashing(u64, u64),
    Ready(RandomId, Box<Offer>),
}

struct SnapshotRequest {
    height: u64,
    state: State,
    requested_at: u64,
}

pub(crate) struct Offers {
    link: Arc<LogLink>,
    requests: BTreeMap<NodeId, SnapshotRequest>,
    paused_until: BTreeMap<NodeId, u64>,
}

/// The handle and offer of an open snapshot, or `None` if storaged could not provide one.
pub(crate) type Hashed = Option<(RandomId, Box<Offer>)>;

impl Offers {
    pub(crate) fn new(link: Arc<LogLink>) -> Offers {
        Offers { link, requests: BTreeMap::new(), paused_until: BTreeMap::new() }
    }

    /// Handles a snapshot request and returns its status. Returns `None` if the state at that height is not pinned yet.
    pub(crate) fn on_request(&mut self, from: NodeId, height: u64, tip: &Tip, now: u64) -> Option<OfferStatus> {
        match self.requests.get_mut(&from) {
            Some(request) if request.height == height => {
                request.requested_at = now;
                return match &request.state {
                    State::Waiting => None,
                    State::Hashing(..) => Some(OfferStatus::Hashing),
                    State::Ready(handle, offer) => Some(OfferStatus::Ready(*handle, offer.clone())),
                };
            }
            Some(SnapshotRequest { state: State::Hashing(..), .. }) => return Some(OfferStatus::Hashing),
            _ if self.paused_until.get(&from).is_some_and(|until| now < *until) => {
                return Some(OfferStatus::Hashing);
            }
            _ => {}
        }
        self.close(from);
        if !(tip.height.max(1)..=tip.height + AHEAD_MAX).contains(&height) {
            return Some(OfferStatus::Unavailable);
        }
        self.requests.insert(from, SnapshotRequest { height, state: State::Waiting, requested_at: now });
        None
    }

    fn close(&mut self, node: NodeId) {
        if let Some(SnapshotRequest { state: State::Ready(snapshot, _), .. }) = self.requests.remove(&node) {
            self.link.request_later(StorageRequest::CloseSnapshot { snapshot });
        }
    }

    /// Returns whether a member is waiting for a height that is not decided yet.
    pub(crate) fn awaits_blocks(&self) -> bool {
        self.requests.values().any(|request| matches!(request.state, State::Waiting))
    }

    /// Returns the first log index that must be retained for the recipients of snapshots.
    pub(crate) fn first_needed_index(&self) -> Option<u64> {
        let entries = self.requests.values().filter_map(|request| match &request.state {
            State::Waiting => None,
            State::Hashing(_, entries) => Some(*entries),
            State::Ready(_, offer) => Some(offer.tip.entries),
        });
        entries.min()
    }

    /// Pins the state at `tip` for one waiting member, and returns the task that computes its root. After each block is
    /// queued, call this until it returns `None`.
    pub(crate) fn pin(
        &mut self,
        (tip, config): (&Tip, &ClusterConfig),
        storage: &Storage,
        now: u64,
    ) -> Option<(NodeId, impl Future<Output = Hashed> + use<>)> {
        self.requests.retain(|_, request| request.height >= tip.height || !matches!(request.state, State::Waiting));
        let mut requests = self.requests.iter_mut();
        let (node, request) =
            requests.find(|(_, request)| request.height == tip.height && matches!(request.state, State::Waiting))?;
        request.state = State::Hashing(now, tip.entries);
        let opened = storage.between_blocks(StorageRequest::OpenSealed { group: GROUP });
        let (link, tip, config) = (self.link.clone(), tip.clone(), config.clone());
        let task = async move {
            let StorageResponse::Opened { snapshot, meta } = opened.await? else {
                return None;
            };
            // storaged may not have reached the tip if it has just restarted.
            while meta.last_applied == tip.last()
                && let StorageResponse::Hashed(hashed) = link.request(StorageRequest::HashSnapshot { snapshot }).await
            {
                if let Some((seal, bytes)) = hashed {
                    return Some((snapshot, Box::new(Offer { tip, config, seal, bytes })));
                }
            }
            link.request_later(StorageRequest::CloseSnapshot { snapshot });
            None
        };
        Some((*node, task))
    }

    /// Handles the result of the task from [`Offers::pin`]. Returns the height and the status to send to the member.
    pub(crate) fn on_hashed(&mut self, node: NodeId, hashed: Hashed, now: u64) -> Option<(u64, OfferStatus)> {
        let request = self.requests.get_mut(&node)?;
        let State::Hashing(since, _) = request.state else {
            return None;
        };
        self.paused_until.insert(node, now + PAUSE_MS.max(2 * (now - since)));
        let height = request.height;
        let Some((handle, offer)) = hashed else {
            self.close(node);
            return Some((height, OfferStatus::Unavailable));
        };
        request.state = State::Ready(handle, offer.clone());
        Some((height, OfferStatus::Ready(handle, offer)))
    }

    /// Closes the snapshots that are no longer requested.
    pub(crate) fn expire(&mut self, now: u64) {
        let is_expired = |request: &SnapshotRequest| {
            now > request.requested_at + IDLE_TIMEOUT_MS && !matches!(request.state, State::Hashing(..))
        };
        while let Some((node, _)) = self.requests.iter().find(|(_, request)| is_expired(request)) {
            self.close(*node);
        }
    }
}
