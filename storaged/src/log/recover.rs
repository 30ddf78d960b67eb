//! Recovers a log at startup. Recovery finds everything that was acknowledged, and nothing that was never written
//! (DUR-2).
//!
//! The log is the longest run of valid batches with consecutive LSNs across segments. Anything after that run was never
//! acknowledged and is ignored, unless a later valid batch records that it was durable. That is corruption (LOG-3),
//! which is reported with its segment and offset and never skipped. The log is then sealed by a new segment whose first
//! batch has the next LSN, so that a dead predecessor's late write can never join the log (LOG-4).
//!
//! A copy of the directory may contain old segments that the source deleted long ago, for example after running rsync
//! twice without `--delete`. Each segment starts with all metadata, so earlier segments are needed only for live
//! entries. At a gap between segments, recovery therefore restarts. It treats the earlier segments as leftovers,
//! provided that no entry is missing at the end (LOG-11).

use super::batch::{self, BLOCK, Found, LogBatch};
use super::failpoint::{Failpoint, failpoint};
use super::index::{Index, Location};
use crate::io::Disk;
use std::io;

/// Size of the read buffer.
const WINDOW_BYTES: u64 = 512 << 10;
/// Number of bytes that are searched for batches in a file that does not start with one. If none is found, the file is
/// a spare, because a segment starts with a small batch and is used only once that batch is durable.
const SPARE_SEARCH_BYTES: u64 = 1 << 20;

/// An error in opening or reading a log.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// A disk operation failed.
    #[error("log: {0}")]
    Io(#[from] io::Error),
    /// The log's key is corrupt or missing, so no batch can be recognised.
    #[error("log damaged: {0}")]
    Key(io::Error),
    /// Acknowledged data is corrupt or missing.
    #[error("log damaged: segment {segment}, offset {offset}: {what}")]
    Damaged {
        /// Number of the segment file.
        segment: u64,
        /// Byte offset at which the corruption starts.
        offset: u64,
        /// A human-readable description of the corruption.
        what: String,
    },
    /// The log was written by a newer version.
    #[error("log written by a newer version: segment {segment}, offset {offset}, batch {lsn}")]
    Newer {
        /// Number of the segment file.
        segment: u64,
        /// Byte offset of the batch.
        offset: u64,
        /// Log sequence number of the batch.
        lsn: u64,
    },
}

/// The result of [`recover`].
#[derive(Debug)]
pub struct Recovered {
    /// The content of the log.
    pub index: Index,
    /// Segments in use, ascending.
    pub segments: Vec<u64>,
    /// LSN of the first batch in the last segment, or 0 if there is none.
    pub first: u64,
    /// Files that hold no live data.
    pub spare: Vec<u64>,
    /// The subset of `spare` that consists of old segments that are not contiguous with the log (LOG-11).
    pub left_over: Vec<u64>,
    /// The next LSN.
    pub next_lsn: u64,
    /// Segment and offset where the log ends.
    pub end: (u64, u64),
    /// Number of ignored bytes after the end of the log.
    pub discarded: u64,
}

impl LogError {
    /// Converts an error of [`Disk::key`].
    pub(super) fn of_key(error: io::Error) -> LogError {
        match error.kind() {
            io::ErrorKind::InvalidData => LogError::Key(error),
            _ => LogError::Io(error),
        }
    }

    fn damaged(segment: u64, offset: u64, what: String) -> LogError {
        LogError::Damaged { segment, offset, what }
    }
}

/// The run of valid batches from a segment's start.
struct Scanned {
    segment: u64,
    batches: Vec<(LogBatch, Location)>,
    /// Offset where the run ends.
    end: u64,
}

/// Valid batches after the end of the run.
#[derive(Default)]
struct Beyond {
    /// The highest durable-up-to LSN of these batches.
    durable: Option<u64>,
    /// Offset at which the last of these batches ends.
    end: u64,
}

