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

use super::batch::{self, BLOCK, Decoded, LogBatch};
use super::hints::{Hint, PendingHints, StoredHints};
use super::index::{Index, Location};
use crate::io::Disk;
use mareedb_planted::planted;
use std::io;

/// Maximum size of the read buffer.
const WINDOW_BYTES: u64 = 512 << 10;
/// Number of bytes that are searched for batches in a file that does not start with one. If none is found, the file is
/// a spare, because a segment starts with a small batch and is used only once that batch is durable.
const SPARE_SEARCH_BYTES: u64 = 1 << 20;
/// Number of bytes that are searched for batches when the status page already says where the log must reach (LOG-10).
const RESTART_SEARCH_BYTES: u64 = 128 << 10;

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
    #[error("log damaged: segment {segment}, offset {offset}: {message}")]
    Damaged {
        /// Number of the segment file.
        segment: u64,
        /// Byte offset at which the corruption starts.
        offset: u64,
        /// A human-readable description of the corruption.
        message: String,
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
    pub leftover: Vec<u64>,
    /// The next LSN.
    pub next_lsn: u64,
    /// Segment and offset where the log ends.
    pub end: (u64, u64),
    /// Number of ignored bytes after the end of the log.
    pub discarded: u64,
    /// The hints of the batches that had none.
    pub(super) hints: PendingHints,
}

impl LogError {
    /// Converts an error of [`Disk::key`].
    pub(crate) fn from_key_error(error: io::Error) -> LogError {
        match error.kind() {
            io::ErrorKind::InvalidData => LogError::Key(error),
            _ => LogError::Io(error),
        }
    }

    fn damaged(segment: u64, offset: u64, message: String) -> LogError {
        LogError::Damaged { segment, offset, message }
    }
}

/// The run of valid batches from a segment's start.
struct Scanned {
    segment: u64,
    hinted: Vec<Hint>,
    /// The batches that follow `hinted`.
    batches: Vec<(LogBatch, Location)>,
    /// Offset where the run ends.
    end: u64,
}

impl Scanned {
    fn lsns(&self) -> impl DoubleEndedIterator<Item = u64> {
        self.hinted.iter().map(|hint| hint.location.lsn).chain(self.batches.iter().map(|(batch, _)| batch.lsn))
    }
}

/// Valid batches after the end of the run.
#[derive(Default)]
struct TrailingBatches {
    /// The highest durable-up-to LSN of these batches.
    durable: Option<u64>,
    /// Offset at which the last of these batches ends.
    end: u64,
}

