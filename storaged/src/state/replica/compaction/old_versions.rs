//! Garbage-collects superseded versions that are no longer readable (SM-6).
//!
//! Compaction drops most of them ([`crate::state::engine::compaction_horizon`]). Versions that are large or from format
//! level 0 each have a garbage pair, and are removed here. Such a version does not record when it was superseded; only
//! a newer version or a deletion hides it. The compaction horizon may therefore advance only as far as these removals
//! have been flushed. After a crash, the log is replayed from that flush, with the horizon of that point.

use crate::state::engine::compaction_horizon::CompactionHorizon;
use crate::state::error::StoreError;
use crate::state::replica::Replica;
use crate::state::tree::{Changes, Pin};
use crate::state::{keys, records};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::world::{Failpoint, failpoint};
use std::collections::VecDeque;
use std::ops::Bound;

/// Approximate number of superseded versions removed per round.
const GC_BATCH_SIZE: usize = 4096;
/// A flush is triggered when making the horizon durable would allow this many bytes of files to be dropped.
const FLUSH_BYTES: u64 = 16 << 20;

/// The progress of garbage collection.
#[derive(Default)]
pub(crate) struct GcProgress {
    /// Versions superseded before this revision have been removed, or may be dropped by compaction.
    upto: Revision,
    /// Ascending pairs of revision and sequence number. Batches below the sequence number contain no later revision.
    marks: VecDeque<(Revision, u64)>,
}

impl GcProgress {
    /// Returns the compaction horizon that applies once all writes so far are durable.
    pub(crate) fn horizon(&self) -> CompactionHorizon {
        let passed = self.marks.iter().rev().find(|(at, _)| *at < self.upto);
        CompactionHorizon { revision: self.upto, seqno: passed.map_or(0, |(_, seqno)| *seqno) }
    }

    fn advance(&mut self, upto: Revision, mark: (Revision, u64)) {
        self.upto = upto;
        self.marks.push_back(mark);
        let passed = self.marks.iter().filter(|(at, _)| *at < upto).count();
        self.marks.drain(..passed.saturating_sub(1));
    }
}

/// The garbage pair of a superseded version, which is removed together with it.
pub(crate) struct Garbage {
    key: Vec<u8>,
    /// Whether the version is large.
    is_large: bool,
}

impl Replica {
    /// Removes the expired versions that have a garbage pair, and lets compaction drop the others.
    pub(crate) fn collect_old_versions(&self) -> Result<(), StoreError> {
        let _guard = self.gc_lock.lock();
        let (oldest, newest, pin) = self.history_bounds();
        let seqno = pin.seqno();
        drop(pin);
        let mut from = self.gc_progress.lock().upto;
        if from < oldest {
            while from < oldest {
                let Some(upto) = self.remove_garbage(from, oldest)? else {
                    return Ok(());
                };
                from = upto;
            }
            self.gc_progress.lock().advance(oldest, (newest, seqno));
        }
        if failpoint(Failpoint::HistoryEarly) {
            let revision = newest;
            self.tree().set_horizon(CompactionHorizon { revision, seqno });
        }
        let horizon = self.gc_progress.lock().horizon();
        if self.tree().newly_expired_bytes(horizon) >= FLUSH_BYTES {
            self.flush_for_cleanup()?;
        }
        Ok(())
    }

    /// Removes one round of versions that were superseded in `[from, horizon)` and have a garbage pair. Returns the
    /// revision reached, or `None` if a snapshot has replaced the tree.
    fn remove_garbage(&self, from: Revision, horizon: Revision) -> Result<Option<Revision>, StoreError> {
        // Scan without the writer lock. Only a restore that replaces an abandoned one modifies history before the
        // horizon.
        let is_abandoned = || self.with_state(|state| state.partition.has_abandoned_restore);
        let was_abandoned = is_abandoned();
        let pin = self.tree().pin();
        let (old, upto) = garbage(&pin, from, horizon)?;
        let mut changes = Changes::new();
        let mut released = Vec::new();
        for Garbage { key, is_large } in old {
            let (_, history) =
                keys::parse_garbage(&key).ok_or_else(|| StoreError::Damaged("invalid garbage key".into()))?;
            if is_large {
                released.extend(pin.pointer_of(history)?);
            }
            changes.insert(history.to_vec(), None);
            changes.insert(key, None);
        }
        if !changes.is_empty() {
            let writer = self.lock_writer();
            if writer.replaced {
                return Ok(None);
            }
            if was_abandoned && !is_abandoned() {
                return Ok(Some(from));
            }
            self.write(changes);
        }
        for pointer in released {
            self.tree().values().release(&pointer);
        }
        Ok(Some(upto))
    }
}

/// Returns one round of garbage pairs for versions superseded in `[from, horizon)`, and the revision reached.
pub(crate) fn garbage(pin: &Pin, from: Revision, horizon: Revision) -> Result<(Vec<Garbage>, Revision), StoreError> {
    let mut found = Vec::new();
    let mut last = None;
    let start = Bound::Included(keys::garbage(from, b""));
    let end = Bound::Excluded(keys::garbage(horizon, b""));
    for pair in pin.range(start, end) {
        let (key, value) = pair?;
        let (revision, _) =
            keys::parse_garbage(&key).ok_or_else(|| StoreError::Damaged("invalid garbage key".into()))?;
        // Stop only between revisions. A deletion must be removed together with the version that it hides, or that
        // version would reappear (SM-6).
        if found.len() >= GC_BATCH_SIZE && last != Some(revision) {
            return Ok((found, revision));
        }
        last = Some(revision);
        let is_large = value == records::LARGE;
        found.push(Garbage { key, is_large });
    }
    Ok((found, horizon))
}
