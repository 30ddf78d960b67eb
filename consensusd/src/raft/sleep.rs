//! Whether a replica is used. The main loop does not look at one that sleeps (ADR 48), which still handles all that reaches it.

use super::Raft;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

#[derive(Default)]
pub(super) struct Sleep {
    is_asleep: AtomicBool,
    is_used: AtomicBool,
    /// Set when it wakes; shared by all replicas of the node.
    has_any_woken: OnceLock<Arc<AtomicBool>>,
}

impl Raft {
    /// Whether this replica sleeps.
    pub fn is_asleep(&self) -> bool {
        self.sleep.is_asleep.load(Relaxed)
    }

    /// Whether [`Raft::wake`] was called since the last call of this.
    pub fn take_use(&self) -> bool {
        self.sleep.is_used.swap(false, Relaxed)
    }

    /// Lets this replica sleep until it is used.
    pub fn fall_asleep(&self) {
        self.sleep.is_asleep.store(true, Relaxed);
    }

    /// Notes that this replica is used.
    pub fn wake(&self) {
        self.sleep.is_used.store(true, Relaxed);
        if self.sleep.is_asleep.swap(false, Relaxed)
            && let Some(flag) = self.sleep.has_any_woken.get()
        {
            flag.store(true, Relaxed);
        }
    }

    /// Has this replica set a flag whenever it wakes.
    pub fn report_wakes_to(&self, flag: Arc<AtomicBool>) {
        // A replica is added to its node once.
        let _ = self.sleep.has_any_woken.set(flag);
    }
}
