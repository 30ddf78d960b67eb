//! A simulated disk that can crash, fail, fill up and suffer bit rot. A crash preserves all durable data and an
//! arbitrary subset of the other sectors.

use super::Disk;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;

const SECTOR: usize = 512;

/// An in-memory disk with fault injection.
///
/// Writes through [`Disk::write`] are durable. Writes through [`SimDisk::start`] are in flight until
/// [`SimDisk::finish`], and a crash preserves an arbitrary subset of their sectors. [`SimDisk::crash_in`] stops the
/// machine in the middle of a call, [`SimDisk::fail_in`] makes a call fail, and [`SimDisk::limit`] limits the capacity.
#[derive(Clone, Debug, Default)]
pub struct SimDisk {
    files: BTreeMap<u64, Vec<u8>>,
    in_flight: BTreeMap<u64, (u64, u64, Vec<u8>)>,
    last_write: u64,
    seed: u64,
    /// Number of mutating calls left before the machine stops.
    calls_to_stop: Option<u64>,
    stopped: bool,
    /// Number of mutating calls left before one fails.
    calls_to_failure: Option<u64>,
    /// Number of reads left before one fails.
    reads_to_failure: Cell<Option<u64>>,
    /// Maximum total size of all segments, in bytes.
    capacity: Option<u64>,
    /// Content of the `end` file.
    saved_end: u64,
    /// The hint file of each segment.
    pub hints: BTreeMap<u64, Vec<u8>>,
    read_bytes: Cell<usize>,
}

/// The outcome of a mutating call. A failed call may have taken partial effect.
enum CallResult {
    Done,
    Failed(io::Error),
}

impl CallResult {
    fn is_done(&self) -> bool {
        matches!(self, CallResult::Done)
    }

    fn into_result(self) -> io::Result<()> {
        match self {
            CallResult::Done => Ok(()),
            CallResult::Failed(error) => Err(error),
        }
    }
}

impl SimDisk {
    /// Creates an empty disk whose crash behaviour is determined by `seed`.
    pub fn new(seed: u64) -> SimDisk {
        SimDisk { seed: seed.wrapping_mul(2) | 1, ..SimDisk::default() }
    }

    /// Stops the machine during a mutating call, after `calls` of them have completed. All later ones fail until
    /// [`SimDisk::crash`].
    pub fn crash_in(&mut self, calls: u64) {
        self.calls_to_stop = Some(calls);
    }

    /// Makes a mutating call fail with EIO, after `calls` of them have completed. The failed call may take partial
    /// effect.
    pub fn fail_in(&mut self, calls: u64) {
        self.calls_to_failure = Some(calls);
    }

    /// Makes a read fail with EIO, after `reads` reads have completed.
    pub fn fail_read_in(&mut self, reads: u64) {
        self.reads_to_failure.set(Some(reads));
    }

    /// Cancels all scheduled faults.
    pub fn heal(&mut self) {
        (self.calls_to_failure, self.calls_to_stop) = (None, None);
        self.reads_to_failure.set(None);
    }

    /// Sets the capacity in bytes. It is enforced when segments are created or renamed.
    pub fn limit(&mut self, bytes: Option<u64>) {
        self.capacity = bytes;
    }

    /// Returns the number of bytes that were read from segments since the last call.
    pub fn take_read_bytes(&self) -> usize {
        self.read_bytes.take()
    }

    /// Returns the total size of all segments.
    pub fn used_bytes(&self) -> u64 {
        self.files.values().map(|file| file.len() as u64).sum()
    }

    /// Counts a mutating call and determines its outcome.
    fn next_call_result(&mut self) -> io::Result<CallResult> {
        if self.stopped {
            return Err(stopped());
        }
        if self.calls_to_stop == Some(0) {
            self.stopped = true;
            return Ok(CallResult::Failed(stopped()));
        }
        self.calls_to_stop = self.calls_to_stop.map(|left| left - 1);
        if self.calls_to_failure == Some(0) {
            self.calls_to_failure = None;
            return Ok(CallResult::Failed(failed()));
        }
        self.calls_to_failure = self.calls_to_failure.map(|left| left - 1);
        Ok(CallResult::Done)
    }

    /// Returns the next pseudo-random number below `bound` (xorshift64*).
    pub fn random(&mut self, bound: u64) -> u64 {
        self.seed ^= self.seed >> 12;
        self.seed ^= self.seed << 25;
        self.seed ^= self.seed >> 27;
        self.seed.wrapping_mul(0x2545_F491_4F6C_DD1D) % bound.max(1)
    }

    /// Starts a write and returns its id.
    pub fn start(&mut self, segment: u64, offset: u64, bytes: &[u8]) -> u64 {
        self.last_write += 1;
        self.in_flight.insert(self.last_write, (segment, offset, bytes.to_vec()));
        self.last_write
    }

    /// Completes an in-flight write, which makes it durable.
    pub fn finish(&mut self, write: u64) {
        if let Some((segment, offset, bytes)) = self.in_flight.remove(&write) {
            self.put(segment, offset, &bytes);
        }
    }

