//! Serves snapshots to other members. A lagging member requests a height. This node pins its state after that block,
//! computes the root, and offers the snapshot.
//!
//! Requests do not go through consensus, so a member can catch up even while the cluster has no quorum without it. Each
//! member may have one request, and after a computation it must wait twice as long as that took (BFT-14).
//!
//! BFT-24: that pause delays only the computation, and a new request replaces an earlier one. The state must be pinned
//! before the height passes, or the validators that are busy and those that are not would offer different heights.

use crate::bft::io::GROUP;
use crate::bft::storage::Storage;
use crate::bft_types::config::ClusterConfig;
use crate::bft_types::messages::{Offer, OfferStatus};
use crate::bft_types::tip::Tip;
use crate::storage::log_link::LogLink;
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use mareedb_ipc::wire::{NodeId, RandomId};
use mareedb_planted::planted;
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
    /// storaged is opening the snapshot.
    Opening,
    /// The snapshot is open, and waits for the end of the member's pause.
    Pinned(Box<Pinned>),
    /// The root is being computed. Holds the start time.
    Hashing(RandomId, u64),
    Ready(RandomId, Box<Offer>),
}

struct SnapshotRequest {
    height: u64,
    /// The number of log entries that the snapshot covers, once the height is decided.
    entries: Option<u64>,
    state: State,
    requested_at: u64,
}

/// The earliest times of the next work for a member.
#[derive(Default)]
struct Pause {
    pin_at: u64,
    hash_at: u64,
}

/// An open snapshot, and the consensus state after its last block.
pub(crate) struct Pinned {
    pub(crate) snapshot: RandomId,
    pub(crate) tip: Tip,
    pub(crate) config: ClusterConfig,
}

/// The result of a task that prepares an offer. It contains `None` if storaged has failed.
pub(crate) enum Prepared {
    Pinned(Option<Box<Pinned>>),
    Hashed(RandomId, Option<Box<Offer>>),
}

pub(crate) struct Offers {
    link: Arc<LogLink>,
    requests: BTreeMap<NodeId, SnapshotRequest>,
    pauses: BTreeMap<NodeId, Pause>,
}

impl Offers {
    pub(crate) fn new(link: Arc<LogLink>) -> Offers {
        Offers { link, requests: BTreeMap::new(), pauses: BTreeMap::new() }
    }

    /// Handles a snapshot request and returns its status. Returns `None` if the state at that height is not pinned yet.
    pub(crate) fn on_request(&mut self, from: NodeId, height: u64, tip: &Tip, now: u64) -> Option<OfferStatus> {
        let pause = self.pauses.entry(from).or_default();
        let is_paused = now < pause.pin_at;
        planted!(PauseDelaysPin => let is_paused = now < pause.pin_at.max(pause.hash_at));
        match self.requests.get_mut(&from) {
            Some(request) if request.height == height => {
                request.requested_at = now;
                return match &request.state {
                    State::Waiting => None,
                    State::Opening | State::Pinned(_) | State::Hashing(..) => Some(OfferStatus::Hashing),
                    State::Ready(handle, offer) => Some(OfferStatus::Ready(*handle, offer.clone())),
                };
            }
            Some(SnapshotRequest { state: State::Opening, .. }) => return Some(OfferStatus::Hashing),
            _ if is_paused => return Some(OfferStatus::Hashing),
            _ => {}
        }
        self.close(from, now);
        if !(tip.height.max(1)..=tip.height + AHEAD_MAX).contains(&height) {
            return Some(OfferStatus::Unavailable);
        }
        self.requests.insert(from, SnapshotRequest { height, entries: None, state: State::Waiting, requested_at: now });
        None
    }

    /// Ends a member's request. Closing the snapshot also ends the computation of its root.
    fn close(&mut self, node: NodeId, now: u64) {
        let snapshot = match self.requests.remove(&node).map(|request| request.state) {
            None | Some(State::Waiting | State::Opening) => return,
            Some(State::Pinned(pinned)) => pinned.snapshot,
            Some(State::Hashing(snapshot, since)) => {
                self.pause_hashing(node, since, now);
                snapshot
            }
            Some(State::Ready(snapshot, _)) => snapshot,
        };
        self.link.request_later(StorageRequest::CloseSnapshot { snapshot });
    }

    /// Starts the pause after a computation that began at `since`.
    fn pause_hashing(&mut self, node: NodeId, since: u64, now: u64) {
        self.pauses.entry(node).or_default().hash_at = now + 2 * now.saturating_sub(since);
    }

