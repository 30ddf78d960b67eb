//! Delays the effect of an etcd compaction on running watches and lists.
//!
//! A replica may apply several writes and a compaction of them in one batch. Watches that were up to date must still
//! get those events, so garbage collection follows the compaction point only after a grace period. The gateway rejects
//! new watches by the compaction point itself.

use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::etcd::HOLD_MS;
use mareedb_planted::planted;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Unit tests rely on the delay of one round alone.
const GRACE: Duration = if cfg!(test) { Duration::ZERO } else { Duration::from_secs(1) };

/// The compaction point as garbage collection and watches see it.
pub(crate) struct DelayedCompaction {
    effective: Revision,
    /// A later compaction point, and the time at which it was first seen.
    pending: Option<(Revision, Instant)>,
    /// The revisions from which responses are being streamed, each with the time of its last use.
    holds: BTreeMap<Revision, Instant>,
}

impl DelayedCompaction {
    pub(crate) fn new(compacted: Revision) -> DelayedCompaction {
        DelayedCompaction { effective: compacted, pending: None, holds: BTreeMap::new() }
    }

    pub(crate) fn effective(&self) -> Revision {
        self.effective
    }

    /// Keeps the effective point from passing `revision` for [`HOLD_MS`] (ETCD-12).
    pub(crate) fn hold(&mut self, revision: Revision, now: Instant) {
        planted!(HoldIgnored => return);
        self.holds.insert(revision, now);
    }

    /// Records the current compaction point in a round of garbage collection, and returns the effective one.
    pub(crate) fn advance(&mut self, compacted: Revision, now: Instant) -> Revision {
        self.holds.retain(|_, used| now.saturating_duration_since(*used) < Duration::from_millis(HOLD_MS));
        if let Some((due, _)) = self.pending.take_if(|(_, seen)| now.saturating_duration_since(*seen) >= GRACE) {
            assert!(due > self.effective, "ETCD-12: the effective compaction point must not move backwards");
            self.effective = self.holds.range(self.effective..).next().map_or(due, |(held, _)| due.min(*held));
        }
        if compacted > self.effective {
            self.pending.get_or_insert((compacted, now));
        }
        self.effective
    }
}
