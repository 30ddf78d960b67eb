//! Removes the retained history of the keys that a split has given to another partition (PART-12).
//!
//! A prefix may be retained for months, and every descendant of a partition would otherwise keep all of its history.

use crate::state::error::StoreError;
use crate::state::keys;
use crate::state::replica::Replica;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::log::KeyRange;

/// The progress of the search for foreign changes. It starts again after each split and restart.
#[derive(Default)]
pub(crate) struct Search {
    range: Option<KeyRange>,
    /// The bounds of the `b` pairs that remain to be checked.
    remaining: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Replica {
    /// Removes one batch of foreign changes with their versions. Returns whether there may be more.
    pub(crate) fn collect_foreign_history(&self) -> Result<bool, StoreError> {
        let Some(range) = self.with_state(|state| state.partition.history_range().cloned()) else {
            return Ok(false);
        };
        let mut search = self.foreign_history.lock();
        if search.range.as_ref() != Some(&range) {
            let remaining = self.with_state(|state| {
                let shared = state.extension.retained.iter().filter(|it| !range.has_prefix(&it.prefix));
                let bound = |id, revision| keys::retained_change(id, revision, b"");
                let end = Revision(state.clock.0.saturating_add(1));
                shared.map(|it| (bound(it.id, Revision(0)), bound(it.id, end))).collect()
            });
            *search = Search { range: Some(range.clone()), remaining };
        }
        let Some((from, to)) = search.remaining.last_mut() else {
            return Ok(false);
        };
        match self.remove_change_batch(from.clone(), to, |key| !range.contains(key))? {
            Some(next) => *from = next,
            None => drop(search.remaining.pop()),
        }
        Ok(true)
    }
}
