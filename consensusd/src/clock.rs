//! The hybrid logical clock that a leader uses to stamp commands with revisions.

use crate::rt;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::world::wall_ms;
use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// How long a forward jump of the wall clock must persist before revisions follow it.
const JUMP_HOLD_PERIOD: Duration = Duration::from_secs(10);
/// The longest gap between two clock readings over which a jump is still assumed to have persisted.
const SAMPLE_GAP_MAX: Duration = Duration::from_secs(3);

/// Source of proposed revisions.
pub trait Clock: Send + Sync {
    /// Returns a new revision that is greater than all previous ones from this clock and not before the current time.
    fn revision(&self) -> Revision;

    /// Returns the time that revisions follow, in Unix milliseconds. This is the wall clock, excluding any forward jump
    /// that has not yet persisted long enough.
    fn time_ms(&self) -> u64;

    /// Returns the node's wall clock time in Unix milliseconds. The wall clock may jump.
    fn wall_ms(&self) -> u64;

    /// Updates the clock with the measured skew. Must be called once per second.
    ///
    /// `ahead_ms` is how far the wall clock is known to be ahead of a majority of the nodes. While it is set, revisions
    /// stop following the wall clock, and any skew that was followed before it was detected is subtracted.
    ///
    /// Returns how many milliseconds the wall clock is ahead of the time that revisions follow.
    fn update_skew(&self, ahead_ms: Option<u64>) -> u64;
}

/// A hybrid logical clock based on the system clock.
#[derive(Debug)]
pub struct HybridClock {
    state: Mutex<State>,
    /// The largest forward jump, in milliseconds, that is followed immediately.
    jump_ms: u64,
    /// A file containing a signed offset, in milliseconds, to add to the system clock.
    #[cfg(feature = "faults")]
    offset_file: Option<std::path::PathBuf>,
}

#[derive(Debug)]
struct State {
    last: Revision,
    /// The wall clock time that was last followed, and when it was read.
    followed: (u64, Instant),
    /// When the wall clock was first seen too far ahead to be followed.
    ahead_since: Option<Instant>,
    sampled_at: Instant,
    /// Whether the wall clock is known to be ahead of a majority of the nodes.
    is_ahead: bool,
}

impl State {
    /// Returns the time that the wall clock would show if it had not jumped.
    fn expected(&self, now: Instant) -> u64 {
        let (before, at) = self.followed;
        let elapsed = now.saturating_duration_since(at).as_millis();
        before.saturating_add(u64::try_from(elapsed).unwrap_or(u64::MAX))
    }

    /// Returns the time that revisions follow, in milliseconds: the wall clock, excluding any forward jump that has not
    /// yet persisted long enough.
    fn follow(&mut self, wall: u64, now: Instant, jump_ms: u64) -> u64 {
        let sampled_at = std::mem::replace(&mut self.sampled_at, now);
        let has_gap = now.saturating_duration_since(sampled_at) > SAMPLE_GAP_MAX;
        let expected = self.expected(now);
        if wall > expected && (self.is_ahead || wall - expected > jump_ms) {
            if self.is_ahead || has_gap {
                self.ahead_since = Some(now);
            }
            let since = *self.ahead_since.get_or_insert(now);
            if self.is_ahead || now.saturating_duration_since(since) < JUMP_HOLD_PERIOD {
                return expected;
            }
        }
        self.ahead_since = None;
        self.followed = (wall, now);
        wall
    }
}

impl HybridClock {
    /// Creates a clock that follows a forward jump of more than `jump_ms` only once the jump has persisted.
    ///
    /// `held_ms` is how far the wall clock was ahead of the time that revisions followed in the previous run of this
    /// process.
    pub fn new(jump_ms: u64, held_ms: u64) -> HybridClock {
        HybridClock {
            state: Mutex::new(State {
                last: Revision(0),
                followed: (wall_ms().saturating_sub(held_ms), rt::now()),
                ahead_since: None,
                sampled_at: rt::now(),
                is_ahead: false,
            }),
            jump_ms,
            #[cfg(feature = "faults")]
            offset_file: None,
        }
    }

    /// Creates a clock that is offset by the value in the file `clock` in `data_dir`.
    #[cfg(feature = "faults")]
    pub fn with_offset_file(data_dir: &str, jump_ms: u64, held_ms: u64) -> HybridClock {
        let mut clock = HybridClock::new(jump_ms, held_ms);
        clock.offset_file = Some(std::path::Path::new(data_dir).join("clock"));
        clock.state.get_mut().followed = (clock.wall_ms().saturating_sub(held_ms), rt::now());
        clock
    }
}

