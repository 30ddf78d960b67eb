//! Reads entries without holding the log's lock. A [`Plan`] records their locations, and any thread can fetch them.
//!
//! A plan pins its segments so that they are not recycled (LOG-7). A fetch therefore finds the entries even if they
//! have since been purged or moved.

use super::Log;
use super::batch::{Change, Decoded, LogBatch, Record};
use super::index::Location;
use super::recover::LogError;
use crate::io::Disk;
use mareedb_ipc::wire::stable::log::LogEntry;
use mareedb_ipc::wire::{GroupId, LogPosition};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;

/// Counts the plans that reference each segment.
#[derive(Debug, Default)]
pub(super) struct Pins(Mutex<BTreeMap<u64, usize>>);

impl Pins {
    pub(super) fn is_pinned(&self, segment: u64) -> bool {
        self.0.lock().contains_key(&segment)
    }

    fn pin(self: &Arc<Self>, segment: u64) -> Pin {
        *self.0.lock().entry(segment).or_default() += 1;
        Pin { pins: self.clone(), segment }
    }
}

#[derive(Debug)]
struct Pin {
    pins: Arc<Pins>,
    segment: u64,
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut pins = self.pins.0.lock();
        let count = pins.get_mut(&self.segment).expect("LOG-7: a segment stays pinned while a plan refers to it");
        *count -= 1;
        if *count == 0 {
            pins.remove(&self.segment);
        }
    }
}

#[derive(Debug)]
enum Source {
    Cached(LogEntry),
    OnDisk(LogPosition, Location),
}

/// A planned read of a group's entries.
#[derive(Debug)]
pub struct Plan {
    group: GroupId,
    key: u64,
    sources: Vec<Source>,
    pins: Vec<Pin>,
}

impl Log {
    /// Plans a read of a group's entries `[from, to)`, limited to `max_bytes` but including at least one entry. The
    /// plan is empty if `from` is not in the log.
    ///
    /// # Panics
    /// Panics if an entry was evicted from the cache before its batch was durable.
    pub fn plan(&self, group: GroupId, from: u64, to: u64, max_bytes: usize) -> Plan {
        let mut plan = Plan { group, key: self.key, sources: Vec::new(), pins: Vec::new() };
        let Some(state) = self.index.groups.get(&group) else {
            return plan;
        };
        if from >= to {
            return plan;
        }
        let mut bytes = 0;
        for (index, slot) in state.entries.range(from..to) {
            let follows = *index == from + plan.sources.len() as u64;
            let full = bytes + slot.bytes > max_bytes && !plan.sources.is_empty();
            if !follows || full {
                break;
            }
            bytes += slot.bytes;
            plan.sources.push(match &slot.cached {
                Some(entry) => Source::Cached(entry.clone()),
                None => {
                    assert!(
                        slot.location.lsn <= self.durable,
                        "LOG-8: {group}: entry {index} of batch {} is not cached, but the log is durable only up to \
                         batch {}",
                        slot.location.lsn,
                        self.durable
                    );
                    let segment = slot.location.segment;
                    if !plan.pins.iter().any(|pin| pin.segment == segment) {
                        plan.pins.push(self.pins.pin(segment));
                    }
                    Source::OnDisk(slot.position, slot.location)
                }
            });
        }
        plan
    }

    /// Plans a read of a group's entries at `indexes`, skipping those that are not in the log.
    pub(super) fn plan_of(&self, group: GroupId, indexes: &[u64]) -> Plan {
        let mut plan = Plan { group, key: self.key, sources: Vec::new(), pins: Vec::new() };
        for index in indexes {
            let one = self.plan(group, *index, index + 1, usize::MAX);
            plan.sources.extend(one.sources);
            plan.pins.extend(one.pins);
        }
        plan
    }
}

impl Plan {
    /// Returns whether the plan has no entries.
    pub fn is_empty(&self) -> bool {
        self.sources.is_empty()
    }

