//! Holds a replica's integrity status in memory, including whether it is quarantined (TL-4).

use crate::state::error::StoreError;
use mareedb_ipc::wire::lasting::tamperlock::Standing;
use mareedb_ipc::world::{Failpoint, failpoint};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// The version of this executable.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// An [`IntegrityStatus`] that is shared between threads.
pub(crate) struct SharedStanding {
    standing: Mutex<Standing>,
    /// A lock-free copy of the quarantine flag, which every read checks.
    is_quarantined: AtomicBool,
}

impl SharedStanding {
    /// Creates the status of a newly opened tree whose chain has `chain_size` leaves.
    pub(crate) fn new(mut standing: Standing, chain_size: Option<u64>) -> SharedStanding {
        if let Some(size) = chain_size
            && ![VERSION, ""].contains(&&*standing.version)
        {
            (standing.version, standing.version_since) = (VERSION.into(), size);
        }
        SharedStanding {
            is_quarantined: AtomicBool::new(standing.quarantine.is_some()),
            standing: Mutex::new(standing),
        }
    }

    pub(crate) fn get(&self) -> Standing {
        self.standing.lock().clone()
    }

    pub(crate) fn change(&self, change: impl FnOnce(&mut Standing)) {
        let mut standing = self.standing.lock();
        change(&mut standing);
        let is_quarantined = standing.quarantine.is_some();
        self.is_quarantined.store(is_quarantined, Ordering::Release);
    }

    pub(crate) fn is_quarantined(&self) -> bool {
        self.is_quarantined.load(Ordering::Acquire)
    }

    pub(crate) fn has_peers(&self) -> bool {
        self.standing.lock().has_peers
    }

    /// Checks that the replica may serve requests.
    ///
    /// # Errors
    /// Returns [`StoreError::Quarantined`] if the replica is in quarantine.
    pub(crate) fn check(&self) -> Result<(), StoreError> {
        if !self.is_quarantined() || failpoint(Failpoint::QuarantineServes) {
            return Ok(());
        }
        match &self.standing.lock().quarantine {
            Some(quarantine) => Err(StoreError::Quarantined(quarantine.cause.to_string())),
            None => Ok(()),
        }
    }
}