impl Clock for HybridClock {
    fn time_ms(&self) -> u64 {
        let (wall, now) = (self.wall_ms(), rt::now());
        self.state.lock().follow(wall, now, self.jump_ms)
    }

    fn revision(&self) -> Revision {
        let (wall, now) = (self.wall_ms(), rt::now());
        let mut state = self.state.lock();
        let time = Revision::from_unix_ms(state.follow(wall, now, self.jump_ms));
        state.last = time.max(state.last.next());
        state.last
    }

    fn update_skew(&self, ahead_ms: Option<u64>) -> u64 {
        let (wall, now) = (self.wall_ms(), rt::now());
        let mut state = self.state.lock();
        state.is_ahead = ahead_ms.is_some();
        let before = state.expected(now);
        let expected = state.follow(wall, now, self.jump_ms);
        // `ahead_ms` is stale if the clock has just been set back.
        let set_back = wall.saturating_add(self.jump_ms) < before;
        if let Some(ahead_ms) = ahead_ms.filter(|_| !set_back) {
            state.followed = (expected.min(wall.saturating_sub(ahead_ms)), now);
        }
        wall.saturating_sub(state.follow(wall, now, self.jump_ms))
    }

    fn wall_ms(&self) -> u64 {
        let now = wall_ms();
        #[cfg(feature = "faults")]
        if let Some(file) = &self.offset_file
            && let Ok(text) = std::fs::read_to_string(file)
        {
            return now.saturating_add_signed(text.trim().parse().unwrap_or(0));
        }
        now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_only_grow() {
        let clock = HybridClock::new(500, 0);
        let mut last = Revision(0);
        for _ in 0..10_000 {
            let next = clock.revision();
            assert!(next > last);
            last = next;
        }
    }

    /// A wall clock that is known to be wrong is still ignored after a restart.
    #[test]
    fn a_restarted_clock_does_not_follow_a_held_jump() {
        let hour_ms = 3_600_000;
        let clock = HybridClock::new(500, hour_ms);
        let behind_ms = clock.wall_ms().saturating_sub(clock.revision().unix_ms());
        let minute_ms = 60_000;
        assert!(behind_ms.abs_diff(hour_ms) < minute_ms, "{behind_ms}");
    }

    /// Returns the state of a clock that shows 1,000,000 ms at `now`.
    fn state(now: Instant) -> State {
        State { last: Revision(0), followed: (1_000_000, now), ahead_since: None, sampled_at: now, is_ahead: false }
    }

    #[test]
    fn forward_jump_is_delayed_but_drift_and_backward_step_are_not() {
        let started = rt::now();
        let mut state = state(started);
        let mut at = |wall: u64, seconds: u64| state.follow(wall, started + Duration::from_secs(seconds), 500);
        assert_eq!(at(1_001_400, 1), 1_001_400, "drift is followed");
        assert_eq!(at(9_000_000, 2), 1_002_400, "a new jump is ignored");
        assert_eq!(at(9_001_000, 3), 1_003_400, "the jump has not persisted long enough");
        assert_eq!(at(1_004_000, 4), 1_004_000, "the jump was reverted");
        for second in 5..15 {
            assert_eq!(at(9_000_000, second), 1_000_000 + second * 1000, "a recent jump is ignored");
        }
        assert_eq!(at(9_010_000, 15), 9_010_000, "a persistent jump is followed");
        assert_eq!(at(1_000_000, 16), 1_000_000, "a backward step is followed");
    }

    #[test]
    fn unobserved_jump_and_known_skew_are_not_followed() {
        let started = rt::now();
        let mut state = state(started);
        let at = |state: &mut State, wall: u64, seconds: u64| {
            state.follow(wall, started + Duration::from_secs(seconds), 500)
        };
        assert_eq!(at(&mut state, 9_000_000, 1), 1_001_000);
        // The process was paused.
        assert_eq!(at(&mut state, 9_000_000, 60), 1_060_000);
        state.is_ahead = true;
        for second in 61..100 {
            assert_eq!(at(&mut state, 9_000_000, second), 1_000_000 + second * 1000);
        }
        state.is_ahead = false;
        assert_eq!(at(&mut state, 9_000_000, 100), 1_100_000, "the waiting period starts now");
        assert_eq!(at(&mut state, 1_100_900, 101), 1_100_900, "the clock was corrected");
        state.is_ahead = true;
        assert_eq!(at(&mut state, 1_102_000, 102), 1_101_900, "even drift is ignored");
    }
}