/// Reads the segments of the log with the given key, calling `beat` regularly. See [`LogOptions`](super::LogOptions)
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
        leftover: Vec::new(),
        next_lsn: 1,
        end: (0, 0),
        discarded: 0,
        hints: PendingHints::default(),
    };
    let is_restart = acknowledged > 0;
    let acknowledged = acknowledged.max(disk.load_end()?);
    let mut hints = if is_restart { StoredHints::load(disk, &numbers)? } else { StoredHints::default() };
    let search_bytes = if is_restart { RESTART_SEARCH_BYTES } else { u64::MAX };
    recovered.spare.extend(numbers.extract_if(.., |number| *number < hints.oldest_segment));
    for number in numbers.iter().filter(|_| !is_restart) {
        // Prefetch, so that later segments are read while the first ones are processed.
        let header = batch::HEADER_BYTES.min(usize::try_from(disk.bytes(*number)?).unwrap_or(0));
        let peeked = LogBatch::peek_header(&disk.read_at(*number, 0, header)?, key);
        if peeked.is_some_and(|(segment, _)| segment == *number) {
            disk.prefetch(*number);
        }
    }
    let mut replay = Replay::new(cache_bytes_max);
    for number in numbers {
        beat();
        let mut source = SegmentReader::new(disk, key, number, beat)?;
        let scanned = scan(&mut source, hints.segments.remove(&number).unwrap_or_default())?;
        let is_spare = scanned.end == 0
            && trailing_batches(&mut source, 0, SPARE_SEARCH_BYTES.min(search_bytes), 0)?.durable.is_none();
        if is_spare {
            recovered.spare.push(number);
        } else {
            replay.add(scanned, &mut recovered)?;
        }
    }
    beat();
    let gap_error = replay.finish(disk, key, search_bytes, beat, &mut recovered)?;
    let (segment, end) = recovered.end;
    if recovered.next_lsn <= acknowledged {
        let expected_lsn = recovered.next_lsn;
        // LOG-10
        let message = format!(
            "the end of the log is missing: the log ends before batch {expected_lsn}, but batch {acknowledged} was \
             acknowledged"
        );
        return Err(LogError::damaged(segment, end, message));
    }
    // Check for missing entries last, because an unreadable end of the log may have purged them.
    let hole = recovered.index.first_hole();
    planted!(HoleIgnored => let hole = None);
    if let Some((group, index)) = hole {
        let first = recovered.segments.first().copied().unwrap_or(segment);
        let message = format!("entry {index} of {group} is missing");
        return Err(gap_error.unwrap_or_else(|| LogError::damaged(first, 0, message)));
    }
    if let Some(error) = gap_error {
        tracing::warn!(
            "removing unneeded leftover log segments, which can result from copying the data directory over an \
             older copy ({error})"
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
struct Replay {
    waiting: Option<Scanned>,
    durable: u64,
    cache_bytes_max: usize,
    /// The error for the most recent gap between segments, if any.
    gap_error: Option<LogError>,
}

impl Replay {
    fn new(cache_bytes_max: usize) -> Replay {
        Replay { waiting: None, durable: 0, cache_bytes_max, gap_error: None }
    }

    fn add(&mut self, scanned: Scanned, recovered: &mut Recovered) -> Result<(), LogError> {
        let first = scanned.lsns().next();
        let before = self.waiting.take();
        let Some(first) = first else {
            let segments = before.iter().map(|before| before.segment);
            recovered.segments.extend(segments);
            recovered.segments.push(scanned.segment);
            let message = "the segment contains batches, but its first batch cannot be read".to_owned();
            return self.restart_after_gap(LogError::damaged(scanned.segment, 0, message), recovered);
        };
        if let Some(before) = before {
            // Ignore a sealed segment's batches from the next segment's first LSN onwards (LOG-4).
            let (segment, end) = (before.segment, before.end);
            self.apply(before, first, recovered)?;
            let expected_lsn = recovered.next_lsn;
            if first < expected_lsn {
                let message = format!("the segment starts with batch {first}, expected batch {expected_lsn}");
                return Err(LogError::damaged(scanned.segment, 0, message));
            }
            if first > expected_lsn {
                // A segment is started only when all earlier batches are durable.
                let message = format!("batch {expected_lsn} was durable but cannot be read");
                self.restart_after_gap(LogError::damaged(segment, end, message), recovered)?;
            }
        }
        recovered.next_lsn = first;
        self.waiting = Some(scanned);
        Ok(())
    }

    /// Discards everything that was read before a gap. Whether the gap means leftover segments (LOG-11) or corruption
    /// is known only after the whole log has been read.
    fn restart_after_gap(&mut self, error: LogError, recovered: &mut Recovered) -> Result<(), LogError> {
        planted!(LeftoversRejected => return Err(error));
        recovered.index = empty(self.cache_bytes_max);
        recovered.leftover.extend(&recovered.segments);
        recovered.spare.append(&mut recovered.segments);
        recovered.spare.sort_unstable();
        self.durable = 0;
        self.gap_error = Some(error);
        Ok(())
    }

    /// Applies a segment's batches with LSNs below `limit`.
    fn apply(&mut self, scanned: Scanned, limit: u64, recovered: &mut Recovered) -> Result<(), LogError> {
        recovered.segments.push(scanned.segment);
        for hint in scanned.hinted.into_iter().take_while(|hint| hint.location.lsn < limit) {
            let Location { segment, offset, lsn, .. } = hint.location;
            hint.apply(&mut recovered.index).map_err(|message| LogError::damaged(segment, offset, message))?;
            recovered.next_lsn = lsn + 1;
        }
        for (batch, location) in scanned.batches {
            if batch.lsn >= limit {
                break;
            }
            self.durable = self.durable.max(batch.durable);
            recovered.hints.push(Hint::of(&batch, location));
            for record in batch.records {
                recovered
                    .index
                    .apply(record, location)
                    .map_err(|message| LogError::damaged(location.segment, location.offset, message))?;
            }
            recovered.next_lsn = batch.lsn + 1;
        }
        Ok(())
    }

    /// Applies the last segment. If the log does not start at the oldest segment, returns the error that describes the
    /// gap.
    fn finish(
        mut self,
        disk: &dyn Disk,
        key: u64,
        search_bytes: u64,
        beat: &dyn Fn(),
        recovered: &mut Recovered,
    ) -> Result<Option<LogError>, LogError> {
        let Some(last) = self.waiting.take() else {
            return self.gap_error.map_or(Ok(None), Err);
        };
        let (segment, end) = (last.segment, last.end);
        let next = last.lsns().next_back().map_or(0, |lsn| lsn + 1);
        recovered.first = last.lsns().next().unwrap_or(0);
        let trailing_batches =
            trailing_batches(&mut SegmentReader::new(disk, key, segment, beat)?, end, search_bytes, next)?;
        recovered.end = (segment, end);
        recovered.discarded = trailing_batches.end.saturating_sub(end);
        self.apply(last, u64::MAX, recovered)?;
        let expected_lsn = recovered.next_lsn;
        planted!(DurableLsnIgnored => return Ok(self.gap_error));
        // LOG-3
        let durable = self.durable.max(trailing_batches.durable.unwrap_or(0));
        if durable >= expected_lsn {
            let message = format!("batch {expected_lsn} cannot be read, but the log was durable up to batch {durable}");
            return Err(LogError::damaged(segment, end, message));
        }
        Ok(self.gap_error)
    }
}

/// Reads a segment one window at a time, because most of a file is often not needed.
struct SegmentReader<'a> {
    disk: &'a dyn Disk,
    key: u64,
    segment: u64,
    beat: &'a dyn Fn(),
    bytes: u64,
    start: u64,
    window: Vec<u8>,
}

impl<'a> SegmentReader<'a> {
    fn new(disk: &'a dyn Disk, key: u64, segment: u64, beat: &'a dyn Fn()) -> io::Result<SegmentReader<'a>> {
        Ok(SegmentReader { disk, key, segment, beat, bytes: disk.bytes(segment)?, start: 0, window: Vec::new() })
    }

    /// Returns at least `wanted` bytes starting at `offset`, or fewer at the end of the file.
    fn at(&mut self, offset: u64, wanted: u64) -> io::Result<&[u8]> {
        let end = offset.saturating_add(wanted).min(self.bytes);
        let offset = offset.min(end);
        let held = self.start + self.window.len() as u64;
        if offset < self.start || end > held {
            // The window starts small, because a segment with hints needs a single block.
            let window = (8 * self.window.len() as u64).clamp(BLOCK as u64, WINDOW_BYTES);
            let len = (end - offset).max(window).min(self.bytes - offset);
            let len = usize::try_from(len).map_err(io::Error::other)?;
            (self.beat)();
            self.window = self.disk.read_at(self.segment, offset, len)?;
            self.start = offset;
        }
        let from = usize::try_from(offset - self.start).map_err(io::Error::other)?;
        Ok(&self.window[from..])
    }

    /// Decodes the batch at an offset. Batches of other segments count as [`Decoded::Nothing`].
    fn batch(&mut self, offset: u64) -> io::Result<Decoded> {
        let key = self.key;
        let peeked = LogBatch::peek_header(self.at(offset, batch::HEADER_BYTES as u64)?, key);
        planted!(StaleBatchAccepted => let peeked = peeked.map(|(_, bytes)| (self.segment, bytes)));
        match peeked {
            Some((segment, bytes)) if segment == self.segment => Ok(LogBatch::decode(self.at(offset, bytes)?, key)),
            _ => Ok(Decoded::Nothing),
        }
    }
}

