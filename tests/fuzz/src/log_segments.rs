//! Fuzzes log recovery by writing, recycling, reopening and corrupting a log, including with forged batches that have
//! valid checksums. The log must either be reported as damaged or have the same content in two successive recoveries.

use super::{log_unit, next, stream};
use bytes::Bytes;
use mareedb_ipc::wire::stable::log::{EntryBody, LogEntry};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, LogPosition, OperationId, RandomId};
use mareedb_storaged::io::{Disk, SimDisk};
use mareedb_storaged::log::batch::{BLOCK, Change, LogBatch, Record};
use mareedb_storaged::log::{FileWork, Log, LogOptions, Write};
use serde::{Deserialize, Serialize};

const SEGMENT_BYTES: u64 = 64 << 10;

#[derive(Serialize, Deserialize)]
enum Step {
    /// Writes an operation as one batch.
    Change(Change),
    /// Appends entries, given their count and the size of each.
    Entries(u8, u16),
    /// Writes records as one batch.
    Append(Vec<Record>),
    /// Writes a mark that records the durable position.
    Close,
    /// Recycles unneeded segments, and relocates the entries that prevent recycling.
    Recycle,
    /// Reopens the log.
    Reopen,
    /// Overwrites bytes, given the segment and the offset.
    Bytes(u8, u16, Vec<u8>),
    /// Forges a batch with a valid checksum, given the segment, the block, and the LSN and durable mark relative to the
    /// newest LSN.
    Forge(u8, u8, i8, i8, Vec<Record>),
    /// Forges a batch with a valid checksum, an arbitrary LSN and an arbitrary durable mark.
    ForgeAbsolute(u8, u8, u64, u64, Vec<Record>),
    /// Copies a block, given the source segment and block and the destination segment and block.
    Copy(u8, u8, u8, u8),
    /// Opens a copy of the disk as a restarted storaged does, after adding a chunk with a valid checksum to the hints of
    /// a segment.
    Hints(u8, Vec<u8>),
}

fn options() -> LogOptions {
    LogOptions { segment_bytes: SEGMENT_BYTES, cache_bytes_max: 4 << 10, writer: 1, acknowledged: 0 }
}

/// Encodes a log's checkpoint and entry positions for comparison.
fn content(log: &Log) -> Vec<u8> {
    let index = &log.index;
    let positions: Vec<_> = index
        .groups
        .iter()
        .map(|(group, state)| {
            let entries: Vec<_> = state.entries.values().map(|slot| slot.position).collect();
            (*group, entries)
        })
        .collect();
    mareedb_ipc::wire::encode(&(index.checkpoint(), positions))
}

struct Run {
    disk: SimDisk,
    log: Option<Log>,
    position: u64,
}

impl Run {
    fn write(&mut self, write: &Write) {
        self.disk.write(write.location.segment, write.location.offset, &write.bytes).expect("disk write failed");
        if let Some(log) = &mut self.log {
            log.written(write.lsn);
        }
    }

    fn run_file_work(&mut self, work: Option<FileWork>) {
        if let Some(work) = work {
            work.run(&mut self.disk).expect("file operation failed");
        }
    }

    /// Starts a new segment if `bytes` do not fit in the current one. Returns `None` if they do not fit in any segment.
    fn ensure_space(&mut self, bytes: usize) -> Option<()> {
        if self.log.as_ref()?.fits(bytes) {
            return Some(());
        }
        if !self.log.as_ref()?.fits_empty(bytes) {
            return None;
        }
        let work = self.log.as_mut()?.prepare();
        self.run_file_work(work);
        let log = self.log.as_mut()?;
        log.prepared();
        let begin = log.begin_segment()?;
        self.write(&begin);
        Some(())
    }

    fn append(&mut self, records: Vec<Record>) -> Option<()> {
        self.ensure_space(mareedb_ipc::wire::encode(&records).len())?;
        match self.log.as_mut()?.append(records) {
            Ok(write) => self.write(&write),
            // The records violate the caller's contract, so storaged would exit.
            Err(_) => self.log = None,
        }
        Some(())
    }

    fn change(&mut self, change: Change) {
        self.position += 64;
        let id = OperationId { generation: RandomId(1), position: self.position };
        self.append(vec![Record::Operation { id, change }]);
    }

