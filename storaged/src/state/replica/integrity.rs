//! Holds a replica's integrity status in memory, including whether it is quarantined (TL-4).

use crate::state::error::StoreError;
use mareedb_ipc::wire::stable::tamperlock::IntegrityStatus;
use mareedb_planted::planted;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// The version of this executable.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// An [`IntegrityStatus`] that is shared between threads.
pub(crate) struct SharedIntegrity {
    integrity: Mutex<IntegrityStatus>,
    /// A lock-free copy of the quarantine flag, which every read checks.
    is_quarantined: AtomicBool,
}

impl SharedIntegrity {
    /// Creates the status of a newly opened tree whose chain has `chain_size` leaves.
    pub(crate) fn new(mut integrity: IntegrityStatus, chain_size: Option<u64>) -> SharedIntegrity {
        if let Some(size) = chain_size
            && ![VERSION, ""].contains(&&*integrity.version)
        {
            (integrity.version, integrity.version_since) = (VERSION.into(), size);
        }
        SharedIntegrity {
            is_quarantined: AtomicBool::new(integrity.quarantine.is_some()),
            integrity: Mutex::new(integrity),
        }
    }

    pub(crate) fn get(&self) -> IntegrityStatus {
        self.integrity.lock().clone()
    }

    pub(crate) fn change(&self, change: impl FnOnce(&mut IntegrityStatus)) {
        let mut integrity = self.integrity.lock();
        change(&mut integrity);
        let is_quarantined = integrity.quarantine.is_some();
        self.is_quarantined.store(is_quarantined, Ordering::Release);
    }

    pub(crate) fn is_quarantined(&self) -> bool {
        self.is_quarantined.load(Ordering::Acquire)
    }

    pub(crate) fn has_peers(&self) -> bool {
        self.integrity.lock().has_peers
    }

    /// Checks that the replica may serve requests.
    ///
    /// # Errors
    /// Returns [`StoreError::Quarantined`] if the replica is in quarantine.
    pub(crate) fn check(&self) -> Result<(), StoreError> {
        planted!(QuarantineServes => return Ok(()));
        if !self.is_quarantined() {
            return Ok(());
        }
        match &self.integrity.lock().quarantine {
            Some(quarantine) => Err(StoreError::Quarantined(quarantine.cause.to_string())),
            None => Ok(()),
        }
    }
}