    /// Returns the group whose entries are read.
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Reads the entries, blocking on the disk unless all of them were cached.
    ///
    /// # Errors
    /// Returns an error if a batch cannot be read or is corrupt.
    pub fn fetch(self, disk: &dyn Disk) -> Result<Vec<LogEntry>, LogError> {
        let mut out = Vec::with_capacity(self.sources.len());
        let mut batch: Option<(Location, Vec<LogEntry>)> = None;
        let mut span = Span::default();
        let mut sources = self.sources.into_iter();
        while let Some(source) = sources.next() {
            let (position, location) = match source {
                Source::Cached(entry) => {
                    out.push(entry);
                    continue;
                }
                Source::OnDisk(position, location) => (position, location),
            };
            // Adjacent entries usually share a batch, which is read only once.
            if batch.as_ref().is_none_or(|(at, _)| *at != location) {
                let bytes = span.read(disk, location, sources.as_slice())?;
                batch = Some((location, entries_in(bytes, self.key, self.group, location)?));
            }
            let found = batch.iter().flat_map(|(_, entries)| entries).find(|entry| entry.position == position);
            let entry = found.cloned().ok_or_else(|| LogError::Damaged {
                segment: location.segment,
                offset: location.offset,
                message: format!("entry {position} of {} is not in its batch", self.group),
            })?;
            out.push(entry);
        }
        Ok(out)
    }
}

/// Neighbouring batches that were read together. Writes bypass the page cache, so each read may wait for the disk.
#[derive(Default)]
struct Span {
    segment: u64,
    offset: u64,
    bytes: Vec<u8>,
}

impl Span {
    const BYTES_MAX: u64 = 1 << 20;
    /// The largest distance between two batches that one read covers.
    const GAP_MAX: u64 = 64 << 10;

    fn get(&self, location: Location) -> Option<&[u8]> {
        let from = usize::try_from(location.offset.checked_sub(self.offset)?).ok()?;
        self.bytes.get(from..from + location.bytes).filter(|_| self.segment == location.segment)
    }

    /// Returns the bytes of a batch. If they have to be read, nearby batches of the `later` entries are read too.
    fn read(&mut self, disk: &dyn Disk, location: Location, later: &[Source]) -> std::io::Result<&[u8]> {
        if self.get(location).is_none() {
            let (Location { segment, offset, .. }, mut end) = (location, location.end());
            for source in later {
                let Source::OnDisk(_, next) = source else { break };
                if next.segment != segment || next.offset > end + Self::GAP_MAX || next.end() > offset + Self::BYTES_MAX
                {
                    break;
                }
                end = end.max(next.end());
            }
            let bytes = match disk.read_at(segment, offset, (end - offset).try_into().map_err(std::io::Error::other)?) {
                // The file was truncated, but perhaps only after this batch.
                Err(error) if error.kind() == ErrorKind::UnexpectedEof && end > location.end() => {
                    return self.read(disk, location, &[]);
                }
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => Vec::new(),
                read => read?,
            };
            *self = Span { segment, offset, bytes };
        }
        Ok(self.get(location).unwrap_or_default())
    }
}

/// Decodes all entries of a group in a batch, in order.
fn entries_in(bytes: &[u8], key: u64, group: GroupId, location: Location) -> Result<Vec<LogEntry>, LogError> {
    let batch = match LogBatch::decode(bytes, key) {
        Decoded::Batch(batch, _) if batch.segment == location.segment && batch.lsn == location.lsn => batch,
        _ => {
            return Err(LogError::Damaged {
                segment: location.segment,
                offset: location.offset,
                message: "the batch cannot be read".into(),
            });
        }
    };
    let mut out = Vec::new();
    for record in batch.records {
        match record {
            Record::Operation { change: Change::Append { group: of, entries }, .. }
            | Record::Moved { group: of, entries }
                if of == group =>
            {
                out.extend(entries);
            }
            _ => {}
        }
    }
    Ok(out)
}
