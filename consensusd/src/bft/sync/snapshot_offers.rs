//! Serves snapshots to other members. A lagging member requests a height. This node pins its state after that block,
//! computes the root, and offers the snapshot.
//!
//! Requests do not go through consensus, so a member can catch up even while the cluster has no quorum without it. Each
//! member may have one request, and after a root is computed it must wait twice as long as the computation took
//! (BFT-14).

use crate::bft::io::GROUP;
use crate::bft::storage::Storage;
use crate::bft_types::config::ClusterConfig;
use crate::bft_types::messages::{Offer, Offered};
use crate::bft_types::tip::Tip;
use crate::storage::log_link::LogLink;
use mareedb_ipc::wire::storage::{StorageAnswer, StorageRequest};
use mareedb_ipc::wire::{NodeId, RandomId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum distance of a requested height beyond the tip.
pub(crate) const AHEAD_MAX: u64 = 256;
/// Time after which a snapshot is closed unless its member repeats the request.
const KEPT_MS: u64 = 5_000;
/// Minimum interval between two snapshots for one member.
const PAUSE_MS: u64 = 200;

enum State {
    /// The height is not decided yet.
    Waiting,
    /// The root is being computed. Holds the start time and the number of log entries that the snapshot covers.
    Hashing(u64, u64),
    Ready(RandomId, Box<Offer>),
}

struct Wish {
    height: u64,
    state: State,
    asked_at: u64,
}

pub(crate) struct Offers {
    link: Arc<LogLink>,
    wishes: BTreeMap<NodeId, Wish>,
    paused_until: BTreeMap<NodeId, u64>,
}

/// The handle and offer of an open snapshot, or `None` if storaged could not provide one.
pub(crate) type Hashed = Option<(RandomId, Box<Offer>)>;

impl Offers {
    pub(crate) fn new(link: Arc<LogLink>) -> Offers {
        Offers { link, wishes: BTreeMap::new(), paused_until: BTreeMap::new() }
    }

    /// Handles a snapshot request and returns its status. Returns `None` if the state at that height is not pinned yet.
    pub(crate) fn wanted(&mut self, by: NodeId, height: u64, tip: &Tip, now: u64) -> Option<Offered> {
        match self.wishes.get_mut(&by) {
            Some(wish) if wish.height == height => {
                wish.asked_at = now;
                return match &wish.state {
                    State::Waiting => None,
                    State::Hashing(..) => Some(Offered::Hashing),
                    State::Ready(handle, offer) => Some(Offered::Ready(*handle, offer.clone())),
                };
            }
            Some(Wish { state: State::Hashing(..), .. }) => return Some(Offered::Hashing),
            _ if self.paused_until.get(&by).is_some_and(|until| now < *until) => {
                return Some(Offered::Hashing);
            }
            _ => {}
        }
        self.close(by);
        if !(tip.height.max(1)..=tip.height + AHEAD_MAX).contains(&height) {
            return Some(Offered::No);
        }
        self.wishes.insert(by, Wish { height, state: State::Waiting, asked_at: now });
        None
    }

    fn close(&mut self, of: NodeId) {
        if let Some(Wish { state: State::Ready(snapshot, _), .. }) = self.wishes.remove(&of) {
            self.link.request_later(StorageRequest::CloseSnapshot { snapshot });
        }
    }

    /// Returns whether a member is waiting for a height that is not decided yet.
    pub(crate) fn awaits_blocks(&self) -> bool {
        self.wishes.values().any(|wish| matches!(wish.state, State::Waiting))
    }

    /// Returns the first log index that must be retained for the recipients of snapshots.
    pub(crate) fn needed(&self) -> Option<u64> {
        let entries = self.wishes.values().filter_map(|wish| match &wish.state {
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
        self.wishes.retain(|_, wish| wish.height >= tip.height || !matches!(wish.state, State::Waiting));
        let mut wishes = self.wishes.iter_mut();
        let (node, wish) =
            wishes.find(|(_, wish)| wish.height == tip.height && matches!(wish.state, State::Waiting))?;
        wish.state = State::Hashing(now, tip.entries);
        let opened = storage.between_blocks(StorageRequest::OpenSealed { group: GROUP });
        let (link, tip, config) = (self.link.clone(), tip.clone(), config.clone());
        let task = async move {
            let StorageAnswer::Opened { snapshot, meta } = opened.await? else {
                return None;
            };
            // storaged may not have reached the tip if it has just restarted.
            while meta.last_applied == tip.last()
                && let StorageAnswer::Hashed(hashed) = link.request(StorageRequest::HashSnapshot { snapshot }).await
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
    pub(crate) fn hashed(&mut self, node: NodeId, hashed: Hashed, now: u64) -> Option<(u64, Offered)> {
        let wish = self.wishes.get_mut(&node)?;
        let State::Hashing(since, _) = wish.state else {
            return None;
        };
        self.paused_until.insert(node, now + PAUSE_MS.max(2 * (now - since)));
        let height = wish.height;
        let Some((handle, offer)) = hashed else {
            self.close(node);
            return Some((height, Offered::No));
        };
        wish.state = State::Ready(handle, offer.clone());
        Some((height, Offered::Ready(handle, offer)))
    }

    /// Closes the snapshots that are no longer requested.
    pub(crate) fn expire(&mut self, now: u64) {
        let is_over = |wish: &Wish| now > wish.asked_at + KEPT_MS && !matches!(wish.state, State::Hashing(..));
        while let Some((node, _)) = self.wishes.iter().find(|(_, wish)| is_over(wish)) {
            self.close(*node);
        }
    }
}
