//! MEM-13: tracks which replicas of a copied data directory are verified, so that a restart continues with the others.

use mareedb_ipc::wire::stable::log::{COPY_RECORD, NodeRecord};
use mareedb_ipc::wire::{RandomId, ReplicaId, decode_first, encode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The name of the node record that holds a [`Progress`].
const VERIFIED: &str = "copy-verified";

/// How far the verification of a copy has come.
#[derive(Serialize, Deserialize)]
struct Progress {
    copy: RandomId,
    replicas: BTreeSet<ReplicaId>,
    is_complete: bool,
}

/// The verification of this node's data directory.
#[derive(Default)]
pub(super) struct CopyCheck {
    /// Set while the directory is a copy that is not completely verified.
    progress: Option<Progress>,
    /// The end of the meta group's log when its replica was verified.
    meta_end: Option<u64>,
}

impl CopyCheck {
    /// Reads the node's records. The verification starts over if its record is unreadable or is about another copy.
    pub(super) fn new(records: &[NodeRecord]) -> CopyCheck {
        let value = |name| records.iter().find(|record| record.name == name).map(|record| &record.value[..]);
        let progress = value(COPY_RECORD).map(|copy| {
            let copy = decode_first(copy).map_or(RandomId(0), |(copy, _)| copy);
            let saved = value(VERIFIED).and_then(|saved| decode_first::<Progress>(saved).ok());
            let saved = saved.map(|(saved, _)| saved).filter(|saved| saved.copy == copy);
            saved.unwrap_or(Progress { copy, replicas: BTreeSet::new(), is_complete: false })
        });
        CopyCheck { progress: progress.filter(|it| !it.is_complete), meta_end: None }
    }

    /// Whether the directory is a copy that is not completely verified.
    pub(super) fn is_pending(&self) -> bool {
        self.progress.is_some()
    }

    /// Whether a replica must abstain. This includes one that is yet to be created, which the original may have had.
    pub(super) fn is_unverified(&self, replica: ReplicaId) -> bool {
        self.progress.as_ref().is_some_and(|progress| !progress.replicas.contains(&replica))
    }

    /// Returns the index from which the metadata lists all replicas that the original had. `log_end` is the end of the
    /// verified meta replica's log.
    pub(super) fn metadata_needed(&mut self, log_end: u64) -> u64 {
        let end = self.meta_end.get_or_insert(log_end);
        // Uncommitted entries may have been truncated since.
        *end = log_end.min(*end);
        *end
    }

    /// Adds the verified replicas, and returns the record to save if anything has changed.
    pub(super) fn record(
        &mut self,
        verified: impl Iterator<Item = ReplicaId>,
        is_complete: bool,
    ) -> Option<NodeRecord> {
        let progress = self.progress.as_mut()?;
        let before = progress.replicas.len();
        progress.replicas.extend(verified);
        if is_complete {
            (progress.replicas, progress.is_complete) = (BTreeSet::new(), true);
        } else if progress.replicas.len() == before {
            return None;
        }
        let record = NodeRecord { name: VERIFIED.into(), value: encode(progress).into() };
        self.progress.take_if(|progress| progress.is_complete);
        Some(record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mem_13_each_replica_stays_unverified_across_restarts_until_it_is_recorded() {
        let copy = |id| NodeRecord { name: COPY_RECORD.into(), value: encode(&RandomId(id)).into() };
        let unverified = |check: &CopyCheck| [1, 2].map(|id| check.is_unverified(ReplicaId(id)));
        assert_eq!(unverified(&CopyCheck::new(&[])), [false, false]);
        let mut check = CopyCheck::new(&[copy(7)]);
        assert_eq!(unverified(&check), [true, true]);
        let first = check.record([ReplicaId(1)].into_iter(), false).unwrap();
        assert!(check.record([ReplicaId(1)].into_iter(), false).is_none());
        assert_eq!(unverified(&CopyCheck::new(&[copy(7), first])), [false, true]);
        let all = check.record(std::iter::empty(), true).unwrap();
        assert!(!check.is_pending() && !CopyCheck::new(&[copy(7), all.clone()]).is_pending());
        assert_eq!(unverified(&CopyCheck::new(&[copy(8), all])), [true, true], "a copy of a verified copy");
    }
}
