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
use mareedb_planted::planted;
use std::collections::VecDeque;
use std::ops::Bound;

/// Approximate number of superseded versions removed per round.
const GC_BATCH_SIZE: usize = 4096;
/// Approximate size of their keys.
const GC_BATCH_BYTES: usize = 4 << 20;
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
        let upto = self.gc_progress.lock().upto;
        if upto < oldest {
            let (mut from, end, mut flushed) = (keys::garbage(upto, b""), keys::garbage(oldest, b""), self.written());
            while from < end {
                let Some(next) = self.remove_garbage(from, &end)? else {
                    return Ok(());
                };
                from = next;
                // Tombstones must not accumulate faster than they are flushed.
                if self.unflushed().min(self.written() - flushed) >= 2 * FLUSH_BYTES {
                    self.flush_for_cleanup()?;
                    flushed = self.written();
                }
            }
            self.gc_progress.lock().advance(oldest, (newest, seqno));
        }
        planted!(HistoryEarly => self.tree().set_horizon(CompactionHorizon { revision: newest, seqno }));
        let horizon = self.gc_progress.lock().horizon();
        if self.tree().newly_expired_bytes(horizon) >= FLUSH_BYTES {
            self.flush_for_cleanup()?;
        }
        Ok(())
    }

    /// Removes one round of the garbage pairs in `[from, end)` with their versions. Returns the key reached, or `None`
    /// if a snapshot has replaced the tree.
    fn remove_garbage(&self, from: Vec<u8>, end: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        // Scan without the writer lock. Only a restore that replaces other data modifies history before the horizon.
        let restore = || {
            self.with_state(|state| {
                (state.partition.has_abandoned_restore, state.extension.restore.map(|it| it.backup))
            })
        };
        let restore_before = restore();
        let pin = self.tree().pin();
        let (old, upto) = garbage(&pin, &from, end)?;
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
            if restore() != restore_before {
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

/// Returns one round of the garbage pairs in `[from, end)`, and the key reached.
pub(crate) fn garbage(pin: &Pin, from: &[u8], end: &[u8]) -> Result<(Vec<Garbage>, Vec<u8>), StoreError> {
    let (mut found, mut bytes) = (Vec::<Garbage>::new(), 0);
    for pair in pin.range(Bound::Included(from.to_vec()), Bound::Excluded(end.to_vec())) {
        let (key, value) = pair?;
        // A deletion must be removed together with the version that it hides, or that version would reappear (SM-6).
        // Their garbage keys differ only in the final revision.
        let shared = &key[..key.len().saturating_sub(size_of::<Revision>())];
        let is_full = found.len() >= GC_BATCH_SIZE || bytes >= GC_BATCH_BYTES;
        if is_full && found.last().is_some_and(|last| !last.key.starts_with(shared)) {
            return Ok((found, key));
        }
        bytes += key.len();
        found.push(Garbage { key, is_large: value == records::LARGE });
    }
    Ok((found, end.to_vec()))
}
