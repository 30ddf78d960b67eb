//! A test harness that holds a log, its simulated disk, and the history of writes.

use super::super::batch::{Change, Record};
use super::super::index::Location;
use super::super::{FileWork, Log, Plan, Write};
use super::model::{Input, body};
use super::{GROUPS, open};
use crate::io::{Disk, SimDisk};
use mareedb_ipc::wire::stable::log::{KeyRange, LogEntry};
use mareedb_ipc::wire::{GroupId, LogPosition, OperationId, RandomId, ReplicaId};
use std::collections::{BTreeMap, VecDeque};

/// A log for which the test acts as shard and as consensusd.
pub(super) struct Harness {
    pub(super) seed: u64,
    pub(super) disk: SimDisk,
    pub(super) log: Log,
    generation: RandomId,
    position: u64,
    pub(super) term: u64,
    /// All written inputs, each with the LSN of its batch.
    pub(super) inputs: Vec<(u64, Input)>,
    /// The disk's write id and the LSN of each in-flight write.
    pub(super) in_flight: Vec<(u64, u64)>,
    /// End offset of the last batch in each segment.
    ends: BTreeMap<u64, u64>,
    pub(super) files: VecDeque<FileWork>,
    /// Planned reads, not fetched yet.
    pub(super) cold: Vec<Plan>,
    /// An older copy of the disk, made while writes were in flight.
    pub(super) older: Option<SimDisk>,
    /// The steps, printed if the test fails.
    journal: Vec<String>,
    pub(super) stats: Stats,
}

/// Event counts, used to check the test's coverage.
#[derive(Default)]
pub(super) struct Stats {
    pub(super) rolls: u64,
    pub(super) moves: u64,
    pub(super) redelivered: u64,
    pub(super) failed: u64,
    pub(super) full: u64,
    pub(super) interrupted: u64,
    pub(super) corrupted: u64,
    pub(super) undetectable: u64,
    pub(super) leftover: u64,
}

/// The reason why a step did not complete.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum StepError {
    /// The machine or the process has stopped.
    Stopped,
    /// The disk is full, and the step can be retried later.
    Full,
}

/// Asserts that a step succeeded.
pub(super) fn assert_ok(result: Result<(), StepError>) {
    assert_eq!(result, Ok(()));
}

impl Harness {
    pub(super) fn new(seed: u64) -> Harness {
        let mut disk = SimDisk::new(seed);
        let log = open(&mut disk).unwrap();
        let mut harness = Harness {
            seed,
            disk,
            log,
            generation: RandomId(u128::from(seed) + 1),
            position: 0,
            term: 1,
            inputs: Vec::new(),
            in_flight: Vec::new(),
            ends: BTreeMap::new(),
            files: VecDeque::new(),
            cold: Vec::new(),
            older: None,
            journal: Vec::new(),
            stats: Stats::default(),
        };
        for group in GROUPS {
            let create = Change::Create { group, replica: ReplicaId(1), range: KeyRange::full() };
            assert_ok(harness.put(vec![create]));
        }
        harness.finish_all();
        harness
    }

    pub(super) fn random(&mut self, bound: u64) -> u64 {
        self.disk.random(bound)
    }

    /// Adds a line to the journal.
    pub(super) fn note(&mut self, message: String) {
        self.journal.push(message);
    }

    pub(super) fn put(&mut self, changes: Vec<Change>) -> Result<(), StepError> {
        let mut operations = Vec::new();
        for change in changes {
            self.position += 64;
            let id = OperationId { generation: self.generation, position: self.position };
            operations.push(Input::Operation(id, change));
        }
        self.write(operations)
    }

    /// Writes all inputs as one batch, or none.
    pub(super) fn write(&mut self, inputs: Vec<Input>) -> Result<(), StepError> {
        let records: Vec<Record> = inputs
            .iter()
            .cloned()
            .filter_map(|input| match input {
                Input::Operation(id, change) => Some(Record::Operation { id, change }),
                Input::Installed(group, upto) => self.log.installed(group, upto),
            })
            .collect();
        if records.is_empty() {
            return Ok(());
        }
        self.ensure_space(mareedb_ipc::wire::encode(&records).len())?;
        let write = self.log.append(records).unwrap();
        let brief: Vec<String> = inputs.iter().map(Input::describe).collect();
        self.note(format!("batch {}: {}", write.lsn, brief.join(", ")));
        self.inputs.extend(inputs.into_iter().map(|input| (write.lsn, input)));
        self.start_write(write);
        Ok(())
    }

    /// Starts a new segment if the batch does not fit, as the shard does.
    pub(super) fn ensure_space(&mut self, bytes: usize) -> Result<(), StepError> {
        if self.log.fits(bytes) {
            return Ok(());
        }
        self.finish_all();
        loop {
            self.files.extend(self.log.prepare());
            if let Some(write) = self.log.begin_segment() {
                self.stats.rolls += 1;
                self.note(format!("segment {} starts with batch {}", write.location.segment, write.lsn));
                self.start_write(write);
                self.finish_all();
                return Ok(());
            }
            self.do_file_work()?;
        }
    }

