//! Opens a log in two steps: recovering it, and then sealing its end.
//!
//! Between the steps, the caller compares the log with the state machines. Nothing has been written at that point, so
//! an incomplete log is left unchanged.

use super::batch::BLOCK;
use super::index::Index;
use super::recover::{LogError, recover};
use super::{Log, LogOptions, NextSegment};
use crate::disk_error::is_full;
use crate::io::Disk;
use mareedb_planted::planted;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

/// Divisor of the segment size for the small segment that is used when a whole one does not fit on the disk. Elections,
/// and the entries that a leader logs to serve reads, need little space.
const SMALL_SEGMENT_DIVISOR: u64 = 16;

/// A recovered log whose files have not been modified yet.
#[derive(Debug)]
pub struct Unsealed {
    log: Log,
    /// Old segments that are deleted once the end is sealed (LOG-11).
    leftover: Vec<u64>,
    end: (u64, u64),
}

impl Log {
    /// Recovers the log and seals its end, calling `beat` between steps. No earlier [`Log`] on the same disk may still
    /// be writing (LOG-5).
    ///
    /// # Errors
    /// Returns an error if the log is corrupt, or on an I/O error.
    pub fn open(disk: &mut dyn Disk, options: LogOptions, beat: &dyn Fn()) -> Result<Log, LogError> {
        Unsealed::read(disk, options, beat)?.seal(disk, beat, &|_| false)
    }

    fn prepare_next(&mut self, disk: &mut dyn Disk, bytes: u64) -> io::Result<()> {
        if let Some(work) = self.prepare_sized(bytes) {
            if let Err(error) = work.run(disk) {
                self.prepare_failed();
                return Err(error);
            }
            self.prepared();
        }
        Ok(())
    }

    /// Prepares the file for the segment that seals the log. On a full disk, falls back to recycling an old file, and
    /// then to a small segment.
    fn prepare_sealing_segment(&mut self, disk: &mut dyn Disk) -> io::Result<()> {
        match self.prepare_next(disk, self.segment_bytes) {
            Err(error) if is_full(&error) => {}
            result => return result,
        }
        // Briefly relying on a single checkpoint is better than failing to open the log (LOG-7).
        self.first = 0;
        self.recycle();
        match self.prepare_next(disk, self.segment_bytes) {
            Err(error) if is_full(&error) => {}
            result => return result,
        }
        let small = self.checkpoint_bytes() + self.segment_bytes / SMALL_SEGMENT_DIVISOR;
        let mut bytes = small.next_multiple_of(BLOCK as u64);
        while let Some(oldest) = self.spare.front().copied() {
            let spare = disk.bytes(oldest)?;
            if spare >= bytes {
                bytes = spare;
                break;
            }
            // This file was a small segment that was sized for a shorter checkpoint.
            disk.delete(oldest)?;
            self.spare.pop_front();
        }
        self.prepare_next(disk, bytes)
    }
}

impl Unsealed {
    /// Recovers the log without sealing it. See [`Log::open`].
    ///
    /// # Errors
    /// Returns an error if the log is corrupt, or on an I/O error.
    pub fn read(disk: &mut dyn Disk, options: LogOptions, beat: &dyn Fn()) -> Result<Unsealed, LogError> {
        let key = disk.key().map_err(LogError::from_key_error)?;
        // LOG-3: detect missing data before any write can hide it.
        let recovered = recover(disk, key, options.cache_bytes_max, options.acknowledged, beat)?;
        if recovered.discarded > 0 {
            tracing::info!(bytes = recovered.discarded, "discarded the end of the log, which was never acknowledged");
        }
        let numbers = disk.segments()?;
        let mut sizes = BTreeMap::new();
        for segment in &recovered.segments {
            sizes.insert(*segment, disk.bytes(*segment)?);
        }
        let mut wrong_size = BTreeSet::new();
        for spare in &recovered.spare {
            wrong_size.extend((disk.bytes(*spare)? != options.segment_bytes).then_some(*spare));
        }
        let mut log = Log {
            next_number: numbers.into_iter().max().map_or(1, |last| last + 1),
            index: recovered.index,
            segment_bytes: options.segment_bytes,
            key,
            writer: options.writer,
            segments: recovered.segments,
            sizes,
            spare: recovered.spare.into(),
            wrong_size,
            next: NextSegment::Missing,
            next_bytes: 0,
            offset: 0,
            next_lsn: recovered.next_lsn,
            durable: recovered.next_lsn - 1,
            written: BTreeSet::new(),
            closed: true,
            first: recovered.first,
            obsolete: None,
            pins: Arc::default(),
            hints: recovered.hints,
            last_started: None,
        };
        log.index.set_durable(log.durable);
        Ok(Unsealed { log, leftover: recovered.leftover, end: recovered.end })
    }

    /// Returns the log's index.
    pub fn index(&self) -> &Index {
        &self.log.index
    }

    /// Returns the segment and offset at which the log ends.
    pub fn end(&self) -> (u64, u64) {
        self.end
    }

    /// Returns the log, for reading entries.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Seals the end of the log, which makes it writable. If the disk is completely full, calls `wait_for_space`, which
    /// returns whether to retry.
    ///
    /// # Errors
    /// Returns an error if a disk operation fails, or if `wait_for_space` gives up.
    pub fn seal(
        self,
        disk: &mut dyn Disk,
        beat: &dyn Fn(),
        wait_for_space: &dyn Fn(&io::Error) -> bool,
    ) -> Result<Log, LogError> {
        let Unsealed { mut log, leftover, .. } = self;
        // Recycle first, so that the next segment can reuse an old file on a full disk.
        log.recycle();
        beat();
        // LOG-4: seal in a new segment, so that a predecessor's late write to an old one can never extend the log.
        while let Err(error) = log.prepare_sealing_segment(disk) {
            if !is_full(&error) || !wait_for_space(&error) {
                return Err(error.into());
            }
        }
        if let Some(write) = log.begin_segment() {
            let mut seal = || {
                planted!(LogUnsealed => return Ok(()));
                disk.write(write.location.segment, write.location.offset, &write.bytes)
            };
            seal()?;
            log.written(write.lsn);
        }
        for segment in leftover {
            beat();
            // Release 0.1 would treat leftover segments as corruption. On a full disk, one of them may have become the
            // new segment.
            if let Some(at) = log.spare.iter().position(|spare| *spare == segment) {
                disk.delete(segment)?;
                log.spare.remove(at);
            }
        }
        beat();
        Ok(log)
    }
}
