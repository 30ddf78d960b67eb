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
use mareedb_ipc::wire::stable::tamperlock::{IntegrityStatus, OperatorOrder, Quarantine, QuarantineCause};
use mareedb_ipc::wire::tamperlock::{ChainError, ChainQuery, ChainQueryResponse, ChainStatus, IntegrityChange};
use mareedb_ipc::world::wall_ms;
use std::sync::atomic::Ordering;

/// Maximum length of a damage description, which is sent to all nodes every second.
const DAMAGE_BYTES_MAX: usize = 512;

/// Quarantines a replica. If it is already in quarantine, the original cause is kept, unless the new one is a fork.
pub(super) fn quarantine(group: GroupId, integrity: &mut IntegrityStatus, cause: QuarantineCause) {
    if cause == QuarantineCause::Forked {
        // TL-9: the other causes lead to a rebuild, and an order for one was given without knowing of the fork.
        integrity.quarantine.take_if(|it| !matches!(it.cause, QuarantineCause::Forked | QuarantineCause::Discarded));
    }
    integrity.quarantine.get_or_insert_with(|| {
        tracing::error!(%group, "this node's replica goes into quarantine: {cause}");
        Quarantine { cause, since_unix_ms: wall_ms(), order: None }
    });
}

/// Converts a damage description into a quarantine cause, truncating it if necessary.
pub(super) fn damaged(message: &str) -> QuarantineCause {
    QuarantineCause::Damaged(message[..message.floor_char_boundary(DAMAGE_BYTES_MAX)].to_owned())
}

impl Store {
    /// Quarantines the replica if `result` reports damage and peers can rebuild it. Without peers the error is returned
    /// unchanged.
    ///
    /// Any error of a quarantined replica becomes [`StoreError::Quarantined`], which does not make the process exit.
    pub(super) fn quarantine_on_damage<T>(
        &self,
        replica: &Replica,
        result: Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        if let Err(StoreError::Damaged(message)) = &result
            && replica.integrity.has_peers()
        {
            let begin = |integrity: &mut _| quarantine(replica.group, integrity, damaged(message));
            replica.integrity.change(begin);
            self.mark_chain_changed(replica.group);
        }
        if result.is_err() {
            replica.integrity.check()?;
        }
        result
    }

    /// Whether a group's replica is in quarantine.
    pub fn is_quarantined(&self, group: GroupId) -> bool {
        self.replica(group).is_ok_and(|replica| replica.integrity.check().is_err())
    }

    pub(super) fn mark_chain_changed(&self, group: GroupId) {
        self.0.changed_chains.lock().insert(group);
        self.0.chains_changed.store(true, Ordering::Release);
    }

    /// Returns the groups whose [`Store::chain_status`] has changed since the last call, ignoring changes of the head
    /// alone.
    pub fn take_changed_chains(&self) -> Option<Vec<GroupId>> {
        let changed = &self.0.chains_changed;
        (changed.load(Ordering::Relaxed) && changed.swap(false, Ordering::AcqRel))
            .then(|| std::mem::take(&mut *self.0.changed_chains.lock()).into_iter().collect())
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
            replica.integrity.change(|integrity| {
                integrity.has_peers = has_peers.unwrap_or(integrity.has_peers);
                VERSION.clone_into(&mut integrity.version);
            });
        }
        let (lacks_space, integrity) = (replica.lacks_space(), replica.integrity.get());
        Ok(ChainStatus { tree: replica.tree_number, chain, is_sealing, lacks_space, integrity })
    }

    /// Executes a query on a replica's chain.
    ///
    /// # Errors
    /// See [`ChainError`].
    pub fn query_chain(&self, group: GroupId, query: ChainQuery) -> Result<ChainQueryResponse, ChainError> {
        let response = self.replica(group).and_then(|replica| {
            replica.integrity.check()?;
            let Some(reader) = replica.chain_reader() else {
                return Ok(Err(ChainError::Off));
            };
            self.record_damage(self.quarantine_on_damage(&replica, reader.query(query)))
        });
        response.unwrap_or_else(|error| match error {
            StoreError::Quarantined(reason) => Err(ChainError::Quarantined(reason)),
            other => Err(ChainError::NotReady(other.to_string())),
        })
    }

    /// Changes and saves a replica's integrity status, provided that it still uses `tree`. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns an error if the change is rejected or disk I/O fails. After an I/O error, the change remains in effect
    /// in memory and is saved later.
    pub fn change_integrity(&self, group: GroupId, tree: u64, change: IntegrityChange) -> Result<(), StoreError> {
        let replica = self.replica(group)?;
        let reject = |reason: &str| Err(StoreError::Rejected(reason.into()));
        if replica.tree_number != tree {
            return reject("the replica has just been replaced; check its status before retrying");
        }
        if let IntegrityChange::Discard { size } = change {
            return self.discard(&replica, size);
        }
        let has_chain = replica.chain_state().0.is_some();
        if change == IntegrityChange::Order(OperatorOrder::Release) {
            if !has_chain {
                return reject("the replica's files cannot be opened, so it must be rebuilt");
            }
            // Accept the files as they are, so that the undamaged data can be read.
            replica.tree().accept_files();
            replica.clear_shortage();
        } else if !has_chain && !replica.integrity.is_quarantined() {
            return reject("the replica has no chain");
        }
        replica.integrity.change(|integrity| match change {
            IntegrityChange::Quarantine(cause) => quarantine(group, integrity, cause),
            IntegrityChange::Confirm => integrity.is_unconfirmed = false,
            IntegrityChange::Discard { .. } => {}
            IntegrityChange::Order(OperatorOrder::Rebuild(order)) => {
                quarantine(group, integrity, QuarantineCause::Ordered);
                if let Some(quarantine) = &mut integrity.quarantine {
                    quarantine.order = Some(order);
                }
            }
            IntegrityChange::Order(OperatorOrder::Release) => {
                if integrity.quarantine.take().is_some() {
                    tracing::warn!(%group, "an operator released this node's replica from quarantine");
                }
            }
        });
        self.mark_chain_changed(group);
        self.save_integrity()
    }

    /// Writes the manifest if any integrity status has changed. Blocks on disk I/O.
    pub(super) fn save_integrity(&self) -> Result<(), StoreError> {
        let mut manifest = self.0.manifest.lock();
        let mut next = manifest.clone();
        for listed in &mut next.replicas {
            if let Ok(replica) = self.replica(listed.group) {
                listed.integrity = replica.integrity.get();
            }
        }
        if next == *manifest {
            return Ok(());
        }
        self.0.replace_manifest(&mut manifest, next)
    }
}