    /// Runs the next file operation, as the shard's file thread does.
    pub(super) fn do_file_work(&mut self) -> Result<(), StepError> {
        let Some(work) = self.files.pop_front() else {
            return Ok(());
        };
        let result = work.run(&mut self.disk);
        self.note(format!("{work:?}: {result:?}"));
        let prepares = matches!(work, FileWork::Prepare { .. });
        match result {
            Ok(()) if prepares => self.log.prepared(),
            Ok(()) => {}
            Err(error) if prepares && error.kind() == std::io::ErrorKind::StorageFull => {
                self.stats.full += 1;
                self.log.prepare_failed();
                return Err(StepError::Full);
            }
            Err(_) => return Err(StepError::Stopped),
        }
        Ok(())
    }

    pub(super) fn do_all_file_work(&mut self) -> Result<(), StepError> {
        while !self.files.is_empty() {
            self.do_file_work()?;
        }
        Ok(())
    }

    /// Starts a write, and checks that it overlaps no earlier batch, even after recovery or recycling (LOG-2).
    pub(super) fn start_write(&mut self, write: Write) {
        let Location { segment, offset, bytes, lsn } = write.location;
        let end = self.ends.insert(segment, offset + bytes as u64);
        assert!(
            end.is_none_or(|end| end <= offset),
            "LOG-2: batch {lsn} of segment {segment} starts at {offset}, but the previous batch ends at {end:?}"
        );
        let write_id = self.disk.start(write.location.segment, write.location.offset, &write.bytes);
        self.in_flight.push((write_id, write.lsn));
    }

    pub(super) fn finish(&mut self, at: usize) {
        let (write_id, lsn) = self.in_flight.remove(at);
        self.disk.finish(write_id);
        let durable = self.log.written(lsn);
        self.note(format!("batch {lsn} is written, durable up to {durable}"));
    }

    pub(super) fn finish_all(&mut self) {
        while !self.in_flight.is_empty() {
            self.finish(0);
        }
    }

    pub(super) fn group(&mut self) -> GroupId {
        GROUPS[usize::from(self.random(8) != 0)]
    }

    pub(super) fn append(&mut self) -> Result<(), StepError> {
        let group = self.group();
        let count = 1 + self.random(5);
        let from = self.log.index.groups[&group].last.map_or(0, |last| last.index + 1);
        let entries = (from..from + count)
            .map(|index| {
                let position = LogPosition { term: self.term, index };
                LogEntry { position, body: body(position) }
            })
            .collect();
        self.put(vec![Change::Append { group, entries }])
    }

    /// Returns the position of a random entry.
    pub(super) fn random_position(&mut self, group: GroupId) -> Option<LogPosition> {
        let state = &self.log.index.groups[&group];
        let positions: Vec<LogPosition> = state.entries.values().map(|slot| slot.position).collect();
        let at = self.random(positions.len() as u64);
        positions.get(usize::try_from(at).unwrap()).copied()
    }

    /// Checks that every entry reads back as it was written (LOG-8).
    pub(super) fn check_entries(&self) {
        check_entries(&self.log, &self.disk);
    }

    pub(super) fn segments_on_disk(&self) -> usize {
        self.disk.segments().unwrap().len()
    }
}

/// Checks that every entry reads back as it was written.
pub(super) fn check_entries(log: &Log, disk: &SimDisk) {
    for (group, state) in &log.index.groups {
        let mut at = state.purged.map_or(0, |purged| purged.index + 1);
        let to = state.last.map_or(0, |last| last.index + 1);
        while at < to {
            let plan = log.plan(*group, at, to, 20 << 10);
            assert!(!plan.is_empty(), "DUR-2: {group} has no entry {at}");
            let entries = plan.fetch(disk).unwrap_or_else(|error| panic!("LOG-8: {group}: {error}"));
            for entry in entries {
                assert_eq!(entry.position.index, at, "DUR-2: {group}");
                assert_eq!(entry.body, body(entry.position), "DUR-2: {group}");
                at += 1;
            }
        }
    }
}

impl Drop for Harness {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let from = self.journal.len().saturating_sub(400);
            eprintln!("seed {}: the last {} of {} steps:", self.seed, self.journal.len() - from, self.journal.len());
            for step in &self.journal[from..] {
                eprintln!("  {step}");
            }
            eprintln!(
                "to reproduce: CRASH_SEED={} ./test --unit storaged log::tests::{}",
                self.seed,
                std::thread::current().name().and_then(|name| name.strip_prefix("log::tests::")).unwrap_or("crash")
            );
        }
    }
}
