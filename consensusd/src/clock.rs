//! The hybrid logical clock, from which a leader stamps commands with revisions.

use crate::rt;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::world::wall_ms;
use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// A jump ahead of the wall clock is followed once it has lasted for so long.
const JUMP_LASTS: Duration = Duration::from_secs(10);
/// After a longer gap between two looks it is unknown whether a jump has lasted.
const LOOK_GAP_MAX: Duration = Duration::from_secs(3);

/// Source of proposed revisions.
pub trait Clock: Send + Sync {
    /// A new revision: larger than all that this clock gave before, and not before the current time.
    fn revision(&self) -> Revision;

    /// The time that revisions follow, in milliseconds since 1970: the wall clock without a jump ahead that is too young.
    fn time_ms(&self) -> u64;

    /// The node's wall clock, in milliseconds since 1970. It may jump.
    fn wall_ms(&self) -> u64;

    /// To be called once a second. `ahead_ms`: by how much the wall clock is known to be ahead of a majority's. As long as it
    /// is, revisions do not follow it, and leave out what they followed of it before that was known.
    ///
    /// Returns by how many milliseconds it is ahead of the time that revisions follow.
    fn watch(&self, ahead_ms: Option<u64>) -> u64;
}

/// A hybrid logical clock over the system's clock.
#[derive(Debug)]
pub struct HybridClock {
    state: Mutex<State>,
    /// A jump ahead by more milliseconds is not followed at once.
    jump_ms: u64,
    /// A file with milliseconds, which may be negative, to add to the system's clock.
    #[cfg(feature = "faults")]
    off_by: Option<std::path::PathBuf>,
}

#[derive(Debug)]
struct State {
    last: Revision,
    /// The wall clock as it was last followed, and when.
    followed: (u64, Instant),
    /// Since when the wall clock is too far ahead to be followed.
    ahead_since: Option<Instant>,
    looked_at: Instant,
    /// Whether the wall clock is known to be ahead of a majority's.
    is_ahead: bool,
}

impl State {
    /// What the wall clock shows if it has not jumped.
    fn expected(&self, now: Instant) -> u64 {
        let (before, at) = self.followed;
        let passed = now.saturating_duration_since(at).as_millis();
        before.saturating_add(u64::try_from(passed).unwrap_or(u64::MAX))
    }

    /// The time that revisions follow, in milliseconds: the wall clock without a jump that is too young.
    fn follow(&mut self, wall: u64, now: Instant, jump_ms: u64) -> u64 {
        let looked_at = std::mem::replace(&mut self.looked_at, now);
        let unseen = now.saturating_duration_since(looked_at) > LOOK_GAP_MAX;
        let expected = self.expected(now);
        if wall > expected && (self.is_ahead || wall - expected > jump_ms) {
            if self.is_ahead || unseen {
                self.ahead_since = Some(now);
            }
            let since = *self.ahead_since.get_or_insert(now);
            if self.is_ahead || now.saturating_duration_since(since) < JUMP_LASTS {
                return expected;
            }
        }
        self.ahead_since = None;
        self.followed = (wall, now);
        wall
    }
}

impl HybridClock {
    /// A clock that follows a jump ahead by more than `jump_ms` only once it has lasted. `held_ms`: by how much the wall clock was ahead of
    /// the time that revisions followed in the previous run of this process.
    pub fn new(jump_ms: u64, held_ms: u64) -> HybridClock {
        HybridClock {
            state: Mutex::new(State {
                last: Revision(0),
                followed: (wall_ms().saturating_sub(held_ms), rt::now()),
                ahead_since: None,
                looked_at: rt::now(),
                is_ahead: false,
            }),
            jump_ms,
            #[cfg(feature = "faults")]
            off_by: None,
        }
    }

    /// A clock that the file `clock` in this directory sets off.
    #[cfg(feature = "faults")]
    pub fn set_by(data_dir: &str, jump_ms: u64, held_ms: u64) -> HybridClock {
        let mut clock = HybridClock::new(jump_ms, held_ms);
        clock.off_by = Some(std::path::Path::new(data_dir).join("clock"));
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

    fn watch(&self, ahead_ms: Option<u64>) -> u64 {
        let (wall, now) = (self.wall_ms(), rt::now());
        let mut state = self.state.lock();
        state.is_ahead = ahead_ms.is_some();
        let before = state.expected(now);
        let expected = state.follow(wall, now, self.jump_ms);
        // `ahead_ms` is out of date for a clock that has just been set back.
        let set_back = wall.saturating_add(self.jump_ms) < before;
        if let Some(ahead_ms) = ahead_ms.filter(|_| !set_back) {
            state.followed = (expected.min(wall.saturating_sub(ahead_ms)), now);
        }
        wall.saturating_sub(state.follow(wall, now, self.jump_ms))
    }

    fn wall_ms(&self) -> u64 {
        let now = wall_ms();
        #[cfg(feature = "faults")]
        if let Some(file) = &self.off_by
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

    /// Nor is a wall clock that is known to be wrong followed after a restart.
    #[test]
    fn a_restarted_clock_does_not_follow_a_held_jump() {
        let hour_ms = 3_600_000;
        let clock = HybridClock::new(500, hour_ms);
        let behind_ms = clock.wall_ms().saturating_sub(clock.revision().unix_ms());
        let minute_ms = 60_000;
        assert!(behind_ms.abs_diff(hour_ms) < minute_ms, "{behind_ms}");
    }

    /// A clock that shows a million milliseconds now.
    fn state(now: Instant) -> State {
        State { last: Revision(0), followed: (1_000_000, now), ahead_since: None, looked_at: now, is_ahead: false }
    }

    #[test]
    fn a_jump_ahead_is_followed_once_it_has_lasted_and_a_drift_or_a_step_back_at_once() {
        let began = rt::now();
        let mut state = state(began);
        let mut at = |wall: u64, seconds: u64| state.follow(wall, began + Duration::from_secs(seconds), 500);
        assert_eq!(at(1_001_400, 1), 1_001_400, "a drift");
        assert_eq!(at(9_000_000, 2), 1_002_400, "a jump");
        assert_eq!(at(9_001_000, 3), 1_003_400, "a jump that is too young");
        assert_eq!(at(1_004_000, 4), 1_004_000, "and is over");
        for second in 5..15 {
            assert_eq!(at(9_000_000, second), 1_000_000 + second * 1000, "a jump");
        }
        assert_eq!(at(9_010_000, 15), 9_010_000, "that lasts");
        assert_eq!(at(1_000_000, 16), 1_000_000, "a step back");
    }

    #[test]
    fn a_jump_has_to_be_watched_to_last_and_a_clock_that_is_ahead_is_never_followed() {
        let began = rt::now();
        let mut state = state(began);
        let at =
            |state: &mut State, wall: u64, seconds: u64| state.follow(wall, began + Duration::from_secs(seconds), 500);
        assert_eq!(at(&mut state, 9_000_000, 1), 1_001_000);
        // The process stood still.
        assert_eq!(at(&mut state, 9_000_000, 60), 1_060_000);
        state.is_ahead = true;
        for second in 61..100 {
            assert_eq!(at(&mut state, 9_000_000, second), 1_000_000 + second * 1000);
        }
        state.is_ahead = false;
        assert_eq!(at(&mut state, 9_000_000, 100), 1_100_000, "from now on");
        assert_eq!(at(&mut state, 1_100_900, 101), 1_100_900, "set right");
        state.is_ahead = true;
        assert_eq!(at(&mut state, 1_102_000, 102), 1_101_900, "not even a drift");
    }
}