/// Reads the batches that follow the hinted ones.
fn scan(source: &mut SegmentReader, hinted: Vec<Hint>) -> Result<Scanned, LogError> {
    let segment = source.segment;
    let mut batches: Vec<(LogBatch, Location)> = Vec::new();
    let last_hinted = hinted.last().map(|hint| hint.location);
    let mut at = last_hinted.map_or(0, Location::end);
    let is_own = |batch: &LogBatch| {
        planted!(StaleBatchAccepted => return true);
        batch.segment == segment
    };
    loop {
        let expected_lsn = batches.last().map(|(_, location)| *location).or(last_hinted).map(|last| last.lsn + 1);
        match source.batch(at)? {
            Decoded::Batch(batch, len)
                if is_own(&batch) && expected_lsn.is_none_or(|expected_lsn| batch.lsn == expected_lsn) =>
            {
                if batch.lsn == u64::MAX {
                    let message = "the batch sequence number overflows".to_owned();
                    return Err(LogError::damaged(segment, at, message));
                }
                let location = Location { segment, offset: at, bytes: len, lsn: batch.lsn };
                batches.push((batch, location));
                at = (at + len as u64).min(source.bytes);
            }
            Decoded::Unsupported { segment: of, lsn }
                if of == segment && expected_lsn.is_none_or(|expected_lsn| lsn == expected_lsn) =>
            {
                return Err(LogError::Newer { segment, offset: at, lsn });
            }
            _ => break,
        }
    }
    Ok(Scanned { segment, hinted, batches, end: at })
}

/// Searches `bytes` bytes, starting at `from`, for valid batches with an LSN of at least `next`.
fn trailing_batches(source: &mut SegmentReader, from: u64, bytes: u64, next: u64) -> Result<TrailingBatches, LogError> {
    let mut found = TrailingBatches::default();
    let mut at = from;
    let end = from.saturating_add(bytes).min(source.bytes);
    while at + BLOCK as u64 <= end {
        match source.batch(at)? {
            Decoded::Batch(batch, len) if batch.segment == source.segment && batch.lsn >= next => {
                found.durable = found.durable.max(Some(batch.durable));
                at += len as u64;
                found.end = at;
            }
            _ => at += BLOCK as u64,
        }
    }
    Ok(found)
}