    fn entries(&mut self, count: u8, bytes: u16) -> Option<()> {
        let group = FIRST_DATA_GROUP;
        let last = self.log.as_ref()?.index.groups.get(&group)?.last;
        let first = last.map_or(0, |last| last.index.saturating_add(1));
        let entries = (0..u64::from(count % 16)).map(|number| LogEntry {
            position: LogPosition { term: last.map_or(1, |last| last.term), index: first.saturating_add(number) },
            body: EntryBody::Normal(Bytes::from(vec![7; usize::from(bytes % 4096)])),
        });
        self.change(Change::Append { group, entries: entries.collect() });
        Some(())
    }

    fn recycle(&mut self) -> Option<()> {
        let closing = self.log.as_mut()?.closing_batch();
        if let Some(closing) = closing {
            self.write(&closing);
        }
        let log = self.log.as_mut()?;
        log.recycle();
        let (surplus, begun) = (log.delete_surplus(), log.segment_start_work());
        self.run_file_work(surplus);
        self.run_file_work(begun);
        for plan in self.log.as_ref()?.plan_cold_moves() {
            let group = plan.group();
            let entries = plan.fetch(&self.disk);
            if let Ok(entries) = entries
                && let Some(moved) = self.log.as_ref()?.moved(group, entries)
            {
                self.append(vec![moved]);
            }
        }
        Some(())
    }

    fn pick_segment(&self, segment: u8) -> Option<u64> {
        let segments = self.disk.segments().expect("failed to list the segments");
        let number = usize::from(segment).checked_rem(segments.len())?;
        Some(segments[number])
    }

    fn overwrite(&mut self, segment: u8, offset: u64, bytes: &[u8]) {
        if let Some(segment) = self.pick_segment(segment)
            && offset + bytes.len() as u64 <= SEGMENT_BYTES
        {
            self.disk.write(segment, offset, bytes).expect("disk write failed");
        }
    }

    fn forge(&mut self, segment: u8, block: u8, lsn: u64, durable: u64, records: Vec<Record>) {
        let Some(number) = self.pick_segment(segment) else {
            return;
        };
        let batch = LogBatch {
            segment: number,
            lsn,
            durable,
            writer: 1,
            key: self.disk.key().expect("failed to read the key"),
            records,
        };
        let blocks = SEGMENT_BYTES / BLOCK as u64;
        let offset = u64::from(block) % blocks * BLOCK as u64;
        self.overwrite(segment, offset, &batch.encode());
    }

    fn reopen(&mut self) {
        self.log = None;
        let Ok(log) = Log::open(&mut self.disk, options(), &|| ()) else {
            return;
        };
        let first = content(&log);
        drop(log);
        let log = Log::open(&mut self.disk, options(), &|| ()).expect("a recovered log should open again");
        assert_eq!(content(&log), first);
        self.log = Some(log);
    }

    fn restart_with_hints(&self, segment: u8, chunk: &[u8]) {
        let mut disk = self.disk.clone();
        let file = [&(chunk.len() as u64).to_le_bytes()[..], &crc32c::crc32c(chunk).to_le_bytes(), chunk].concat();
        disk.append_hints(self.pick_segment(segment).unwrap_or(0), &file);
        drop(Log::open(&mut disk, LogOptions { acknowledged: 1, ..options() }, &|| ()));
    }

    fn step(&mut self, step: Step) {
        let newest = self.log.as_ref().map_or(1, Log::issued);
        match step {
            Step::Change(change) => self.change(change),
            Step::Entries(count, bytes) => drop(self.entries(count, bytes)),
            Step::Append(records) => drop(self.append(records)),
            Step::Close => {
                if let Some(write) = self.log.as_mut().and_then(Log::closing_batch) {
                    self.write(&write);
                }
            }
            Step::Recycle => drop(self.recycle()),
            Step::Reopen => self.reopen(),
            Step::Hints(segment, chunk) => self.restart_with_hints(segment, &chunk),
            Step::Bytes(segment, offset, bytes) => {
                self.overwrite(segment, u64::from(offset), &bytes);
            }
            Step::Forge(segment, block, lsn, durable, records) => {
                let from = |by: i8| newest.saturating_add_signed(by.into());
                self.forge(segment, block, from(lsn), from(durable), records);
            }
            Step::ForgeAbsolute(segment, block, lsn, durable, records) => {
                self.forge(segment, block, lsn, durable, records);
            }
            Step::Copy(from, at, to, onto) => {
                let blocks = SEGMENT_BYTES / BLOCK as u64;
                let offset = |block: u8| u64::from(block) % blocks * BLOCK as u64;
                if let Some(source) = self.pick_segment(from) {
                    let block = self.disk.read_at(source, offset(at), BLOCK).expect("disk read failed");
                    self.overwrite(to, offset(onto), &block);
                }
            }
        }
    }
}