/// Reads all segments of the log with the given key, calling `beat` regularly. See [`LogOptions`](super::LogOptions)
/// for `acknowledged`.
///
/// # Errors
/// Returns an error if the log is corrupt or was written by a newer version, or on an I/O error.
pub fn recover(
    disk: &dyn Disk,
    key: u64,
    cache_bytes_max: usize,
    acknowledged: u64,
    beat: &dyn Fn(),
) -> Result<Recovered, LogError> {
    let mut numbers = disk.segments()?;
    numbers.sort_unstable();
    let mut recovered = Recovered {
        index: empty(cache_bytes_max),
        segments: Vec::new(),
        first: 0,
        spare: Vec::new(),
        left_over: Vec::new(),
        next_lsn: 1,
        end: (0, 0),
        discarded: 0,
    };
    for number in &numbers {
        // Prefetch, so that later segments are read while the first ones are processed.
        let header = batch::HEADER_BYTES.min(usize::try_from(disk.bytes(*number)?).unwrap_or(0));
        let claim = LogBatch::claim(&disk.read_at(*number, 0, header)?, key);
        if claim.is_some_and(|(segment, _)| segment == *number) {
            disk.expect_read(*number);
        }
    }
    let mut run = Run::new(cache_bytes_max);
    for number in numbers {
        beat();
        let mut source = Source::new(disk, key, number, beat)?;
        let scanned = scan(&mut source)?;
        let is_spare = scanned.batches.is_empty() && beyond(&mut source, 0, SPARE_SEARCH_BYTES, 0)?.durable.is_none();
        if is_spare {
            recovered.spare.push(number);
        } else {
            run.add(scanned, &mut recovered)?;
        }
    }
    beat();
    let broken = run.end(disk, key, beat, &mut recovered)?;
    let (segment, end) = recovered.end;
    if recovered.next_lsn <= acknowledged {
        let due = recovered.next_lsn;
        // LOG-10
        let what =
            format!("the end of the log is missing: the log ends before batch {due}, but batch {acknowledged} was acknowledged");
        return Err(LogError::damaged(segment, end, what));
    }
    // Check for missing entries last, because an unreadable end of the log may have purged them.
    if let Some((group, index)) = recovered.index.hole()
        && !failpoint(Failpoint::Hole)
    {
        let first = recovered.segments.first().copied().unwrap_or(segment);
        let what = format!("entry {index} of {group} is missing");
        return Err(broken.unwrap_or_else(|| LogError::damaged(first, 0, what)));
    }
    if let Some(error) = broken {
        tracing::warn!(
            "removing unneeded leftover log segments, which can result from copying the data directory over an older copy ({error})"
        );
    }
    Ok(recovered)
}

/// Returns an empty index that treats all batches as readable from disk.
fn empty(cache_bytes_max: usize) -> Index {
    let mut index = Index::new(cache_bytes_max);
    index.set_durable(u64::MAX);
    index
}

/// The state of a recovery in progress. A segment's batches are applied once the next segment shows where they end.
struct Run {
    waiting: Option<Scanned>,
    durable: u64,
    cache_bytes_max: usize,
    /// The error for the most recent gap between segments, if any.
    broken: Option<LogError>,
}

impl Run {
    fn new(cache_bytes_max: usize) -> Run {
        Run { waiting: None, durable: 0, cache_bytes_max, broken: None }
    }

    fn add(&mut self, scanned: Scanned, recovered: &mut Recovered) -> Result<(), LogError> {
        let first = scanned.batches.first().map(|(batch, _)| batch.lsn);
        let before = self.waiting.take();
        let Some(first) = first else {
            let segments = before.iter().map(|before| before.segment);
            recovered.segments.extend(segments);
            recovered.segments.push(scanned.segment);
            let what = "the segment contains batches, but its first batch cannot be read".to_owned();
            return self.begin_anew(LogError::damaged(scanned.segment, 0, what), recovered);
        };
        if let Some(before) = before {
            // Ignore a sealed segment's batches from the next segment's first LSN onwards (LOG-4).
            let (segment, end) = (before.segment, before.end);
            self.take(before, first, recovered)?;
            let due = recovered.next_lsn;
            if first < due {
                let what = format!("the segment starts with batch {first}, expected batch {due}");
                return Err(LogError::damaged(scanned.segment, 0, what));
            }
            if first > due {
                // A segment is started only when all earlier batches are durable.
                let what = format!("batch {due} was durable but cannot be read");
                self.begin_anew(LogError::damaged(segment, end, what), recovered)?;
            }
        }
        recovered.next_lsn = first;
        self.waiting = Some(scanned);
        Ok(())
    }

    /// Discards everything that was read before a gap. Whether the gap means leftover segments (LOG-11) or corruption
    /// is known only after the whole log has been read.
    fn begin_anew(&mut self, error: LogError, recovered: &mut Recovered) -> Result<(), LogError> {
        if failpoint(Failpoint::LeftOver) {
            return Err(error);
        }
        recovered.index = empty(self.cache_bytes_max);
        recovered.left_over.extend(&recovered.segments);
        recovered.spare.append(&mut recovered.segments);
        recovered.spare.sort_unstable();
        self.durable = 0;
        self.broken = Some(error);
        Ok(())
    }

    /// Applies a segment's batches with LSNs below `limit`.
    fn take(&mut self, scanned: Scanned, limit: u64, recovered: &mut Recovered) -> Result<(), LogError> {
        recovered.segments.push(scanned.segment);
        for (batch, location) in scanned.batches {
            if batch.lsn >= limit {
                break;
            }
            self.durable = self.durable.max(batch.durable);
            for record in batch.records {
                recovered
                    .index
                    .take(record, location)
                    .map_err(|what| LogError::damaged(location.segment, location.offset, what))?;
            }
            recovered.next_lsn = batch.lsn + 1;
        }
        Ok(())
    }

