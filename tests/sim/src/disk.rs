//! A node's simulated log disk, which survives restarts of storaged. The state machines store their trees in a real
//! directory (ADR 18).

use mareedb_history::Random;
use mareedb_storaged::io::{Disk, SimDisk};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;

/// An in-memory log disk. Clones are handles to the same disk.
#[derive(Clone)]
pub struct LogDisk(Arc<Mutex<SimDisk>>);

impl LogDisk {
    /// Creates an empty disk.
    pub fn new(seed: u64) -> LogDisk {
        LogDisk(Arc::new(Mutex::new(SimDisk::new(seed))))
    }

    /// Replaces the disk with an empty one.
    pub fn wipe(&self, seed: u64) {
        *self.0.lock() = SimDisk::new(seed);
    }

    /// Replaces the disk with a copy of `other`.
    pub fn copy_from(&self, other: &LogDisk) {
        let mut copy = other.0.lock().clone();
        copy.limit(None);
        *self.0.lock() = copy;
    }

    /// Calls `f` with the simulated disk.
    pub fn with<T>(&self, f: impl FnOnce(&mut SimDisk) -> T) -> T {
        f(&mut self.0.lock())
    }

    /// Flips a random bit in a segment. Returns `false` if there are no segments.
    pub fn rot(&self, rng: &mut Random) -> bool {
        self.with(|disk| {
            let Ok(segments) = disk.segments() else {
                return false;
            };
            if segments.is_empty() {
                return false;
            }
            let segment = *rng.pick(&segments);
            let bytes = disk.bytes(segment).unwrap_or(0);
            // Prefer the start of the segment, because the rest is mostly empty.
            let bytes = if rng.chance(700) { bytes.min(16 << 10) } else { bytes };
            let bit = usize::try_from(rng.below(bytes * 8)).expect("the bit offset fits in a usize");
            disk.flip(segment, bit);
            true
        })
    }
}

impl Disk for LogDisk {
    fn key(&mut self) -> io::Result<u64> {
        self.0.lock().key()
    }
    fn segments(&self) -> io::Result<Vec<u64>> {
        self.0.lock().segments()
    }
    fn read_at(&self, segment: u64, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        self.0.lock().read_at(segment, offset, bytes)
    }
    fn create(&mut self, segment: u64, bytes: u64) -> io::Result<()> {
        self.0.lock().create(segment, bytes)
    }
    fn rename(&mut self, segment: u64, to: u64) -> io::Result<()> {
        self.0.lock().rename(segment, to)
    }
    fn delete(&mut self, segment: u64) -> io::Result<()> {
        self.0.lock().delete(segment)
    }
    fn bytes(&self, segment: u64) -> io::Result<u64> {
        self.0.lock().bytes(segment)
    }
    fn save_end(&mut self, batch: u64) -> io::Result<()> {
        self.0.lock().save_end(batch)
    }
    fn load_end(&self) -> io::Result<u64> {
        self.0.lock().load_end()
    }
    fn write(&mut self, segment: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.lock().write(segment, offset, bytes)
    }
}
