//! A replica's standing: quarantine, and what else the node knows of how far its state is to be trusted.
//!
//! TL-4: a replica in quarantine applies nothing, serves no read and sends no snapshot, until a copy replaces its tree or an operator releases
//! it. The standing holds in memory at once, and is saved in the manifest soon after.

use super::Store;
use crate::state::error::StoreError;
use crate::state::replica::Replica;
use crate::state::replica::integrity::VERSION;
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::lasting::tamperlock::{Order, Quarantine, QuarantineCause, Standing};
use mareedb_ipc::wire::tamperlock::{ChainAnswer, ChainError, ChainQuery, ChainStatus, StandingChange};
use mareedb_ipc::world::wall_ms;
use std::sync::atomic::Ordering;

/// The most bytes of the text that says what is damaged: it goes to all nodes each second.
const DAMAGE_BYTES_MAX: usize = 512;

/// Begins a quarantine. One that has begun keeps its cause.
pub(super) fn quarantine(group: GroupId, standing: &mut Standing, cause: QuarantineCause) {
    standing.quarantine.get_or_insert_with(|| {
        tracing::error!(%group, "this node's copy goes into quarantine: {cause}");
        Quarantine { cause, since_unix_ms: wall_ms(), order: None }
    });
}

/// The cause for this damage.
pub(super) fn damaged(what: &str) -> QuarantineCause {
    QuarantineCause::Damaged(what[..what.floor_char_boundary(DAMAGE_BYTES_MAX)].to_owned())
}

impl Store {
    /// Takes what a call of a replica has found. Damage puts the replica into quarantine if others can heal it, and is an error as before if
    /// not. Whatever fails in quarantine ends no process.
    pub(super) fn contain<T>(&self, replica: &Replica, done: Result<T, StoreError>) -> Result<T, StoreError> {
        if let Err(StoreError::Damaged(what)) = &done
            && replica.standing.has_peers()
        {
            let begin = |standing: &mut _| quarantine(replica.group, standing, damaged(what));
            replica.standing.change(begin);
            self.announce_chain_news(replica.group);
        }
        if done.is_err() {
            replica.standing.check()?;
        }
        done
    }

    /// Whether a group's replica is in quarantine.
    pub fn is_quarantined(&self, group: GroupId) -> bool {
        self.replica(group).is_ok_and(|replica| replica.standing.check().is_err())
    }

    pub(super) fn announce_chain_news(&self, group: GroupId) {
        self.0.chain_news.lock().insert(group);
        self.0.has_chain_news.store(true, Ordering::Release);
    }

    /// The groups whose [`Store::chain_status`] has changed since the last call, in more than heads.
    pub fn take_chain_news(&self) -> Option<Vec<GroupId>> {
        let news = &self.0.has_chain_news;
        (news.load(Ordering::Relaxed) && news.swap(false, Ordering::AcqRel))
            .then(|| std::mem::take(&mut *self.0.chain_news.lock()).into_iter().collect())
    }

    /// Reports a replica's chain and standing. `has_peers`: whether its group has other replicas, if that is known. Never waits for the disk.
    ///
    /// # Errors
    /// No such replica.
    pub fn chain_status(&self, group: GroupId, has_peers: Option<bool>) -> Result<ChainStatus, StoreError> {
        let replica = self.replica(group)?;
        let (chain, is_sealing) = replica.chain_state();
        // Without a chain the manifest stays as older releases read it.
        if chain.is_some() {
            replica.standing.change(|standing| {
                standing.has_peers = has_peers.unwrap_or(standing.has_peers);
                VERSION.clone_into(&mut standing.version);
            });
        }
        Ok(ChainStatus { tree: replica.tree_number, chain, is_sealing, standing: replica.standing.get() })
    }

    /// Answers a question to a replica's chain.
    ///
    /// # Errors
    /// See [`ChainError`].
    pub fn ask_chain(&self, group: GroupId, query: ChainQuery) -> Result<ChainAnswer, ChainError> {
        let answer = self.replica(group).and_then(|replica| {
            replica.standing.check()?;
            let Some(reader) = replica.chain_reader() else {
                return Ok(Err(ChainError::Off));
            };
            self.keep_damage(self.contain(&replica, reader.answer(query)))
        });
        answer.unwrap_or_else(|error| match error {
            StoreError::Quarantined(why) => Err(ChainError::Quarantined(why)),
            other => Err(ChainError::NotReady(other.to_string())),
        })
    }

    /// Changes the standing of a group's replica, if that still has this tree, and saves it. Blocks for the disk.
    ///
    /// # Errors
    /// The change is not possible. Or the disk: then it holds in memory, and is saved later.
    pub fn change_standing(&self, group: GroupId, tree: u64, change: StandingChange) -> Result<(), StoreError> {
        let replica = self.replica(group)?;
        let refused = |why: &str| Err(StoreError::Refused(why.into()));
        if replica.tree_number != tree {
            return refused("its copy has just been replaced");
        }
        let has_chain = replica.chain_state().0.is_some();
        if change == StandingChange::Order(Order::Release) {
            if !has_chain {
                return refused("its files cannot be opened: it has to be rebuilt");
            }
            // What is not damaged can be read then.
            replica.tree().accept_files();
        } else if !has_chain && !replica.standing.is_quarantined() {
            return refused("it has no chain");
        }
        replica.standing.change(|standing| match change {
            StandingChange::Quarantine(cause) => quarantine(group, standing, cause),
            StandingChange::Confirm => standing.is_unconfirmed = false,
            StandingChange::Order(Order::Rebuild(order)) => {
                quarantine(group, standing, QuarantineCause::Ordered);
                if let Some(quarantine) = &mut standing.quarantine {
                    quarantine.order = Some(order);
                }
            }
            StandingChange::Order(Order::Release) => {
                if standing.quarantine.take().is_some() {
                    tracing::warn!(%group, "an operator has released this node's copy from quarantine");
                }
            }
        });
        self.announce_chain_news(group);
        self.save_standings()
    }

    /// Writes the manifest if a standing has changed. Blocks for the disk.
    pub(super) fn save_standings(&self) -> Result<(), StoreError> {
        let mut manifest = self.0.manifest.lock();
        let mut next = manifest.clone();
        for listed in &mut next.replicas {
            if let Ok(replica) = self.replica(listed.group) {
                listed.standing = replica.standing.get();
            }
        }
        if next == *manifest {
            return Ok(());
        }
        self.0.replace_manifest(&mut manifest, next)
    }
}
