//! What the shards of a node share besides the state machines. None of it is locked for long.

use super::acknowledged::Acknowledged;
use super::gauges::LogGauges;
use super::threads::Reports;
use mareedb_ipc::{Doorbell, Inheritance, Waiter};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The shard that always has a log. It stores the node records, lists the other logs, and does the work that concerns
/// the whole node.
pub(crate) const FIRST_SHARD: u16 = 0;

/// The state that all shards share.
pub(crate) struct ShardSet {
    pub(super) acknowledged: Acknowledged,
    pub(super) gauges: LogGauges,
    mailboxes: Vec<Mailbox>,
    is_stopping: AtomicBool,
}

/// The means by which other threads reach a shard's main loop.
pub(super) struct Mailbox {
    pub(super) doorbell: Arc<Doorbell>,
    pub(super) reports: Arc<Mutex<Reports>>,
}

impl ShardSet {
    pub(crate) fn new(inheritance: &Inheritance) -> Arc<ShardSet> {
        let shards = inheritance.topology().shards;
        let mailbox = |shard| Mailbox { doorbell: inheritance.ringer(Waiter::Shard(shard)), reports: Arc::default() };
        Arc::new(ShardSet {
            acknowledged: Acknowledged::new(inheritance.status_page()),
            gauges: LogGauges::new(inheritance.status_page(), shards),
            mailboxes: (0..shards).map(mailbox).collect(),
            is_stopping: AtomicBool::new(false),
        })
    }

    pub(super) fn mailbox(&self, shard: u16) -> &Mailbox {
        &self.mailboxes[usize::from(shard)]
    }

    /// Leaves a report for a shard's main loop, and wakes it.
    pub(super) fn report(&self, shard: u16, change: impl FnOnce(&mut Reports)) {
        let Mailbox { doorbell, reports } = self.mailbox(shard);
        change(&mut reports.lock());
        doorbell.ring();
    }

    /// Requests that all shards stop.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::Release);
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire)
    }
}
