//! The sleep and wake-up protocol of a ring. One side announces a new position, and the other requests a wake-up.
//!
//! Both directions use the same protocol. `tail` pairs with `sleeping` (the consumer waits for records), and `head`
//! pairs with `waiting` (the producer waits for free space or an acknowledgement).
//!
//! ```text
//! announce:  position = value (Release)        arm:  flag = 1
//!            fence SeqCst (RING-5)                   fence SeqCst (RING-5)
//!            if flag == 1: clear it and ring         if position moved (Acquire): clear the flag and poll
//!                                                    else: sleep on the doorbell
//! ```
//!
//! The two SeqCst fences are totally ordered, so either the announcer sees the flag or the other side sees the new
//! position. Without the fences, both could read stale values and the wake-up would be lost.
//!
//! The protocol is generic over a trait so that the model checker explores the production code (see `model`, which runs
//! in `cargo test`). The model makes two simplifications: a doorbell is a loom notification instead of a descriptor,
//! and rings that share a doorbell are treated as one ring.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering, fence};

/// The atomic operations that the protocol needs.
pub(crate) trait Atomics {
    /// A position that one side writes.
    type Position;
    /// A flag that one side sets and the other consumes.
    type Flag;
    /// Stores a position with Release ordering. Pairs with the Acquire in `load`, so a thread that reads the value also
    /// sees all earlier writes.
    fn publish(position: &Self::Position, value: u64);
    /// Loads a position with Acquire ordering. Pairs with the Release in `publish`.
    fn load(position: &Self::Position) -> u64;
    /// Sets a flag.
    fn raise(flag: &Self::Flag);
    /// Clears the caller's own flag.
    fn lower(flag: &Self::Flag);
    /// Returns whether the flag is set, using a plain load that keeps the cache line shared.
    fn is_up(flag: &Self::Flag) -> bool;
    /// Clears the other side's flag and returns whether it was set.
    fn take(flag: &Self::Flag) -> bool;
    /// Issues the SeqCst fence that RING-5 requires. The fence in `announce` pairs with the one in `arm`.
    fn fence();
}

/// The hardware atomics used in production, as opposed to the model checker's.
pub(crate) enum Real {}

impl Atomics for Real {
    type Position = AtomicU64;
    type Flag = AtomicU32;
    fn publish(position: &AtomicU64, value: u64) {
        position.store(value, Ordering::Release);
    }
    fn load(position: &AtomicU64) -> u64 {
        position.load(Ordering::Acquire)
    }
    fn raise(flag: &AtomicU32) {
        flag.store(1, Ordering::Relaxed);
    }
    fn lower(flag: &AtomicU32) {
        flag.store(0, Ordering::Relaxed);
    }
    fn is_up(flag: &AtomicU32) -> bool {
        flag.load(Ordering::Relaxed) != 0
    }
    fn take(flag: &AtomicU32) -> bool {
        flag.swap(0, Ordering::AcqRel) != 0
    }
    fn fence() {
        fence(Ordering::SeqCst);
    }
}

/// Publishes a position. Returns `true` if the other side requested a wake-up, in which case the caller must ring its
/// doorbell.
#[must_use = "the other side sleeps until its doorbell is rung"]
pub(crate) fn announce<A: Atomics>(position: &A::Position, flag: &A::Flag, value: u64) -> bool {
    A::publish(position, value);
    A::fence();
    A::is_up(flag) && A::take(flag)
}

/// Requests a wake-up, then calls `moved` to check the other side's position. Returns `true` if the position has not
/// moved and the caller may sleep.
///
/// # Errors
/// Propagates an error from `moved`. The flag then stays set, which causes at most one spurious wake-up.
pub(crate) fn arm<A: Atomics, E>(flag: &A::Flag, moved: impl FnOnce() -> Result<bool, E>) -> Result<bool, E> {
    A::raise(flag);
    A::fence();
    if moved()? {
        A::lower(flag);
        return Ok(false);
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::convert::Infallible;

    /// Checks RING-5 on real hardware. In each round, one thread announces while the other arms. If the arming thread
    /// decides to sleep, the announcer must have decided to ring. Without the fence in [`Real`], this fails in runs
    /// where each thread has its own core.
    #[test]
    fn ring_5_holds_on_this_machine() {
        const ROUNDS: u64 = 100_000;
        let (position, flag) = (AtomicU64::new(0), AtomicU32::new(0));
        let (turn, met, rung) = (AtomicU64::new(0), AtomicU64::new(0), AtomicU64::new(0));
        let wait_until = |counter: &AtomicU64, value: u64| {
            let mut polls = 0u32;
            while counter.load(Ordering::Acquire) < value {
                polls += 1;
                if polls.is_multiple_of(200) {
                    std::thread::yield_now();
                }
            }
        };
        // Vary the delay between the threads, so that in some rounds they race within a few nanoseconds.
        let spin = |steps: u64| {
            for _ in 0..steps {
                std::hint::black_box(steps);
            }
        };
        let mut lost_wake_ups = 0;
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for round in 1..=ROUNDS {
                    turn.fetch_add(1, Ordering::AcqRel);
                    wait_until(&turn, 2 * round);
                    spin(round % 61 * 4);
                    if announce::<Real>(&position, &flag, round) {
                        rung.store(round, Ordering::Relaxed);
                    }
                    met.fetch_add(1, Ordering::AcqRel);
                    wait_until(&met, 2 * round);
                }
            });
            for round in 1..=ROUNDS {
                turn.fetch_add(1, Ordering::AcqRel);
                wait_until(&turn, 2 * round);
                spin(round % 67 * 4);
                let moved = || Ok::<_, Infallible>(Real::load(&position) == round);
                let sleeps = arm::<Real, _>(&flag, moved).unwrap();
                met.fetch_add(1, Ordering::AcqRel);
                wait_until(&met, 2 * round);
                if sleeps && rung.load(Ordering::Relaxed) != round {
                    lost_wake_ups += 1;
                    Real::lower(&flag);
                }
            }
        });
        assert_eq!(lost_wake_ups, 0, "RING-5: lost wake-ups in {ROUNDS} rounds");
    }
}
