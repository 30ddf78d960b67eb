//! What a group's latest applied entry has left held (ADR 70).

use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::storage::HoldStatus;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::Notify;

/// A group's holds and clock. TXN-9: they are updated before any outcome of the applied entries is passed on, so no
/// coordinator can know of a hold that is missing here. Clones share the same status.
#[derive(Clone, Default)]
pub struct AppliedHolds(Arc<Shared>);

#[derive(Default)]
struct Shared {
    status: Mutex<HoldStatus>,
    changed: Notify,
}

impl AppliedHolds {
    /// Returns the current status.
    pub fn get(&self) -> HoldStatus {
        *self.0.status.lock()
    }

    /// Replaces the status.
    pub fn set(&self, status: HoldStatus) {
        *self.0.status.lock() = status;
        self.0.changed.notify_waiters();
    }

    /// Waits until the clock has reached `revision`.
    pub async fn reached(&self, revision: Revision) {
        loop {
            let changed = self.0.changed.notified();
            if self.get().clock >= revision {
                return;
            }
            changed.await;
        }
    }
}
