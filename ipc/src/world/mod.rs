//! Clocks, randomness and the release of a node, which a simulation can replace.
//!
//! Without the `simulation` feature, only the system implementations are compiled. With it, a thread can enter its own
//! [`World`], which has virtual time and seeded randomness. Released servers are never built with the feature.

#[cfg(feature = "simulation")]
mod simulated;
#[cfg(feature = "simulation")]
pub use simulated::{
    Timer, World, WorldGuard, clock, current, enter, fill_random, is_simulated, min_level, now, uptime_us, wall_ms,
};

#[cfg(not(feature = "simulation"))]
pub use machine::{fill_random, is_simulated, min_level, now, uptime_us, wall_ms};

/// Whether this build supports simulation. This is always `false` in a released server.
pub const SIMULATED: bool = cfg!(feature = "simulation");

mod machine {
    #![cfg_attr(feature = "simulation", allow(dead_code, reason = "the simulation replaces some of these"))]
    use std::time::{Instant, SystemTime, UNIX_EPOCH};

    /// Returns the lowest format level at which this node serves.
    pub fn min_level() -> u32 {
        crate::wire::stable::command::MIN_LEVEL
    }

    /// Returns the current monotonic time.
    #[inline]
    pub fn now() -> Instant {
        Instant::now()
    }

    /// Returns the wall clock time in Unix milliseconds. This clock can jump.
    pub fn wall_ms() -> u64 {
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }

    /// Returns the microseconds since boot (`CLOCK_BOOTTIME`). This clock cannot be set, keeps running during suspend
    /// and is shared by all processes of a node.
    ///
    /// # Panics
    /// Panics if `CLOCK_BOOTTIME` is unavailable. Linux has provided it since 2.6.39.
    pub fn uptime_us() -> u64 {
        let up =
            nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME).expect("CLOCK_BOOTTIME should be available");
        u64::try_from(std::time::Duration::from(up).as_micros()).unwrap_or(u64::MAX)
    }

    /// Fills `bytes` from the kernel's random source.
    ///
    /// # Panics
    /// Panics if the random source fails, which does not happen on Linux after boot.
    pub fn fill_random(bytes: &mut [u8]) {
        getrandom::fill(bytes).expect("getrandom(2)");
    }

    /// Returns whether this thread is in a simulated world, which is never the case without the `simulation` feature.
    #[inline]
    pub const fn is_simulated() -> bool {
        false
    }
}