pub fn run(mut bytes: &[u8]) {
    let mut run = Run { disk: SimDisk::new(1), log: None, position: 0 };
    run.reopen();
    for _ in 0..200 {
        let Some(step) = next::<Step>(&mut bytes) else {
            break;
        };
        // Bound the memory that the simulated disk uses.
        if run.disk.segments().expect("failed to list the segments").len() > 40 {
            break;
        }
        run.step(step);
    }
    run.reopen();
}

pub fn seeds() -> Vec<Vec<u8>> {
    let create = || Step::Change(log_unit::changes().remove(0));
    let mut whole: Vec<Step> = log_unit::changes().into_iter().map(Step::Change).collect();
    whole.extend([Step::Close, Step::Reopen]);
    let many = |last: Vec<Step>| {
        let mut steps = vec![create()];
        steps.extend((0..12).map(|_| Step::Entries(8, 1000)));
        steps.extend(last);
        stream(&steps)
    };
    let purge = |index| Step::Change(Change::Purge { group: FIRST_DATA_GROUP, upto: LogPosition { term: 1, index } });
    let forged = || log_unit::records().split_off(7);
    let last = LogPosition { term: 1, index: u64::MAX };
    let group = FIRST_DATA_GROUP;
    let checkpoint = |purged, last| {
        let mut records = forged();
        if let Record::Checkpoint(checkpoint) = &mut records[0] {
            (checkpoint.groups[0].purged, checkpoint.groups[0].last) = (purged, last);
        }
        records.truncate(1);
        records
    };
    let truncate = Change::Truncate { group, last: Some(last) };
    vec![
        stream(&whole),
        // The hint says that the first block of the first segment is a mark.
        many(vec![Step::Hints(0, vec![1, 1, 1, 0, 0x80, 0x20, 1, 1, 2, 3])]),
        many(vec![purge(60), Step::Recycle, Step::Recycle, Step::Reopen]),
        many(vec![Step::Reopen, purge(90), Step::Recycle, Step::Entries(15, 4000), Step::Reopen]),
        many(vec![Step::Bytes(0, 5000, vec![1, 2, 3]), Step::Reopen]),
        many(vec![Step::Forge(1, 12, 1, 0, forged()), Step::Reopen]),
        many(vec![Step::Forge(9, 15, 1, -1, vec![Record::Mark]), Step::Reopen]),
        many(vec![Step::ForgeAbsolute(0, 9, u64::MAX, 0, vec![Record::Mark]), Step::Reopen]),
        many(vec![Step::Copy(0, 0, 1, 3), Step::Copy(1, 0, 0, 0), Step::Reopen]),
        stream(&[create(), Step::Append(forged()), Step::Reopen]),
        // An installed snapshot below the purged index.
        many(vec![purge(60), Step::Append(log_unit::records().split_off(10)), Step::Entries(3, 1), Step::Reopen]),
        // Indexes at or near `u64::MAX`.
        stream(&[create(), Step::Append(checkpoint(None, Some(last))), Step::Entries(1, 1)]),
        stream(&[create(), Step::Append(checkpoint(Some(last), None)), Step::Entries(1, 1)]),
        stream(&[create(), Step::Change(truncate), Step::Entries(1, 1)]),
        stream(&[create(), purge(u64::MAX), Step::Entries(1, 1)]),
        stream(&[create(), purge(u64::MAX - 1), Step::Entries(1, 1), Step::Reopen]),
    ]
}
