//! Collects superseded versions when no read can ask for them any more (SM-6).
//!
//! Merges drop most of them ([`crate::state::engine::compaction_horizon`]). Those that are large or from level 0 have a garbage pair each, by which they are removed
//! here. Such a version does not say when it ended: only a newer one shows that, or a deletion. So merges may drop only what was superseded
//! before all that is removed here and on disk. After a crash the log is applied anew from there on, with the horizon from there.

use crate::state::engine::compaction_horizon::Horizon;
use crate::state::error::StoreError;
use crate::state::replica::Replica;
use crate::state::tree::{Changes, Pin};
use crate::state::{keys, records};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::world::{Failpoint, failpoint};
use std::collections::VecDeque;
use std::ops::Bound;

/// About how many superseded versions one round of collection removes.
const COLLECT_AT_ONCE: usize = 4096;
/// With so many bytes in files that could be dropped if the horizon were on disk, the tree is flushed.
const FLUSH_BYTES: u64 = 16 << 20;

/// How far superseded versions are collected.
#[derive(Default)]
pub(crate) struct Collected {
    /// Those superseded before this revision are removed, or merges may drop them.
    upto: Revision,
    /// Some revisions, ascending, each with a number: batches below it have no later revision.
    marks: VecDeque<(Revision, u64)>,
}

impl Collected {
    /// What merges may drop once all that is written now is on disk.
    pub(crate) fn horizon(&self) -> Horizon {
        let passed = self.marks.iter().rev().find(|(at, _)| *at < self.upto);
        Horizon { revision: self.upto, number: passed.map_or(0, |(_, number)| *number) }
    }

    fn advance(&mut self, upto: Revision, mark: (Revision, u64)) {
        self.upto = upto;
        self.marks.push_back(mark);
        let passed = self.marks.iter().filter(|(at, _)| *at < upto).count();
        self.marks.drain(..passed.saturating_sub(1));
    }
}

/// What is to be removed with a superseded version.
pub(crate) struct Garbage {
    key: Vec<u8>,
    /// Whether the version is large.
    is_large: bool,
}

impl Replica {
    /// Removes versions that can be read no more, and lets merges drop the others.
    pub(crate) fn collect(&self) -> Result<(), StoreError> {
        let _one = self.collecting.lock();
        let (oldest, newest, pin) = self.readable();
        let number = pin.number();
        drop(pin);
        let mut from = self.collected.lock().upto;
        if from < oldest {
            while from < oldest {
                let Some(upto) = self.remove_garbage(from, oldest)? else {
                    return Ok(());
                };
                from = upto;
            }
            self.collected.lock().advance(oldest, (newest, number));
        }
        if failpoint(Failpoint::HistoryEarly) {
            let revision = newest;
            self.tree().set_horizon(Horizon { revision, number });
        }
        let horizon = self.collected.lock().horizon();
        if self.tree().more_expired(horizon) >= FLUSH_BYTES {
            self.flush_for_cleanup()?;
        }
        Ok(())
    }

    /// Removes versions that were superseded in `[from, horizon)` and have a garbage pair, not all if there are many. Returns up to which
    /// revision; `None`: a snapshot has replaced the tree.
    fn remove_garbage(&self, from: Revision, horizon: Revision) -> Result<Option<Revision>, StoreError> {
        // Searched without the writer's lock: only a restore that replaces an abandoned one changes what lies before the horizon.
        let is_abandoned = || self.with_state(|state| state.partition.has_abandoned_restore);
        let was_abandoned = is_abandoned();
        let pin = self.tree().pin();
        let (old, upto) = garbage(&pin, from, horizon)?;
        let mut changes = Changes::new();
        let mut forgotten = Vec::new();
        for Garbage { key, is_large } in old {
            let (_, history) = keys::parse_garbage(&key).ok_or_else(|| StoreError::Damaged("a garbage key".into()))?;
            if is_large {
                forgotten.extend(pin.place_of(history)?);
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
        for place in forgotten {
            self.tree().values().forget(&place);
        }
        Ok(Some(upto))
    }
}

/// The garbage of versions superseded in `[from, horizon)`, not all if there is much, and up to which revision.
pub(crate) fn garbage(pin: &Pin, from: Revision, horizon: Revision) -> Result<(Vec<Garbage>, Revision), StoreError> {
    let mut found = Vec::new();
    let mut last = None;
    let start = Bound::Included(keys::garbage(from, b""));
    let end = Bound::Excluded(keys::garbage(horizon, b""));
    for pair in pin.range(start, end) {
        let (key, value) = pair?;
        let (revision, _) = keys::parse_garbage(&key).ok_or_else(|| StoreError::Damaged("a garbage key".into()))?;
        // Cut between revisions only: a deletion and the version that it ended must be removed together, or the version would be seen
        // again (SM-6).
        if found.len() >= COLLECT_AT_ONCE && last != Some(revision) {
            return Ok((found, revision));
        }
        last = Some(revision);
        let is_large = value == records::LARGE;
        found.push(Garbage { key, is_large });
    }
    Ok((found, horizon))
}
