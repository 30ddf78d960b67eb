//! Garbage-collects the expired history of retained prefixes.

use crate::state::error::StoreError;
use crate::state::keys::{self, HistorySpace};
use crate::state::records;
use crate::state::records::change_list::RetainedChange;
use crate::state::replica::Replica;
use crate::state::tree::Changes;
use mareedb_ipc::wire::Revision;
use std::collections::BTreeMap;
use std::ops::Bound;

/// Maximum number of changes removed per batch.
const GC_BATCH_SIZE: usize = if cfg!(test) { 5 } else { 4096 };

/// The progress of garbage collection for retained prefixes. It avoids slow rescans of tombstones.
#[derive(Default)]
pub(crate) struct GcProgress {
    /// For each prefix id, the revision before which all changes have been removed.
    upto: BTreeMap<Revision, Revision>,
    /// Whether the changes of prefixes that are no longer retained have been removed. Valid only while `upto` lists
    /// exactly the retained prefixes.
    is_swept: bool,
}

impl Replica {
    /// Removes the changes and versions of retained prefixes that are no longer readable.
    pub(crate) fn collect_retained(&self) -> Result<(), StoreError> {
        let mut gc_progress = self.retained_gc_progress.lock();
        let (newest, all) = self.with_state(|state| (state.clock, state.extension.retained.clone()));
        let first_of = |id: Revision| keys::retained_change(id, Revision(0), b"");
        gc_progress.is_swept &= gc_progress.upto.keys().eq(all.iter().map(|it| &it.id));
        if !gc_progress.is_swept {
            // A concurrently added prefix has an id above `newest`.
            let begins = [Revision(0)].into_iter().chain(all.iter().map(|it| it.id.next()));
            let ends = all.iter().map(|it| it.id).chain([Revision(newest.0.saturating_add(1))]);
            for (begin, end) in begins.zip(ends) {
                self.remove_changes(first_of(begin), &first_of(end))?;
            }
            // A prefix that is added and removed between two calls is swept after the next prefix change or restart.
            gc_progress.is_swept = true;
            gc_progress.upto.retain(|id, _| all.iter().any(|it| it.id == *id));
        }
        for retained in &all {
            let upto = gc_progress.upto.entry(retained.id).or_default();
            let at = |revision| keys::retained_change(retained.id, revision, b"");
            self.remove_changes(at(*upto), &at(retained.oldest))?;
            *upto = retained.oldest;
        }
        Ok(())
    }

    /// Removes the `b` pairs of `[from, to)`, each with the version that it has superseded.
    fn remove_changes(&self, mut from: Vec<u8>, to: &[u8]) -> Result<(), StoreError> {
        while let Some(next) = self.remove_change_batch(from, to, |_| true)? {
            from = next;
        }
        Ok(())
    }

    /// Checks one batch of the `b` pairs of `[from, to)`, and removes those whose user key is selected. Returns the pair
    /// at which to continue, if there is one.
    pub(super) fn remove_change_batch(
        &self,
        from: Vec<u8>,
        to: &[u8],
        is_selected: impl Fn(&[u8]) -> bool,
    ) -> Result<Option<Vec<u8>>, StoreError> {
        if from[..] >= *to {
            return Ok(None);
        }
        let pin = self.tree().pin();
        let (mut removals, mut bytes, mut next) = (Changes::new(), 0, None);
        for (number, pair) in pin.range(Bound::Included(from), Bound::Excluded(to.to_vec())).enumerate() {
            let (pair, change) = pair?;
            if number == GC_BATCH_SIZE {
                next = Some(pair);
                break;
            }
            let (revision, key) =
                keys::parse_retained_change(&pair).ok_or_else(|| StoreError::Damaged("invalid change key".into()))?;
            if !is_selected(key) {
                continue;
            }
            if let (_, Some(before), _) = records::read::<RetainedChange<'_>>(&change)? {
                let version = HistorySpace::Retained.key(keys::superseded(key, before, revision));
                bytes += pin.get(&version)?.map_or(0, |value| version.len() + value.len());
                removals.insert(version, None);
            }
            bytes += pair.len();
            removals.insert(pair, None);
        }
        if !removals.is_empty() {
            let writer = self.lock_writer();
            if writer.replaced {
                return Ok(None);
            }
            self.write(removals);
            self.cleanup.lock().release_retained(bytes as u64);
        }
        Ok(next)
    }
}
