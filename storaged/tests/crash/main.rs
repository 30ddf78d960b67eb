//! Crash tests for the state machine and the segment files, on a file system model that tracks durability.
//!
//! The log's own crash tests are in `storaged/src/log/tests`. Run all of them, with any number of seeds, as
//! `CRASH_SEEDS=5000 cargo test --release -p mareedb-storaged crash`. `CRASH_SEED=n` runs a single seed. See
//! docs/internals/crash-suite.md.

mod bit_rot;
mod file_system;
mod leader;
mod node;
mod recorder;
mod segments_in_a_crash;
mod state_in_a_crash;
mod syscalls;

use std::ops::RangeInclusive;

/// Creates a temporary directory, in memory if possible.
fn temp_dir() -> tempfile::TempDir {
    let memory = std::path::Path::new("/dev/shm");
    let location = if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() };
    tempfile::TempDir::new_in(location).expect("failed to create a temporary directory")
}

/// Returns the seeds to run: `1..=default`, unless `CRASH_SEED` or `CRASH_SEEDS` is set.
fn seeds(default: u64) -> RangeInclusive<u64> {
    let number = |name: &str| {
        let text = std::env::var(name).ok()?;
        Some(text.parse::<u64>().unwrap_or_else(|_| panic!("{name} must be a number")))
    };
    match number("CRASH_SEED") {
        Some(seed) => seed..=seed,
        None => 1..=number("CRASH_SEEDS").unwrap_or(default),
    }
}
