//! Opens a log in two steps: reads it back, then seals its end.
//!
//! In between the caller compares it with the state machines. Nothing is written yet, so that a log that lacks something stays as it was.

use super::batch::BLOCK;
use super::failpoint::{Failpoint, failpoint};
use super::index::Index;
use super::recover::{LogError, recover};
use super::{Log, LogOptions, NextSegment};
use crate::disk_error::is_full;
use crate::io::Disk;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

/// Without room for a whole segment, a log goes on in such a part of one: elections, and what leaders log to serve reads, need little.
const SMALL_SEGMENT_DIVISOR: u64 = 16;

/// A log that was read back, and whose files are unchanged.
#[derive(Debug)]
pub struct Unsealed {
    log: Log,
    /// Old segments that are deleted once the end is sealed (LOG-11).
    left_over: Vec<u64>,
    end: (u64, u64),
}

impl Log {
    /// Reads the log back and seals its end. No earlier [`Log`] over the same disk may write any more (LOG-5). `beat` is called between
    /// the steps.
    ///
    /// # Errors
    /// Damage, or the disk.
    pub fn open(disk: &mut dyn Disk, options: LogOptions, beat: &dyn Fn()) -> Result<Log, LogError> {
        Unsealed::read(disk, options, beat)?.seal(disk, beat, &|_| false)
    }

    fn make_next(&mut self, disk: &mut dyn Disk, bytes: u64) -> io::Result<()> {
        if let Some(work) = self.prepare_sized(bytes) {
            if let Err(error) = work.run(disk) {
                self.prepare_failed();
                return Err(error);
            }
            self.prepared();
        }
        Ok(())
    }

    /// Makes the file of the segment that seals the end: on a full disk from an old one, or a small one.
    fn make_sealing_segment(&mut self, disk: &mut dyn Disk) -> io::Result<()> {
        match self.make_next(disk, self.segment_bytes) {
            Err(error) if is_full(&error) => {}
            done => return done,
        }
        // Rather a checkpoint that is the only one for a moment than no log (LOG-7).
        self.first = 0;
        self.recycle();
        match self.make_next(disk, self.segment_bytes) {
            Err(error) if is_full(&error) => {}
            done => return done,
        }
        let small = self.checkpoint_bytes() + self.segment_bytes / SMALL_SEGMENT_DIVISOR;
        let mut bytes = small.next_multiple_of(BLOCK as u64);
        while let Some(oldest) = self.spare.front().copied() {
            let spare = disk.bytes(oldest)?;
            if spare >= bytes {
                bytes = spare;
                break;
            }
            // It was made as a small one, for a shorter checkpoint.
            disk.delete(oldest)?;
            self.spare.pop_front();
        }
        self.make_next(disk, bytes)
    }
}

impl Unsealed {
    /// Reads the log back. See [`Log::open`].
    ///
    /// # Errors
    /// Damage, or the disk.
    pub fn read(disk: &mut dyn Disk, options: LogOptions, beat: &dyn Fn()) -> Result<Unsealed, LogError> {
        let key = disk.key().map_err(LogError::of_key)?;
        // LOG-3: before anything is written that would hide what is missing.
        let recovered =
            recover(disk, key, options.cache_bytes_max, options.acknowledged.max(disk.remembered()?), beat)?;
        if recovered.discarded > 0 {
            tracing::info!(bytes = recovered.discarded, "discarded the end of the log, which was never acknowledged");
        }
        let numbers = disk.segments()?;
        let mut sizes = BTreeMap::new();
        for segment in &recovered.segments {
            sizes.insert(*segment, disk.bytes(*segment)?);
        }
        let mut misfits = BTreeSet::new();
        for spare in &recovered.spare {
            misfits.extend((disk.bytes(*spare)? != options.segment_bytes).then_some(*spare));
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
            misfits,
            next: NextSegment::Missing,
            next_bytes: 0,
            offset: 0,
            next_lsn: recovered.next_lsn,
            durable: recovered.next_lsn - 1,
            written: BTreeSet::new(),
            closed: true,
            first: recovered.first,
            unneeded: None,
            pins: Arc::default(),
            begun: None,
        };
        log.index.set_durable(log.durable);
        Ok(Unsealed { log, left_over: recovered.left_over, end: recovered.end })
    }

    /// The content of the log.
    pub fn index(&self) -> &Index {
        &self.log.index
    }

    /// Segment and offset where the log ends.
    pub fn end(&self) -> (u64, u64) {
        self.end
    }

    /// The log, to read entries from.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Seals the end, after which the log can be written to. `await_room` is called when the disk has no room at all, and returns whether
    /// to try again.
    ///
    /// # Errors
    /// The disk.
    pub fn seal(
        self,
        disk: &mut dyn Disk,
        beat: &dyn Fn(),
        await_room: &dyn Fn(&io::Error) -> bool,
    ) -> Result<Log, LogError> {
        let Unsealed { mut log, left_over, .. } = self;
        // So that on a full disk the next segment can have the file of an old one.
        log.recycle();
        beat();
        // LOG-4: in a new segment, so that a late write of a predecessor to an old one never follows the end.
        while let Err(error) = log.make_sealing_segment(disk) {
            if !is_full(&error) || !await_room(&error) {
                return Err(error.into());
            }
        }
        if let Some(write) = log.begin_segment() {
            if !failpoint(Failpoint::Seal) {
                disk.write(write.location.segment, write.location.offset, &write.bytes)?;
            }
            log.written(write.lsn);
        }
        for segment in left_over {
            beat();
            // Release 0.1 would take them for damage. On a full disk one of them may have become the new segment.
            if let Some(at) = log.spare.iter().position(|spare| *spare == segment) {
                disk.delete(segment)?;
                log.spare.remove(at);
            }
        }
        beat();
        Ok(log)
    }
}