    /// Fails an in-flight write, leaving an arbitrary subset of its sectors on the disk.
    pub fn fail(&mut self, write: u64) {
        if let Some((segment, offset, bytes)) = self.in_flight.remove(&write) {
            self.tear(segment, offset, &bytes);
        }
    }

    /// Returns the ids of the in-flight writes.
    pub fn in_flight(&self) -> Vec<u64> {
        self.in_flight.keys().copied().collect()
    }

    /// Restarts the machine, leaving an arbitrary subset of the sectors of each in-flight write on the disk.
    pub fn crash(&mut self) {
        self.heal();
        self.stopped = false;
        for (segment, offset, bytes) in std::mem::take(&mut self.in_flight).into_values() {
            self.tear(segment, offset, &bytes);
        }
    }

    fn tear(&mut self, segment: u64, offset: u64, bytes: &[u8]) {
        let mode = self.random(4);
        for (at, sector) in bytes.chunks(SECTOR).enumerate() {
            let survives = match mode {
                0 => false,
                1 => true,
                _ => self.random(2) == 0,
            };
            if survives {
                self.put(segment, offset + (at * SECTOR) as u64, sector);
            }
        }
    }

    /// Flips a bit of a segment.
    pub fn flip(&mut self, segment: u64, bit: usize) {
        if let Some(byte) = self.files.get_mut(&segment).and_then(|file| file.get_mut(bit / 8)) {
            *byte ^= 1 << (bit % 8);
        }
    }

    fn put(&mut self, segment: u64, offset: u64, bytes: &[u8]) {
        if let Some(file) = self.files.get_mut(&segment) {
            let at = usize::try_from(offset).expect("simulated segments are small");
            file[at..at + bytes.len()].copy_from_slice(bytes);
        }
    }

    fn file(&self, segment: u64) -> io::Result<&Vec<u8>> {
        self.files.get(&segment).ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))
    }
}

impl Disk for SimDisk {
    fn key(&mut self) -> io::Result<u64> {
        Ok(7)
    }

    fn segments(&self) -> io::Result<Vec<u64>> {
        Ok(self.files.keys().copied().collect())
    }
    fn read_at(&self, segment: u64, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        match self.reads_to_failure.get() {
            Some(0) => {
                self.reads_to_failure.set(None);
                return Err(failed());
            }
            left => self.reads_to_failure.set(left.map(|left| left - 1)),
        }
        self.read_bytes.update(|total| total + bytes);
        let at = usize::try_from(offset).map_err(io::Error::other)?;
        self.file(segment)?
            .get(at..at + bytes)
            .map(<[u8]>::to_vec)
            .ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))
    }
    fn create(&mut self, segment: u64, bytes: u64) -> io::Result<()> {
        if self.capacity.is_some_and(|capacity| self.used_bytes() + bytes > capacity) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let result = self.next_call_result()?;
        if result.is_done() || self.random(2) == 0 {
            let bytes = usize::try_from(bytes).map_err(io::Error::other)?;
            self.files.insert(segment, vec![0; bytes]);
        }
        result.into_result()
    }
    fn rename(&mut self, segment: u64, to: u64) -> io::Result<()> {
        if self.capacity.is_some_and(|capacity| self.used_bytes() >= capacity) {
            // A copy-on-write file system needs free space even for a rename.
            return Err(io::ErrorKind::StorageFull.into());
        }
        let result = self.next_call_result()?;
        if result.is_done() || self.random(2) == 0 {
            self.hints.remove(&segment);
            let file = self.files.remove(&segment).ok_or(io::ErrorKind::NotFound)?;
            self.files.insert(to, file);
        }
        result.into_result()
    }
    fn delete(&mut self, segment: u64) -> io::Result<()> {
        let result = self.next_call_result()?;
        if result.is_done() || self.random(2) == 0 {
            self.hints.remove(&segment);
            self.files.remove(&segment).ok_or(io::ErrorKind::NotFound)?;
        }
        result.into_result()
    }
    fn bytes(&self, segment: u64) -> io::Result<u64> {
        Ok(self.file(segment)?.len() as u64)
    }
    fn append_hints(&mut self, segment: u64, bytes: &[u8]) {
        self.hints.entry(segment).or_default().extend(bytes);
    }

    fn read_hints(&self, segment: u64) -> Vec<u8> {
        self.hints.get(&segment).cloned().unwrap_or_default()
    }

    fn save_end(&mut self, batch: u64) -> io::Result<()> {
        let result = self.next_call_result()?;
        if result.is_done() {
            self.saved_end = batch;
        }
        result.into_result()
    }
    fn load_end(&self) -> io::Result<u64> {
        Ok(self.saved_end)
    }
    fn write(&mut self, segment: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let result = self.next_call_result()?;
        if result.is_done() {
            self.put(segment, offset, bytes);
        } else {
            self.tear(segment, offset, bytes);
        }
        result.into_result()
    }
}

fn stopped() -> io::Error {
    io::Error::other("the simulated machine has stopped")
}

fn failed() -> io::Error {
    io::Error::from_raw_os_error(libc::EIO)
}
