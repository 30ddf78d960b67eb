//! Delays the effect of an etcd compaction on running watches.
//!
//! A replica may apply several writes and a compaction of them in one batch. Watches that were up to date must still
//! get those events, so garbage collection follows the compaction point only after a grace period. The gateway rejects
//! new watches by the compaction point itself.

use mareedb_ipc::wire::Revision;
use std::time::{Duration, Instant};

/// Unit tests rely on the delay of one round alone.
const GRACE: Duration = if cfg!(test) { Duration::ZERO } else { Duration::from_secs(1) };

/// The compaction point as garbage collection and watches see it.
pub(crate) struct DelayedCompaction {
    effective: Revision,
    /// A later compaction point, and the time at which it was first seen.
    pending: Option<(Revision, Instant)>,
}

impl DelayedCompaction {
    pub(crate) fn new(compacted: Revision) -> DelayedCompaction {
        DelayedCompaction { effective: compacted, pending: None }
    }

    pub(crate) fn effective(&self) -> Revision {
        self.effective
    }

    /// Records the current compaction point in a round of garbage collection, and returns the effective one.
    pub(crate) fn advance(&mut self, compacted: Revision, now: Instant) -> Revision {
        if let Some((due, _)) = self.pending.take_if(|(_, seen)| now.saturating_duration_since(*seen) >= GRACE) {
            self.effective = due;
        }
        if compacted > self.effective {
            self.pending.get_or_insert((compacted, now));
        }
        self.effective
    }
}
