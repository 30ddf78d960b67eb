//! Manages a replica's integrity status: its quarantine, and other evidence of whether its state can be trusted.
//!
//! TL-4: a replica in quarantine applies no entries, serves no reads and sends no snapshots until its tree is rebuilt
//! or an operator releases it. A status change takes effect in memory immediately, and is saved to the manifest soon
//! after.

use super::Store;
use crate::state::error::StoreError;
use crate::state::replica::Replica;
use crate::state::replica::integrity::VERSION;
use mareedb_ipc::wire::GroupId;
use mareedb_ipc::wire::lasting::tamperlock::{Order, Quarantine, QuarantineCause, Standing};
use mareedb_ipc::wire::tamperlock::{ChainAnswer, ChainError, ChainQuery, ChainStatus, StandingChange};
use mareedb_ipc::world::wall_ms;
use std::sync::atomic::Ordering;

/// Maximum length of a damage description, which is sent to all nodes every second.
const DAMAGE_BYTES_MAX: usize = 512;

/// Quarantines a replica. If it is already in quarantine, the original cause is kept.
pub(super) fn quarantine(group: GroupId, standing: &mut Standing, cause: QuarantineCause) {
    standing.quarantine.get_or_insert_with(|| {
        tracing::error!(%group, "this node's replica goes into quarantine: {cause}");
        Quarantine { cause, since_unix_ms: wall_ms(), order: None }
    });
}

/// Converts a damage description into a quarantine cause, truncating it if necessary.
pub(super) fn damaged(what: &str) -> QuarantineCause {
    QuarantineCause::Damaged(what[..what.floor_char_boundary(DAMAGE_BYTES_MAX)].to_owned())
}

impl Store {
    /// Quarantines the replica if `result` reports damage and peers can rebuild it. Without peers the error is returned
    /// unchanged.
    ///
    /// Any error of a quarantined replica becomes [`StoreError::Quarantined`], which does not make the process exit.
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

    /// Returns the groups whose [`Store::chain_status`] has changed since the last call, ignoring changes of the head
    /// alone.
    pub fn take_chain_news(&self) -> Option<Vec<GroupId>> {
        let news = &self.0.has_chain_news;
        (news.load(Ordering::Relaxed) && news.swap(false, Ordering::AcqRel))
            .then(|| std::mem::take(&mut *self.0.chain_news.lock()).into_iter().collect())
    }

    /// Returns a replica's chain and integrity status. If given, `has_peers` records whether its group has other
    /// replicas. Never blocks on disk I/O.
    ///
    /// # Errors
    /// Returns an error if the replica does not exist.
    pub fn chain_status(&self, group: GroupId, has_peers: Option<bool>) -> Result<ChainStatus, StoreError> {
        let replica = self.replica(group)?;
        let (chain, is_sealing) = replica.chain_state();
        // Without a chain, the manifest must stay readable by older releases.
        if chain.is_some() {
            replica.standing.change(|standing| {
                standing.has_peers = has_peers.unwrap_or(standing.has_peers);
                VERSION.clone_into(&mut standing.version);
            });
        }
        Ok(ChainStatus { tree: replica.tree_number, chain, is_sealing, standing: replica.standing.get() })
    }

    /// Executes a query on a replica's chain.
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

    /// Changes and saves a replica's integrity status, provided that it still uses `tree`. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns an error if the change is rejected or disk I/O fails. After an I/O error, the change remains in effect
    /// in memory and is saved later.
    pub fn change_standing(&self, group: GroupId, tree: u64, change: StandingChange) -> Result<(), StoreError> {
        let replica = self.replica(group)?;
        let refused = |why: &str| Err(StoreError::Refused(why.into()));
        if replica.tree_number != tree {
            return refused("the replica has just been replaced; check its status before retrying");
        }
        let has_chain = replica.chain_state().0.is_some();
        if change == StandingChange::Order(Order::Release) {
            if !has_chain {
                return refused("the replica's files cannot be opened, so it must be rebuilt");
            }
            // Accept the files as they are, so that the undamaged data can be read.
            replica.tree().accept_files();
        } else if !has_chain && !replica.standing.is_quarantined() {
            return refused("the replica has no chain");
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
                    tracing::warn!(%group, "an operator released this node's replica from quarantine");
                }
            }
        });
        self.announce_chain_news(group);
        self.save_standings()
    }

    /// Writes the manifest if any integrity status has changed. Blocks on disk I/O.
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
