//! Snapshots for other members. One that is late names a height; this node pins its state after that block, computes the root, and offers it.
//!
//! No block has to order that, so that a node can get its state also while the others wait for it to have a quorum. Each member has one place
//! here, and after a root it has to wait for twice as long as that took (BFT-14).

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

/// A member may name a height that is so far ahead.
pub(crate) const AHEAD_MAX: u64 = 256;
/// A snapshot that its member has not asked for again for so long is closed.
const KEPT_MS: u64 = 5_000;
/// The least time between two snapshots for one member.
const PAUSE_MS: u64 = 200;

enum State {
    /// The height is not decided yet.
    Waiting,
    /// Since when, and the entries of its blocks.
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

/// An open snapshot with its root; `None`: storaged has none.
pub(crate) type Hashed = Option<(RandomId, Box<Offer>)>;

impl Offers {
    pub(crate) fn new(link: Arc<LogLink>) -> Offers {
        Offers { link, wishes: BTreeMap::new(), paused_until: BTreeMap::new() }
    }

    /// Takes a wish, and says how far it is. `None`: it waits for its height, or the member has to ask again.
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

    /// Whether a member waits for a height that is not decided.
    pub(crate) fn awaits_blocks(&self) -> bool {
        self.wishes.values().any(|wish| matches!(wish.state, State::Waiting))
    }

    /// The first entry that the log has to keep for who gets a snapshot.
    pub(crate) fn needed(&self) -> Option<u64> {
        let entries = self.wishes.values().filter_map(|wish| match &wish.state {
            State::Waiting => None,
            State::Hashing(_, entries) => Some(*entries),
            State::Ready(_, offer) => Some(offer.tip.entries),
        });
        entries.min()
    }

    /// Pins the state at this tip for a member that waits for it, and returns the task that computes its root. To be called after each block
    /// is queued, until there is none.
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
            // A storaged that has just started is not that far.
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

    /// Takes the result of that task. Returns the height and the answer for the member.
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

    /// Closes what nobody asks for any more.
    pub(crate) fn expire(&mut self, now: u64) {
        let is_over = |wish: &Wish| now > wish.asked_at + KEPT_MS && !matches!(wish.state, State::Hashing(..));
        while let Some((node, _)) = self.wishes.iter().find(|(_, wish)| is_over(wish)) {
            self.close(*node);
        }
    }
}
