//! The rules that level 6 (release 0.5.0) has replaced.

use super::Legacy;
use mareedb_ipc::wire::stable::command::BOUNDED_LEVEL;

impl Legacy {
    /// Below level 6, an etcd request or the end of an etcd lease may read and delete any number of keys in one entry,
    /// because release 0.4.0 predates WORK-1.
    pub(crate) fn has_unbounded_etcd_entries(self) -> bool {
        self.level < BOUNDED_LEVEL
    }

    /// Below level 6, a take with `put_back` overwrites the keys that it moves a job to and from, because release 0.4.0
    /// predates TAKE-1.
    pub(crate) fn overwrites_jobs(self) -> bool {
        self.level < BOUNDED_LEVEL
    }

    /// Below level 6, `HoldSeries` is `Unsupported`, because release 0.4.0 cannot decode it.
    pub(crate) fn rejects_series(self) -> bool {
        self.level < BOUNDED_LEVEL
    }

    /// Below level 6, a part that waits bars only the readers of its keys, because release 0.4.0 predates TXN-13.
    pub(crate) fn has_no_turns(self) -> bool {
        self.level < BOUNDED_LEVEL
    }
}
