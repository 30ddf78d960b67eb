//! Finds the versions that a change has written and replaced.
//!
//! A version enters the history no earlier than the batch of the change that needs it, so older runs are not searched.
//! The two versions are adjacent there, so one seek usually finds both.

use super::range::{self, ReadPoint};
use super::stored::Stored;
use crate::state::error::StoreError;
use crate::state::keys::{self, HistorySpace};
use crate::state::tree::Pin;
use crate::state::values::ValuePointer;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;

/// Looks up the versions of consecutive changes.
pub(super) struct EventReader<'a> {
    pin: &'a Pin,
    space: HistorySpace,
    /// Whether the last written version was still current, in which case the next one probably is too.
    expects_current: bool,
    /// Which of the searched runs had the last written version. Keys that are renewed periodically enter the history
    /// after similar times.
    likely_run: usize,
    /// The version that the last lookup found directly after its own, with the revision that replaced it.
    replaced: Option<(Revision, Stored)>,
}

impl<'a> EventReader<'a> {
    pub(super) fn new(pin: &'a Pin, space: HistorySpace) -> EventReader<'a> {
        EventReader { pin, space, expects_current: true, likely_run: 0, replaced: None }
    }

    fn at(&self, revision: Revision) -> ReadPoint {
        ReadPoint { revision, space: self.space, has_changes: false }
    }

    /// Returns the version that a put has written. `seqno` is the batch of the change.
    pub(super) fn written(
        &mut self,
        key: &Bytes,
        revision: Revision,
        seqno: u64,
    ) -> Result<Option<Stored>, StoreError> {
        if self.expects_current
            && let Some(current) = range::find(self.pin, key, None)?
            && current.revision()? == revision
        {
            return Ok(Some(current));
        }
        self.expects_current = false;
        let [first, last] = [revision, Revision(0)].map(|at| self.space.key(keys::history(key, at)));
        let (snapshot, likely) = (self.pin.stored(), self.likely_run);
        let runs = || snapshot.search_since(&first, &last, seqno).enumerate();
        for (run, pairs) in runs().nth(likely).into_iter().chain(runs().filter(|(run, _)| *run != likely)) {
            let mut written = None;
            for pair in pairs {
                let (tree_key, raw) = pair?;
                let stored = Stored { key: key.clone(), raw };
                if !tree_key.starts_with(&first) {
                    if keys::superseded_at(&tree_key) == Some(revision) {
                        self.replaced = Some((revision, stored));
                    }
                    break;
                }
                self.likely_run = run;
                if ValuePointer::decode(&stored.raw).is_some() {
                    // SM-13: a newer run has another pointer if the value has been moved.
                    return Ok(self.pin.stored().get(&tree_key)?.map(|raw| Stored { raw, ..stored }));
                }
                written = Some(stored);
            }
            if written.is_some() {
                return Ok(written);
            }
        }
        self.expects_current = true;
        range::find(self.pin, key, Some(self.at(revision)))
    }

    /// Returns the version that a change has replaced or deleted. `seqno` is the batch of the change.
    pub(super) fn replaced(
        &mut self,
        key: &Bytes,
        revision: Revision,
        seqno: u64,
    ) -> Result<Option<Stored>, StoreError> {
        if let Some((_, stored)) = self.replaced.take().filter(|(at, stored)| *at == revision && stored.key == key) {
            return Ok(Some(stored));
        }
        let before = Revision(revision.0 - 1);
        let [first, last] = [before, Revision(0)].map(|at| self.space.key(keys::history(key, at)));
        match self.pin.stored().search_since(&first, &last, seqno).flatten().next().transpose()? {
            Some((tree_key, raw)) if keys::superseded_at(&tree_key) == Some(revision) => {
                Ok(Some(Stored { key: key.clone(), raw }))
            }
            _ => range::find_old(self.pin, key, self.at(before)),
        }
    }
}
