//! Reads a log back, as every start does. It finds what was acknowledged, and nothing that was never written (DUR-2).
//!
//! The log is the longest run of valid batches with consecutive LSNs, segment after segment. What follows it was never acknowledged and
//! is ignored, unless a later valid batch says that it was durable: that is damage (LOG-3), reported with segment and offset, and never
//! skipped. The end is sealed by a new segment whose first batch takes the next LSN, so that a late write of a dead predecessor can
//! never join the log (LOG-4).
//!
//! A copy of the directory may have old segments that its source deleted long before (rsync twice, without --delete). Since a segment
//! begins with all small state, those before it are needed for live entries only. Where the segments do not follow one another, the log
//! begins anew, and those before are left over, if no entry is missing then (LOG-11).

use super::batch::{self, BLOCK, Found, LogBatch};
use super::failpoint::{Failpoint, failpoint};
use super::index::{Index, Location};
use crate::io::Disk;
use std::io;

/// Bytes that are read at once.
const WINDOW_BYTES: u64 = 512 << 10;
/// How far a file without a batch at its start is searched for later ones. If there are none, the file is spare: a segment begins with a
/// small batch, and is in use only once that is durable.
const SPARE_SEARCH_BYTES: u64 = 1 << 20;

/// Why a log cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The disk failed.
    #[error("log: {0}")]
    Io(#[from] io::Error),
    /// The log's key is damaged: no batch can be recognised.
    #[error("log damaged: {0}")]
    Key(io::Error),
    /// Acknowledged bytes are not what was written.
    #[error("log damaged: segment {segment}, offset {offset}: {what}")]
    Damaged {
        /// Number of the segment file.
        segment: u64,
        /// Byte where it begins.
        offset: u64,
        /// The damage, for people.
        what: String,
    },
    /// A newer version wrote it.
    #[error("log written by a newer version: segment {segment}, offset {offset}, batch {lsn}")]
    Newer {
        /// Number of the segment file.
        segment: u64,
        /// Byte where the batch begins.
        offset: u64,
        /// Log sequence number of the batch.
        lsn: u64,
    },
}

/// What [`recover`] has found.
#[derive(Debug)]
pub struct Recovered {
    /// The content of the log.
    pub index: Index,
    /// Segments in use, ascending.
    pub segments: Vec<u64>,
    /// The first batch of the last of them; 0: there is none.
    pub first: u64,
    /// Files that hold nothing that is needed.
    pub spare: Vec<u64>,
    /// Of those, old segments that the log does not follow (LOG-11).
    pub left_over: Vec<u64>,
    /// The next LSN.
    pub next_lsn: u64,
    /// Segment and offset where the log ends.
    pub end: (u64, u64),
    /// Bytes after the end that are ignored.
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
    /// The highest durable-up-to of any valid batch.
    durable: Option<u64>,
    /// Offset where the last of them ends.
    end: u64,
}

/// Reads all segments of the log with this key. `acknowledged`: see [`LogOptions`](super::LogOptions). `beat` is called again and again.
///
/// # Errors
/// Damage, or the disk.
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
        // So that the system reads the later segments while the first ones are processed.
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
            format!("the end of the log is missing: it ends before batch {due}, batch {acknowledged} was acknowledged");
        return Err(LogError::damaged(segment, end, what));
    }
    // Last, for an end that cannot be read may have purged them.
    if let Some((group, index)) = recovered.index.hole()
        && !failpoint(Failpoint::Hole)
    {
        let first = recovered.segments.first().copied().unwrap_or(segment);
        let what = format!("entry {index} of {group} is missing");
        return Err(broken.unwrap_or_else(|| LogError::damaged(first, 0, what)));
    }
    if let Some(error) = broken {
        tracing::warn!(
            "old segments are left over that nothing needs, as in a copy of a copy: they are removed ({error})"
        );
    }
    Ok(recovered)
}

/// An index whose entries can all be read from the disk.
fn empty(cache_bytes_max: usize) -> Index {
    let mut index = Index::new(cache_bytes_max);
    index.set_durable(u64::MAX);
    index
}

/// The log as far as it was read. A segment's batches are applied when the next segment says where they end.
struct Run {
    waiting: Option<Scanned>,
    durable: u64,
    cache_bytes_max: usize,
    /// Why the log does not follow on the segments before it.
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
            let what = "later batches are there, the first one cannot be read".to_owned();
            return self.begin_anew(LogError::damaged(scanned.segment, 0, what), recovered);
        };
        if let Some(before) = before {
            // What a sealed segment holds from the next one's first LSN on is ignored (LOG-4).
            let (segment, end) = (before.segment, before.end);
            self.take(before, first, recovered)?;
            let due = recovered.next_lsn;
            if first < due {
                let what = format!("begins with batch {first}, batch {due} is due");
                return Err(LogError::damaged(scanned.segment, 0, what));
            }
            if first > due {
                // A segment is begun only when every batch before it is durable.
                let what = format!("batch {due} was durable and cannot be read");
                self.begin_anew(LogError::damaged(segment, end, what), recovered)?;
            }
        }
        recovered.next_lsn = first;
        self.waiting = Some(scanned);
        Ok(())
    }

    /// Drops what was read so far: it is left over (LOG-11), or damage. Which of the two is known when all is read.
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

    /// Up to LSN `limit`.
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

    /// Applies the last segment. Returns why the log does not begin with the oldest one, if it does not.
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
            let what = format!("batch {due} cannot be read, batch {durable} was durable");
            return Err(LogError::damaged(segment, end, what));
        }
        Ok(self.broken)
    }
}

/// A segment, read in windows, since most of a file is often not needed.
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

    /// The bytes from an offset on: at least so many, as far as the file goes.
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
                    let what = "no number is left after its batch".to_owned();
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

/// Searches so many bytes for valid batches with LSNs from `next` on.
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
