//! Storage for gatewayd's samples of node statistics and its journal of events. The supervisor owns the fixed-size
//! slots, so that several days of history survive a gatewayd restart.
//!
//! Only gatewayd accesses the slots. It uses file I/O instead of a mapping, so that under memory pressure a write fails
//! and only that sample is lost.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

/// A time series with one slot per interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Series {
    /// Ten minutes at one-second resolution.
    Seconds,
    /// Six hours at ten-second resolution.
    TenSeconds,
    /// Seven days at five-minute resolution.
    FiveMinutes,
}

impl Series {
    /// All series.
    pub const ALL: [Series; 3] = [Series::Seconds, Series::TenSeconds, Series::FiveMinutes];

    /// Returns the length of one interval in milliseconds.
    pub fn step_ms(self) -> u64 {
        match self {
            Series::Seconds => 1_000,
            Series::TenSeconds => 10_000,
            Series::FiveMinutes => 300_000,
        }
    }

    /// Returns the number of slots.
    pub fn slots(self) -> u64 {
        match self {
            Series::Seconds => 600,
            Series::TenSeconds => 2_160,
            Series::FiveMinutes => 2_016,
        }
    }

    /// Returns the time that all slots cover, in milliseconds.
    pub fn retention_ms(self) -> u64 {
        self.step_ms() * self.slots()
    }

    /// Returns the index of the first slot of this series within the store.
    fn first_slot(self) -> u64 {
        let before = Series::ALL.iter().take_while(|series| **series != self);
        before.map(|series| series.slots()).sum()
    }
}

/// Size of a slot, which holds the interval number, length, checksum and sample.
const SLOT_BYTES: usize = 416;
/// gatewayd reads thousands of slots when it starts, while writes wait for it.
const SLOTS_PER_READ: usize = 64;
const HEADER_BYTES: usize = 16;
/// Maximum size of a sample, in bytes.
pub const SAMPLE_BYTES_MAX: usize = SLOT_BYTES - HEADER_BYTES;

/// Size of each of the journal's two slots. Only the part that has been written takes memory.
const JOURNAL_SLOT_BYTES: usize = 256 << 10;

fn series_bytes() -> u64 {
    Series::ALL.iter().map(|series| series.slots()).sum::<u64>() * SLOT_BYTES as u64
}

/// Returns the total size of the store in bytes.
pub(crate) fn memory_bytes() -> u64 {
    series_bytes() + 2 * JOURNAL_SLOT_BYTES as u64
}

/// The samples and the journal of a node.
#[derive(Debug)]
pub struct SampleStore {
    memory: File,
}

impl SampleStore {
    pub(crate) fn new(memory: OwnedFd) -> SampleStore {
        SampleStore { memory: memory.into() }
    }

    /// Stores the sample for an interval, overwriting the oldest sample. Intervals are numbered from the Unix epoch.
    ///
    /// # Errors
    /// Returns an error if the sample is too large or memory is exhausted.
    pub fn put(&self, series: Series, interval: u64, sample: &[u8]) -> io::Result<()> {
        self.write_slot(slot_at(series, interval), SLOT_BYTES, interval, sample)
    }

    /// Stores a version of the journal. Consecutive versions use different slots, so a crash leaves one intact.
    ///
    /// # Errors
    /// Returns an error if the journal is too large or memory is exhausted.
    pub fn put_journal(&self, version: u64, journal: &[u8]) -> io::Result<()> {
        self.write_slot(journal_at(version), JOURNAL_SLOT_BYTES, version, journal)
    }

    /// Returns the latest intact journal and its version.
    pub fn journal(&self) -> Option<(u64, Vec<u8>)> {
        let mut slot = vec![0; JOURNAL_SLOT_BYTES];
        let versions = (0..2).filter_map(|parity| {
            self.memory.read_exact_at(&mut slot, journal_at(parity)).ok()?;
            let version = u64::from_le_bytes(*slot.first_chunk()?);
            Some((version, sample_in(&slot, version)?.to_vec()))
        });
        versions.max()
    }

