//! Tests the log over a simulated disk, against a model that loses nothing.
//!
//! `CRASH_SEEDS` is the number of seeds that the crash tests run, `CRASH_SEED` a single one. A failure prints the seed, the steps, and the
//! command that repeats it.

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

/// The seeds of a test: so many, unless the environment has other ones.
pub(crate) fn seeds(default: u64) -> RangeInclusive<u64> {
    let number = |name: &str| {
        let text = std::env::var(name).ok()?;
        Some(text.parse::<u64>().unwrap_or_else(|_| panic!("{name} is a number")))
    };
    match number("CRASH_SEED") {
        Some(seed) => seed..=seed,
        None => 1..=number("CRASH_SEEDS").unwrap_or(default),
    }
}
