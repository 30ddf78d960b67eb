//! Tests records that have impossible positions or contradict the log.

use super::*;
use crate::log::batch::{self, Change};
use crate::log::index::Index;
use bytes::Bytes;
use mareedb_ipc::wire::stable::log::{EntryBody, KeyRange, NodeRecord};
use mareedb_ipc::wire::{RandomId, ReplicaId};
use mareedb_planted::{Fault, plant};
use std::panic::{AssertUnwindSafe, catch_unwind};

fn operation(change: Change) -> Record {
    let id = OperationId { generation: RandomId(1), position: 64 };
    Record::Operation { id, change }
}

/// Returns records that create a replica and append `count` entries of `bytes` bytes each.
fn entries(count: u64, bytes: usize) -> [Record; 2] {
    let group = FIRST_DATA_GROUP;
    let create = Change::Create { group, replica: ReplicaId(1), range: KeyRange::full() };
    let entry =
        |index| LogEntry { position: LogPosition { term: 1, index }, body: EntryBody::Normal(vec![0; bytes].into()) };
    let entries = (0..count).map(entry).collect();
    [operation(create), operation(Change::Append { group, entries })]
}

#[test]
fn impossible_positions_are_rejected() {
    let last = LogPosition { term: 1, index: u64::MAX };
    let group = FIRST_DATA_GROUP;
    let id = OperationId { generation: RandomId(1), position: 64 };
    let mark = |purged, last| {
        let mark = batch::GroupCheckpoint {
            group,
            replica: ReplicaId(1),
            range: KeyRange::full(),
            vote: None,
            purged,
            last,
            committed: None,
        };
        Record::Checkpoint(batch::Checkpoint { groups: vec![mark], ..batch::Checkpoint::default() })
    };
    let first = LogPosition { index: 0, ..last };
    let operation = |change| Record::Operation { id, change };
    let records = [
        operation(Change::Truncate { group, last: Some(last) }),
        operation(Change::Purge { group, upto: last }),
        Record::Installed { group, upto: last, discard_later: true },
        mark(None, Some(last)),
        // The last entry is before the last purged entry.
        mark(Some(first), None),
    ];
    let create = || operation(Change::Create { group, replica: ReplicaId(1), range: KeyRange::full() });
    for record in records {
        // The record must be rejected both on append and during recovery.
        let mut disk = SimDisk::new(1);
        let mut log = open(&mut disk).unwrap();
        let write = log.append(vec![create()]).unwrap();
        disk.write(write.location.segment, write.location.offset, &write.bytes).unwrap();
        log.written(write.lsn);
        assert!(log.append(vec![record.clone()]).is_err(), "{record:?}");
        let mut next = write.location;
        next.offset += next.bytes as u64;
        let batch = |lsn, records| LogBatch {
            segment: next.segment,
            lsn,
            durable: 0,
            writer: 1,
            key: disk.clone().key().unwrap(),
            records,
        };
        let forged = batch(write.lsn + 1, vec![record.clone()]).encode();
        let max_lsn = batch(u64::MAX, vec![Record::Mark]).encode();
        let mut other = disk.clone();
        disk.write(next.segment, next.offset, &forged).unwrap();
        assert!(matches!(open(&mut disk), Err(LogError::Damaged { .. })), "{record:?}");
        other.write(next.segment, 0, &max_lsn).unwrap();
        assert!(matches!(open(&mut other), Err(LogError::Damaged { .. })));
    }
    let mut index = Index::new(0);
    let location = Location { segment: 1, offset: 0, bytes: batch::BLOCK, lsn: 1 };
    index.apply(create(), location).unwrap();
    // The end of the log never moves before the last purged entry.
    let upto = LogPosition { index: 2, ..last };
    index.apply(operation(Change::Purge { group, upto }), location).unwrap();
    let discard_later = Record::Installed { group, upto: first, discard_later: true };
    index.apply(discard_later, location).unwrap();
    assert_eq!(index.groups[&group].last, Some(upto));
    // No entry can follow the second highest index.
    let upto = LogPosition { index: u64::MAX - 1, ..last };
    index.apply(operation(Change::Purge { group, upto }), location).unwrap();
    let entries = vec![LogEntry { position: last, body: EntryBody::Blank }];
    let append = operation(Change::Append { group, entries });
    assert!(index.apply(append, location).is_err());
}

