//! Tracks whether a replica is in use. The main loop does not poll a sleeping replica (ADR 48), but the replica still
//! handles every request it receives.

use super::Raft;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    /// The replica is awake, and has not been used since the last check.
    #[default]
    Unused,
    Used,
    Asleep,
}

#[derive(Default)]
pub(super) struct Sleep {
    state: Mutex<State>,
    /// A flag that is set when the replica wakes. All replicas on the node share it.
    has_any_woken: OnceLock<Arc<AtomicBool>>,
}

impl Sleep {
    /// Changes the state if it is `from`, and returns whether it was.
    fn change(&self, from: State, to: State) -> bool {
        let mut state = self.state.lock();
        let applies = *state == from;
        if applies {
            *state = to;
        }
        applies
    }
}

impl Raft {
    /// Returns whether this replica is asleep.
    pub fn is_asleep(&self) -> bool {
        *self.sleep.state.lock() == State::Asleep
    }

    /// Returns whether [`Raft::wake`] has been called since the previous call to this method.
    pub fn take_use(&self) -> bool {
        self.sleep.change(State::Used, State::Unused)
    }

    /// Puts this replica to sleep until its next use. LIVE-8: it stays awake if its own thread has used it since
    /// [`Raft::take_use`], because the decision did not consider that use.
    pub fn fall_asleep(&self) {
        self.sleep.change(State::Unused, State::Asleep);
    }

    /// Marks this replica as used, waking it if it is asleep.
    pub fn wake(&self) {
        let before = std::mem::replace(&mut *self.sleep.state.lock(), State::Used);
        if before == State::Asleep
            && let Some(flag) = self.sleep.has_any_woken.get()
        {
            flag.store(true, Ordering::Release);
        }
    }

    /// Registers a flag to set whenever this replica wakes.
    pub fn report_wakes_to(&self, flag: Arc<AtomicBool>) {
        // This is set only once, when the replica is added to its node.
        let _ = self.sleep.has_any_woken.set(flag);
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::Follower;

    /// LIVE-8
    #[tokio::test]
    async fn a_use_during_the_decision_to_sleep_keeps_the_replica_awake() {
        let follower = Follower::start().await;
        let raft = follower.replica.raft();
        assert!(!raft.take_use());
        raft.wake();
        raft.fall_asleep();
        assert!(!raft.is_asleep() && raft.take_use());
        raft.fall_asleep();
        assert!(raft.is_asleep());
    }
}
