//! Tracks whether a replica is in use. The main loop does not poll a sleeping replica (ADR 48), but the replica still
//! handles every request it receives.

use super::Raft;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

#[derive(Default)]
pub(super) struct Sleep {
    is_asleep: AtomicBool,
    is_used: AtomicBool,
    /// A flag that is set when the replica wakes. All replicas on the node share it.
    has_any_woken: OnceLock<Arc<AtomicBool>>,
}

impl Raft {
    /// Returns whether this replica is asleep.
    pub fn is_asleep(&self) -> bool {
        self.sleep.is_asleep.load(Relaxed)
    }

    /// Returns whether [`Raft::wake`] has been called since the previous call to this method.
    pub fn take_use(&self) -> bool {
        self.sleep.is_used.swap(false, Relaxed)
    }

    /// Puts this replica to sleep until its next use.
    pub fn fall_asleep(&self) {
        self.sleep.is_asleep.store(true, Relaxed);
    }

    /// Marks this replica as used, waking it if it is asleep.
    pub fn wake(&self) {
        self.sleep.is_used.store(true, Relaxed);
        if self.sleep.is_asleep.swap(false, Relaxed)
            && let Some(flag) = self.sleep.has_any_woken.get()
        {
            flag.store(true, Relaxed);
        }
    }

    /// Registers a flag to set whenever this replica wakes.
    pub fn report_wakes_to(&self, flag: Arc<AtomicBool>) {
        // This is set only once, when the replica is added to its node.
        let _ = self.sleep.has_any_woken.set(flag);
    }
}