    /// Returns whether a member is waiting for a height that is not decided yet.
    pub(crate) fn awaits_blocks(&self) -> bool {
        self.requests.values().any(|request| matches!(request.state, State::Waiting))
    }

    /// Returns the first log index that the recipient of each snapshot will need.
    pub(crate) fn needed_indexes(&self) -> impl Iterator<Item = u64> {
        self.requests.values().filter_map(|request| request.entries)
    }

    /// Returns the task that pins the state at `tip` for one waiting member. After each block is queued, call this
    /// until it returns `None`.
    pub(crate) fn pin(
        &mut self,
        (tip, config): (&Tip, &ClusterConfig),
        storage: &Storage,
        now: u64,
    ) -> Option<(NodeId, impl Future<Output = Prepared> + use<>)> {
        self.requests.retain(|_, request| request.height >= tip.height || !matches!(request.state, State::Waiting));
        let mut requests = self.requests.iter_mut();
        let (node, request) =
            requests.find(|(_, request)| request.height == tip.height && matches!(request.state, State::Waiting))?;
        (request.state, request.entries) = (State::Opening, Some(tip.entries));
        self.pauses.entry(*node).or_default().pin_at = now + PAUSE_MS;
        let opened = storage.between_blocks(StorageRequest::OpenSealed { group: GROUP });
        let (link, tip, config) = (self.link.clone(), tip.clone(), config.clone());
        let task = async move {
            let Some(StorageResponse::Opened { snapshot, meta }) = opened.await else {
                return Prepared::Pinned(None);
            };
            // storaged may not have reached the tip if it has just restarted.
            if meta.last_applied != tip.last() {
                link.request_later(StorageRequest::CloseSnapshot { snapshot });
                return Prepared::Pinned(None);
            }
            Prepared::Pinned(Some(Box::new(Pinned { snapshot, tip, config })))
        };
        Some((*node, task))
    }

    /// Returns the task that computes the root of a pinned snapshot whose member's pause is over. Call this
    /// periodically until it returns `None`.
    pub(crate) fn hash(&mut self, now: u64) -> Option<(NodeId, impl Future<Output = Prepared> + use<>)> {
        let is_due = |node: &NodeId| self.pauses.get(node).is_none_or(|pause| now >= pause.hash_at);
        let mut requests = self.requests.iter_mut();
        let (node, request) = requests.find(|(node, it)| matches!(it.state, State::Pinned(_)) && is_due(node))?;
        let State::Pinned(pinned) = std::mem::replace(&mut request.state, State::Opening) else {
            unreachable!("the request was selected by its state");
        };
        let (Pinned { snapshot, tip, config }, link) = (*pinned, self.link.clone());
        request.state = State::Hashing(snapshot, now);
        let task = async move {
            while let StorageResponse::Hashed(hashed) = link.request(StorageRequest::HashSnapshot { snapshot }).await {
                if let Some((seal, bytes)) = hashed {
                    return Prepared::Hashed(snapshot, Some(Box::new(Offer { tip, config, seal, bytes })));
                }
            }
            Prepared::Hashed(snapshot, None)
        };
        Some((*node, task))
    }

    /// Handles the result of a task. Returns the height and the status to send to the member, if the status is final.
    pub(crate) fn on_prepared(&mut self, node: NodeId, prepared: Prepared, now: u64) -> Option<(u64, OfferStatus)> {
        let request = self.requests.get_mut(&node)?;
        let height = request.height;
        match (prepared, &request.state) {
            // A request is neither replaced nor closed while its snapshot is being opened.
            (Prepared::Pinned(Some(pinned)), _) => {
                request.state = State::Pinned(pinned);
                return None;
            }
            (Prepared::Pinned(None), _) => {}
            (Prepared::Hashed(snapshot, offer), &State::Hashing(current, since)) if snapshot == current => {
                if let Some(offer) = offer {
                    request.state = State::Ready(snapshot, offer.clone());
                    self.pause_hashing(node, since, now);
                    return Some((height, OfferStatus::Ready(snapshot, offer)));
                }
            }
            // The computation belongs to an earlier request.
            (Prepared::Hashed(..), _) => return None,
        }
        self.close(node, now);
        Some((height, OfferStatus::Unavailable))
    }

    /// Closes the snapshots that are no longer requested.
    pub(crate) fn expire(&mut self, now: u64) {
        let is_expired = |request: &SnapshotRequest| {
            now > request.requested_at + IDLE_TIMEOUT_MS && !matches!(request.state, State::Opening)
        };
        while let Some((node, _)) = self.requests.iter().find(|(_, request)| is_expired(request)) {
            self.close(*node, now);
        }
    }
}