    fn write_slot(&self, at: u64, slot_bytes: usize, number: u64, content: &[u8]) -> io::Result<()> {
        if HEADER_BYTES + content.len() > slot_bytes {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let mut slot = Vec::with_capacity(HEADER_BYTES + content.len());
        slot.extend(number.to_le_bytes());
        let len = u32::try_from(content.len()).map_err(io::Error::other)?;
        slot.extend(len.to_le_bytes());
        slot.extend(checksum(number, content).to_le_bytes());
        slot.extend(content);
        self.memory.write_all_at(&slot, at)
    }

    /// Returns the samples for the given intervals in order, skipping intervals that have none.
    pub fn read(&self, series: Series, intervals: std::ops::Range<u64>) -> Vec<(u64, Vec<u8>)> {
        let mut next = intervals.start.max(intervals.end.saturating_sub(series.slots()));
        let (mut buffer, mut samples) = (vec![0; SLOTS_PER_READ * SLOT_BYTES], Vec::new());
        while next < intervals.end {
            // A read stops where the series wraps around.
            let left = (intervals.end - next).min(series.slots() - next % series.slots());
            let count = usize::try_from(left).map_or(SLOTS_PER_READ, |left| left.min(SLOTS_PER_READ));
            let slots = &mut buffer[..count * SLOT_BYTES];
            if self.memory.read_exact_at(slots, slot_at(series, next)).is_ok() {
                let found = (next..intervals.end).zip(slots.as_chunks::<SLOT_BYTES>().0);
                samples
                    .extend(found.filter_map(|(interval, slot)| Some((interval, sample_in(slot, interval)?.to_vec()))));
            }
            next += count as u64;
        }
        samples
    }
}

/// Returns the sample in a slot if it is intact and belongs to `interval`.
fn sample_in(slot: &[u8], interval: u64) -> Option<&[u8]> {
    let (header, sample) = slot.split_at(HEADER_BYTES);
    let word = |at: usize| header[at..at + 4].try_into().map(u32::from_le_bytes).ok();
    let sample = sample.get(..usize::try_from(word(8)?).ok()?)?;
    (header[..8] == interval.to_le_bytes() && word(12)? == checksum(interval, sample)).then_some(sample)
}

fn slot_at(series: Series, interval: u64) -> u64 {
    (series.first_slot() + interval % series.slots()) * SLOT_BYTES as u64
}

fn journal_at(version: u64) -> u64 {
    series_bytes() + version % 2 * JOURNAL_SLOT_BYTES as u64
}

fn checksum(interval: u64, sample: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&interval.to_le_bytes()), sample)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mapping::sealed_memfd;

    fn store() -> SampleStore {
        SampleStore::new(sealed_memfd(c"test", memory_bytes()).unwrap())
    }

    #[test]
    fn only_the_newest_samples_are_retained() {
        let store = store();
        let slots = Series::Seconds.slots();
        for interval in 1_000..1_000 + slots + 5 {
            store.put(Series::Seconds, interval, &interval.to_le_bytes()).unwrap();
        }
        let intervals: Vec<u64> = store
            .read(Series::Seconds, 0..1_000 + slots + 9)
            .into_iter()
            .inspect(|(interval, sample)| assert_eq!(sample[..], interval.to_le_bytes()))
            .map(|(interval, _)| interval)
            .collect();
        assert_eq!(intervals, (1_009..1_005 + slots).collect::<Vec<_>>());
        assert_eq!(store.read(Series::TenSeconds, 0..u64::MAX), []);
    }

    #[test]
    fn a_torn_sample_is_skipped() {
        let store = store();
        store.put(Series::FiveMinutes, 7, b"whole").unwrap();
        let at = slot_at(Series::FiveMinutes, 7) + HEADER_BYTES as u64;
        store.memory.write_all_at(b"W", at).unwrap();
        assert_eq!(store.read(Series::FiveMinutes, 7..8), []);
    }

    #[test]
    fn a_torn_journal_leaves_the_previous_version() {
        let store = store();
        assert_eq!(store.journal(), None);
        for version in 1..=3 {
            store.put_journal(version, &version.to_le_bytes()).unwrap();
        }
        assert_eq!(store.journal(), Some((3, 3_u64.to_le_bytes().to_vec())));
        store.memory.write_all_at(b"W", journal_at(3) + HEADER_BYTES as u64).unwrap();
        assert_eq!(store.journal(), Some((2, 2_u64.to_le_bytes().to_vec())));
    }

    #[test]
    fn an_oversized_sample_is_rejected() {
        let store = store();
        let longest = [1; SAMPLE_BYTES_MAX];
        store.put(Series::Seconds, 1, &longest).unwrap();
        assert_eq!(store.read(Series::Seconds, 1..2), [(1, longest.to_vec())]);
        assert!(store.put(Series::Seconds, 2, &[1; SAMPLE_BYTES_MAX + 1]).is_err());
    }
}
