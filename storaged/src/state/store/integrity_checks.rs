//! Background checks of a node's own state: computing seals and scrubbing files.

use super::{Listener, Store};
use crate::state::error::StoreError;
use crate::state::replica::Replica;
use crate::state::seal::Sealed;
use mareedb_ipc::wire::stable::tamperlock::IntegrityStatus;
use mareedb_planted::planted;
use std::sync::atomic::Ordering;

/// Maximum number of replicas scrubbed per round. If there are more, they are visited round-robin.
const SCRUBBED_MAX: usize = 32;
/// Bytes per round, over all replicas, after which only modified files are read.
const ROUND_BYTES: u64 = 32 << 20;
/// The oldest seal gets one of this many steps, so that a stream of smaller ones cannot starve it.
const OLDEST_SEAL_TURNS: usize = 8;

/// Returns the replicas that a round scrubs. The first may use up the budget, so each of them comes first in turn.
fn select_for_round<T>(replicas: &mut [T], round: usize) -> &[T] {
    let chunks = replicas.len().div_ceil(SCRUBBED_MAX).max(1);
    let Some(chunk) = replicas.chunks_mut(SCRUBBED_MAX).nth(round % chunks) else {
        return &[];
    };
    chunk.rotate_left(round / chunks % chunk.len());
    chunk
}

impl Store {
    /// Sets the callback that runs when a seal has been applied, and [`Store::compute_seals`] has work.
    pub fn set_seal_listener(&self, listener: Listener) {
        *self.0.seal_listener.write() = Some(listener);
    }

    pub(super) fn notify_sealed(&self) {
        if let Some(listener) = &*self.0.seal_listener.read() {
            listener();
        }
    }

    /// Continues the seals until a step leaves one unfinished. Returns whether steps remain. Blocks on disk I/O.
    ///
    /// LIVE-20: seals are computed one after another, small ones first and otherwise the oldest. If they took turns,
    /// all would finish late, and a restart would lose the work on all of them.
    ///
    /// # Errors
    /// Returns an error if disk I/O fails.
    pub fn compute_seals(&self) -> Result<bool, StoreError> {
        let (mut replicas, mut more) = (self.all_replicas(), false);
        let is_by_age = self.0.seal_turns.fetch_add(1, Ordering::Relaxed).is_multiple_of(OLDEST_SEAL_TURNS);
        let place = |(class, applied_at)| (if is_by_age { 0 } else { class }, applied_at);
        replicas.sort_by_cached_key(|replica| replica.pending_seal().map(place));
        for replica in replicas {
            let step = replica.seal_step(|sealed| self.record_seal(&replica, sealed));
            more |= self.handle_check_result(&replica, step)? == Some(true);
            planted!(SealsTakeTurns => continue);
            if more {
                break;
            }
        }
        Ok(more)
    }

    fn record_seal(&self, replica: &Replica, sealed: Sealed) -> Result<(), StoreError> {
        let Sealed { head, inconsistency, .. } = sealed;
        let inconsistency =
            inconsistency.map(|inconsistency| format!("{}: {inconsistency}", replica.tree().dir().display()));
        // Quarantine before publishing the root, so that a state known to be wrong cannot outvote another replica.
        let checked = inconsistency.map_or(Ok(()), |message| Err(StoreError::Damaged(message)));
        self.handle_check_result(replica, checked)?;
        let keep = |integrity: &mut IntegrityStatus| integrity.seal = Some(head);
        replica.integrity.change(keep);
        tracing::info!(group = %replica.group, size = head.size, "seal computed");
        let saved = self.save_integrity();
        self.mark_chain_changed(replica.group);
        saved
    }

    /// Verifies the files that are due and saves each replica's integrity status. Must be called once per second.
    /// Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns an error if disk I/O fails.
    pub fn scrub(&self) -> Result<(), StoreError> {
        #[cfg(feature = "faults")]
        self.poll_divergence_file();
        let mut replicas = self.all_replicas();
        let mut budget = ROUND_BYTES;
        for replica in select_for_round(&mut replicas, self.0.scrubbed.fetch_add(1, Ordering::Relaxed)) {
            if replica.integrity.is_quarantined() || replica.legacy().skips_scrubbing() {
                continue;
            }
            let tree = replica.tree();
            if replica.integrity.has_peers() {
                self.handle_check_result(replica, tree.check_file_list())?;
            }
            self.handle_check_result(replica, tree.scrub(&mut budget))?;
        }
        self.save_integrity()
    }

    /// Handles the result of an integrity check, and returns `None` if it found damage. A replica with no peers to
    /// rebuild from keeps serving: reads that hit the damage fail, and all others are correct.
    fn handle_check_result<T>(
        &self,
        replica: &Replica,
        result: Result<T, StoreError>,
    ) -> Result<Option<T>, StoreError> {
        match self.quarantine_on_damage(replica, result) {
            Err(StoreError::Quarantined(_)) => Ok(None),
            Err(StoreError::Damaged(message)) => {
                tracing::error!(group = %replica.group, "the state is damaged, and no other node has a replica to rebuild it from: {message}");
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn each_replica_is_scrubbed_first_in_turn() {
        for count in [0, 1, 5, 32, 33, 64, 100] {
            let first = |round| select_for_round(&mut Vec::from_iter(0..count), round).first().copied();
            assert_eq!((0..128).filter_map(first).collect::<BTreeSet<_>>().len(), count);
        }
    }
}