    /// Applies the last segment. If the log does not start at the oldest segment, returns the error that describes the
    /// gap.
    fn end(
        mut self,
        disk: &dyn Disk,
        key: u64,
        beat: &dyn Fn(),
        recovered: &mut Recovered,
    ) -> Result<Option<LogError>, LogError> {
        let Some(last) = self.waiting.take() else {
            return self.broken.map_or(Ok(None), Err);
        };
        let (segment, end) = (last.segment, last.end);
        let next = last.batches.last().map_or(0, |(batch, _)| batch.lsn + 1);
        recovered.first = last.batches.first().map_or(0, |(batch, _)| batch.lsn);
        let beyond = beyond(&mut Source::new(disk, key, segment, beat)?, end, u64::MAX, next)?;
        recovered.end = (segment, end);
        recovered.discarded = beyond.end.saturating_sub(end);
        self.take(last, u64::MAX, recovered)?;
        let due = recovered.next_lsn;
        // LOG-3
        let durable = self.durable.max(beyond.durable.unwrap_or(0));
        if durable >= due && !failpoint(Failpoint::Confirmed) {
            let what = format!("batch {due} cannot be read, but the log was durable up to batch {durable}");
            return Err(LogError::damaged(segment, end, what));
        }
        Ok(self.broken)
    }
}

/// Reads a segment one window at a time, because most of a file is often not needed.
struct Source<'a> {
    disk: &'a dyn Disk,
    key: u64,
    segment: u64,
    beat: &'a dyn Fn(),
    bytes: u64,
    start: u64,
    window: Vec<u8>,
}

impl<'a> Source<'a> {
    fn new(disk: &'a dyn Disk, key: u64, segment: u64, beat: &'a dyn Fn()) -> io::Result<Source<'a>> {
        Ok(Source { disk, key, segment, beat, bytes: disk.bytes(segment)?, start: 0, window: Vec::new() })
    }

    /// Returns at least `wanted` bytes starting at `offset`, or fewer at the end of the file.
    fn at(&mut self, offset: u64, wanted: u64) -> io::Result<&[u8]> {
        let end = offset.saturating_add(wanted).min(self.bytes);
        let offset = offset.min(end);
        let held = self.start + self.window.len() as u64;
        if offset < self.start || end > held {
            let len = (end - offset).max(WINDOW_BYTES).min(self.bytes - offset);
            let len = usize::try_from(len).map_err(io::Error::other)?;
            (self.beat)();
            self.window = self.disk.read_at(self.segment, offset, len)?;
            self.start = offset;
        }
        let from = usize::try_from(offset - self.start).map_err(io::Error::other)?;
        Ok(&self.window[from..])
    }

    /// Decodes the batch at an offset. Batches of other segments count as [`Found::Nothing`].
    fn batch(&mut self, offset: u64) -> io::Result<Found> {
        let key = self.key;
        let claim = LogBatch::claim(self.at(offset, batch::HEADER_BYTES as u64)?, key);
        match claim {
            Some((segment, bytes)) if segment == self.segment || failpoint(Failpoint::Segment) => {
                Ok(LogBatch::decode(self.at(offset, bytes)?, key))
            }
            _ => Ok(Found::Nothing),
        }
    }
}

fn scan(source: &mut Source) -> Result<Scanned, LogError> {
    let segment = source.segment;
    let mut batches: Vec<(LogBatch, Location)> = Vec::new();
    let mut at = 0;
    loop {
        let due = batches.last().map(|(batch, _)| batch.lsn + 1);
        match source.batch(at)? {
            Found::Batch(batch, len)
                if (batch.segment == segment || failpoint(Failpoint::Segment))
                    && due.is_none_or(|due| batch.lsn == due) =>
            {
                if batch.lsn == u64::MAX {
                    let what = "the batch sequence number overflows".to_owned();
                    return Err(LogError::damaged(segment, at, what));
                }
                let location = Location { segment, offset: at, bytes: len, lsn: batch.lsn };
                batches.push((batch, location));
                at = (at + len as u64).min(source.bytes);
            }
            Found::Foreign { segment: of, lsn } if of == segment && due.is_none_or(|due| lsn == due) => {
                return Err(LogError::Newer { segment, offset: at, lsn });
            }
            _ => break,
        }
    }
    Ok(Scanned { segment, batches, end: at })
}

/// Searches `bytes` bytes, starting at `from`, for valid batches with an LSN of at least `next`.
fn beyond(source: &mut Source, from: u64, bytes: u64, next: u64) -> Result<Beyond, LogError> {
    let mut found = Beyond::default();
    let mut at = from;
    let end = from.saturating_add(bytes).min(source.bytes);
    while at + BLOCK as u64 <= end {
        match source.batch(at)? {
            Found::Batch(batch, len) if batch.segment == source.segment && batch.lsn >= next => {
                found.durable = found.durable.max(Some(batch.durable));
                at += len as u64;
                found.end = at;
            }
            _ => at += BLOCK as u64,
        }
    }
    Ok(found)
}
