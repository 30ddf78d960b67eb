//! A node's simulated log disk, which survives restarts of storaged. The state machines store their trees in a real
//! directory (ADR 18).

use mareedb_history::Random;
use mareedb_storaged::io::{Disk, SimDisk};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;

/// A handle to one shard's log on an in-memory disk. Clones are handles to the same disk.
#[derive(Clone)]
pub struct LogDisk {
    logs: Arc<Mutex<Vec<SimDisk>>>,
    shard: usize,
}

fn empty_logs(seed: u64, shards: usize) -> Vec<SimDisk> {
    (0..shards as u64).map(|shard| SimDisk::new(seed ^ (shard << 32))).collect()
}

impl LogDisk {
    /// Creates an empty disk, and returns the handle to the first shard's log.
    pub fn new(seed: u64, shards: u16) -> LogDisk {
        LogDisk { logs: Arc::new(Mutex::new(empty_logs(seed, shards.into()))), shard: 0 }
    }

    /// Returns the handle to another log on the same disk.
    pub fn of_shard(&self, shard: u16) -> LogDisk {
        LogDisk { logs: self.logs.clone(), shard: shard.into() }
    }

    /// Replaces the disk with an empty one.
    pub fn wipe(&self, seed: u64) {
        let mut logs = self.logs.lock();
        *logs = empty_logs(seed, logs.len());
    }

    /// Replaces the disk with a copy of `other`.
    pub fn copy_from(&self, other: &LogDisk) {
        let copy = other.logs.lock().clone();
        *self.logs.lock() = copy;
        self.with_each(|log| log.limit(None));
    }

    /// Calls `f` with this handle's log.
    pub fn with<T>(&self, f: impl FnOnce(&mut SimDisk) -> T) -> T {
        f(&mut self.logs.lock()[self.shard])
    }

    /// Calls `f` with each log on the disk.
    pub fn with_each(&self, f: impl FnMut(&mut SimDisk)) {
        self.logs.lock().iter_mut().for_each(f);
    }

    /// Flips a random bit in a segment of any log. Returns `false` if there are no segments.
    pub fn rot(&self, rng: &mut Random) -> bool {
        let mut logs = self.logs.lock();
        let segments_of = |(shard, log): (usize, &SimDisk)| {
            log.segments().unwrap_or_default().into_iter().map(move |segment| (shard, segment))
        };
        let segments: Vec<(usize, u64)> = logs.iter().enumerate().flat_map(segments_of).collect();
        if segments.is_empty() {
            return false;
        }
        let (shard, segment) = *rng.pick(&segments);
        let bytes = logs[shard].bytes(segment).unwrap_or(0);
        // Prefer the start of the segment, because the rest is mostly empty.
        let bytes = if rng.chance(700) { bytes.min(16 << 10) } else { bytes };
        let bit = usize::try_from(rng.below(bytes * 8)).expect("the bit offset fits in a usize");
        logs[shard].flip(segment, bit);
        true
    }
}

impl Disk for LogDisk {
    fn key(&mut self) -> io::Result<u64> {
        self.with(|log| log.key())
    }
    fn segments(&self) -> io::Result<Vec<u64>> {
        self.with(|log| log.segments())
    }
    fn read_at(&self, segment: u64, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        self.with(|log| log.read_at(segment, offset, bytes))
    }
    fn create(&mut self, segment: u64, bytes: u64) -> io::Result<()> {
        self.with(|log| log.create(segment, bytes))
    }
    fn rename(&mut self, segment: u64, to: u64) -> io::Result<()> {
        self.with(|log| log.rename(segment, to))
    }
    fn delete(&mut self, segment: u64) -> io::Result<()> {
        self.with(|log| log.delete(segment))
    }
    fn bytes(&self, segment: u64) -> io::Result<u64> {
        self.with(|log| log.bytes(segment))
    }
    fn save_end(&mut self, batch: u64) -> io::Result<()> {
        self.with(|log| log.save_end(batch))
    }
    fn load_end(&self) -> io::Result<u64> {
        self.with(|log| log.load_end())
    }
    fn write(&mut self, segment: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.with(|log| log.write(segment, offset, bytes))
    }
}