/// Once the earlier segments are deleted, a checkpoint is the only copy of the metadata.
#[test]
fn a_checkpoint_that_contradicts_the_log_is_rejected() {
    let group = FIRST_DATA_GROUP;
    let replica = ReplicaId(1);
    let operation = |change| {
        let generation = RandomId(1);
        let id = OperationId { generation, position: 64 };
        Record::Operation { id, change }
    };
    let create = |range| operation(Change::Create { group, replica, range });
    let node = NodeRecord { name: "node".into(), value: Bytes::from_static(b"1") };
    let mark =
        |range| batch::GroupCheckpoint { group, replica, range, vote: None, purged: None, last: None, committed: None };
    let checkpoint = |groups, records| Record::Checkpoint(batch::Checkpoint { groups, records, last: None });
    let whole = KeyRange::full();
    let part = KeyRange { start: Bytes::from_static(b"m"), ..whole.clone() };
    let records = || vec![node.clone()];
    let contradicts = [
        (true, checkpoint(Vec::new(), records())),
        (true, checkpoint(vec![mark(whole.clone())], Vec::new())),
        (true, checkpoint(vec![mark(part.clone())], records())),
        (true, create(part)),
        (false, checkpoint(vec![mark(whole.clone())], records())),
        (false, create(whole.clone())),
    ];
    for (rejected, record) in contradicts {
        let mut disk = SimDisk::new(1);
        let mut log = open(&mut disk).unwrap();
        let initial = vec![create(whole.clone()), operation(Change::Node(node.clone()))];
        let write = log.append(initial).unwrap();
        let at = write.location;
        disk.write(at.segment, at.offset, &write.bytes).unwrap();
        log.written(write.lsn);
        // Test the record both during recovery and on append.
        let forged = LogBatch {
            segment: at.segment,
            lsn: write.lsn + 1,
            durable: 0,
            writer: 1,
            key: disk.key().unwrap(),
            records: vec![record.clone()],
        };
        let next = at.offset + at.bytes as u64;
        disk.write(at.segment, next, &forged.encode()).unwrap();
        let opened = open(&mut disk);
        if rejected {
            assert!(matches!(opened, Err(LogError::Damaged { .. })), "{record:?}");
        } else {
            opened.unwrap();
        }
        assert_eq!(log.append(vec![record.clone()]).is_err(), rejected);
    }
}

#[test]
fn a_truncation_beyond_the_end_is_rejected() {
    let group = FIRST_DATA_GROUP;
    let location = Location { segment: 1, offset: 0, bytes: batch::BLOCK, lsn: 1 };
    let mut log = Index::new(0);
    for record in entries(3, 1) {
        log.apply(record, location).unwrap();
    }
    let mut truncate_after = |index| {
        let last = Some(LogPosition { term: 1, index });
        log.apply(operation(Change::Truncate { group, last }), location)
    };
    let hole = |result: Result<(), String>| result.unwrap_err().contains("RAFT-2");
    // There would be a hole before the next entry.
    assert!(hole(truncate_after(3)));
    truncate_after(2).unwrap();
    truncate_after(0).unwrap();
    assert!(hole(truncate_after(1)));
}

#[test]
fn an_entry_is_read_from_disk_only_once_durable() {
    let plan = |fault| {
        let mut disk = SimDisk::new(1);
        let mut log = open(&mut disk).unwrap();
        plant(fault);
        let result = log.append(entries(3, CACHE).into());
        plant(None);
        result.unwrap();
        let planned = || log.plan(FIRST_DATA_GROUP, 0, 1, usize::MAX).is_empty();
        catch_unwind(AssertUnwindSafe(planned))
    };
    assert!(matches!(plan(None), Ok(false)));
    let panic = plan(Some(Fault::EvictedEarly)).expect_err("reading an evicted entry that is not durable should panic");
    let message = panic.downcast_ref::<String>().expect("the panic payload should be a string");
    assert!(message.starts_with("LOG-8"), "{message}");
}
