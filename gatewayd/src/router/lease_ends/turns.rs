//! Lets only one of a node's requests at a time end a lease.
//!
//! Every write that a closed lease rejects waits for its end. If each took the steps itself, each would make all
//! adopters list thousands of keys, and would hold those lists in memory.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio::sync::watch;

/// The leases that requests are ending.
#[derive(Default)]
pub(in crate::router) struct Turns(Mutex<BTreeMap<u64, watch::Receiver<()>>>);

/// A request's turn to end a lease.
pub(super) struct EndingGuard<'a> {
    turns: &'a Turns,
    lease: u64,
    ended: watch::Sender<()>,
}

impl Turns {
    /// Takes the turn for a lease. If another request has it, returns a channel that changes once the lease has ended,
    /// and closes if that request gives up.
    pub(super) fn take(&self, lease: u64) -> Result<EndingGuard<'_>, watch::Receiver<()>> {
        let mut turns = self.0.lock();
        if let Some(other) = turns.get(&lease) {
            return Err(other.clone());
        }
        let (ended, receiver) = watch::channel(());
        turns.insert(lease, receiver);
        Ok(EndingGuard { turns: self, lease, ended })
    }
}

impl EndingGuard<'_> {
    /// Tells the waiting requests that the lease has ended.
    pub(super) fn complete(self) {
        self.ended.send_replace(());
    }
}

impl Drop for EndingGuard<'_> {
    fn drop(&mut self) {
        self.turns.0.lock().remove(&self.lease);
    }
}
