//! Tests the log on a simulated disk against a lossless model.
//!
//! `CRASH_SEEDS` sets the number of seeds that the crash tests run, and `CRASH_SEED` selects a single seed. A failure
//! prints the seed, the steps, and the command that reproduces it.

use super::recover::LogError;
use super::*;
use crate::io::SimDisk;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, META_GROUP};
use std::ops::RangeInclusive;

mod corruption;
mod crash;
mod directory_copies;
mod disk_space;
mod faults;
mod format;
mod harness;
mod hints;
mod invalid_positions;
mod model;
mod recovery;
mod rules;
mod steps;

const SEGMENT: u64 = 128 << 10;
const CACHE: usize = 8 << 10;
const GROUPS: [GroupId; 2] = [META_GROUP, FIRST_DATA_GROUP];

fn options() -> LogOptions {
    LogOptions { segment_bytes: SEGMENT, cache_bytes_max: CACHE, writer: 1, acknowledged: 0 }
}

fn open(disk: &mut SimDisk) -> Result<Log, LogError> {
    Log::open(disk, options(), &|| {})
}

/// Returns the seeds to run: `1..=default`, unless `CRASH_SEED` or `CRASH_SEEDS` is set.
pub(crate) fn seeds(default: u64) -> RangeInclusive<u64> {
    let number = |name: &str| {
        let text = std::env::var(name).ok()?;
        Some(text.parse::<u64>().unwrap_or_else(|_| panic!("{name} must be a number")))
    };
    match number("CRASH_SEED") {
        Some(seed) => seed..=seed,
        None => 1..=number("CRASH_SEEDS").unwrap_or(default),
    }
}
