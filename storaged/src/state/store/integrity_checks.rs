//! The work by which a node checks its own state: seals, and the scrub of its files.

use super::Store;
use crate::state::error::StoreError;
use crate::state::replica::Replica;
use crate::state::seal::Sealed;
use mareedb_ipc::wire::lasting::tamperlock::{CHAIN_LEVEL, Standing};
use std::sync::atomic::Ordering;

/// Replicas whose files one round looks at. More of them take turns.
const SCRUBBED_MAX: usize = 32;

impl Store {
    /// Takes one step of each seal that is being computed. Returns whether more are left. Blocks for the disk.
    ///
    /// # Errors
    /// The disk.
    pub fn compute_seals(&self) -> Result<bool, StoreError> {
        let mut more = false;
        for replica in self.all_replicas() {
            let step = replica.seal_step(|sealed| self.take_seal(&replica, sealed));
            more |= self.audited(&replica, step)? == Some(true);
        }
        Ok(more)
    }

    fn take_seal(&self, replica: &Replica, sealed: Sealed) -> Result<(), StoreError> {
        let Sealed { head, flaw, .. } = sealed;
        let flaw = flaw.map(|flaw| format!("{}: {flaw}", replica.tree().dir().display()));
        // Before its root shows: the root of a state that is known to be wrong outvotes nobody.
        let checked = flaw.map_or(Ok(()), |what| Err(StoreError::Damaged(what)));
        self.audited(replica, checked)?;
        let keep = |standing: &mut Standing| standing.seal = Some(head);
        replica.standing.change(keep);
        tracing::info!(group = %replica.group, size = head.size, "the seal is computed");
        let saved = self.save_standings();
        self.announce_chain_news(replica.group);
        saved
    }

    /// Reads the files that are due, and saves the standings. To be called once a second. Blocks for the disk.
    ///
    /// # Errors
    /// The disk.
    pub fn scrub(&self) -> Result<(), StoreError> {
        #[cfg(feature = "faults")]
        self.take_odd_request();
        let mut replicas = self.all_replicas();
        if replicas.len() > SCRUBBED_MAX {
            let first = self.0.scrubbed.fetch_add(SCRUBBED_MAX, Ordering::Relaxed) % replicas.len();
            replicas.rotate_left(first);
            replicas.truncate(SCRUBBED_MAX);
        }
        for replica in replicas {
            if replica.standing.is_quarantined() || replica.level() < CHAIN_LEVEL {
                continue;
            }
            let tree = replica.tree();
            if replica.standing.has_peers() {
                self.audited(&replica, tree.check_list())?;
            }
            self.audited(&replica, tree.scrub())?;
        }
        self.save_standings()
    }

    /// `None`: damage was found. A replica that nobody can heal serves on: reads that meet the damage fail, and all others are right.
    fn audited<T>(&self, replica: &Replica, done: Result<T, StoreError>) -> Result<Option<T>, StoreError> {
        match self.contain(replica, done) {
            Err(StoreError::Quarantined(_)) => Ok(None),
            Err(StoreError::Damaged(what)) => {
                tracing::error!(group = %replica.group, "the state is damaged, and no other node has a copy: {what}");
                Ok(None)
            }
            done => done.map(Some),
        }
    }
}
