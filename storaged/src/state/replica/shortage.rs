//! Remembers that a snapshot for a replica did not fit on the disk.

use super::Replica;
use mareedb_ipc::wire::LogPosition;

/// A transfer that found the disk full.
#[derive(Clone, Copy)]
pub(super) struct Shortage {
    /// The replica's position at the time. A replica that has advanced since is served by the log again.
    applied: Option<LogPosition>,
    /// The bytes that had been received.
    bytes: u64,
}

impl Replica {
    /// Whether the disk was too full for a snapshot that this replica still needs.
    pub(in crate::state) fn lacks_space(&self) -> bool {
        let shortage = *self.shortage.lock();
        shortage.is_some_and(|it| it.applied == self.state.read().meta.last_applied)
    }

    /// Records that the disk was full after `bytes` of a snapshot.
    pub(in crate::state) fn record_shortage(&self, bytes: u64) {
        let applied = self.state.read().meta.last_applied;
        *self.shortage.lock() = Some(Shortage { applied, bytes });
    }

    /// Records that `bytes` of a snapshot were stored. A shortage ends only once a transfer gets as far as the one that
    /// failed, so that it stays visible while the sender starts over.
    pub(in crate::state) fn record_received(&self, bytes: u64) {
        self.shortage.lock().take_if(|it| bytes >= it.bytes);
    }

    pub(in crate::state) fn clear_shortage(&self) {
        *self.shortage.lock() = None;
    }
}
