//! Tests segment recycling and the behaviour on a full disk.

use super::harness::{Harness, StepError, assert_ok};
use super::{GROUPS, SEGMENT, open, options};
use crate::io::Disk;
use crate::log::batch::Change;
use crate::log::recover::LogError;
use crate::log::{FileWork, Log, LogOptions, NextSegment, SPARES_MAX};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, Vote};
use std::io::ErrorKind;

#[test]
fn a_cold_group_keeps_its_entries_without_pinning_the_log() {
    for seed in 1..=5 {
        let mut harness = Harness::new(seed);
        for round in 0..12 {
            for _ in 0..400 {
                assert_ok(harness.step());
            }
            if round % 4 == 3 {
                harness.crash();
            }
            harness.settle();
            for _ in 0..40 {
                assert_ok(harness.manage_segments());
                harness.finish_all();
                assert_ok(harness.do_all_file_work());
            }
            let live = harness.log.index.live_bytes() as u64;
            let used = harness.log.segments.len() as u64 * SEGMENT;
            assert!(used <= 2 * live + 4 * SEGMENT, "{used} bytes of segments hold {live} bytes");
            let files = harness.log.segments.len() + harness.log.spare.len() + 1;
            assert!(harness.log.spare.len() <= SPARES_MAX);
            assert!(harness.segments_on_disk() <= files + harness.files.len());
        }
        let rolls = harness.stats.rolls;
        assert!(rolls > 60, "only {rolls} segments were started");
        harness.check_entries();
    }
}

#[test]
fn a_pinned_segment_is_not_recycled() {
    let mut harness = Harness::new(11);
    for _ in 0..200 {
        assert_ok(harness.append());
    }
    harness.settle();
    let oldest = harness.log.segments[0];
    let plan = harness.log.plan(FIRST_DATA_GROUP, 0, 1, 1);
    let upto = harness.log.index.groups[&FIRST_DATA_GROUP].last.unwrap();
    // LOG-7: the purges make the segment obsolete, but are not durable yet.
    for group in GROUPS {
        let upto = harness.log.index.groups[&group].last.unwrap_or(upto);
        assert_ok(harness.put(vec![Change::Purge { group, upto }]));
    }
    harness.log.recycle();
    assert_eq!(harness.log.segments[0], oldest);
    harness.settle();
    harness.log.recycle();
    assert_eq!(harness.log.spare.front(), Some(&oldest));
    // LOG-7
    harness.log.next = NextSegment::Missing;
    assert!(matches!(harness.log.prepare(), Some(FileWork::Prepare { from: None, .. })));
    assert_eq!(plan.fetch(&harness.disk).unwrap().len(), 1);
    harness.log.next = NextSegment::Missing;
    assert!(matches!(
        harness.log.prepare(),
        Some(FileWork::Prepare { from: Some(from), .. }) if from == oldest
    ));
}

/// Regression test for crash seed 1459, in which a flipped bit in the only batch of the only segment produced an empty
/// log.
#[test]
fn the_previous_segment_is_kept_until_a_batch_follows_the_checkpoint() {
    let mut harness = Harness::new(23);
    assert_ok(harness.ensure_space(usize::try_from(SEGMENT).unwrap()));
    for _ in 0..2 {
        harness.log.recycle();
        assert_eq!(harness.log.segments, [1, 2]);
    }
    let mut corrupted = harness.disk.clone();
    corrupted.flip(2, 100);
    let log = open(&mut corrupted).unwrap();
    assert_eq!(log.index.checkpoint(), harness.log.index.checkpoint());
    assert_ok(harness.append());
    harness.finish_all();
    for _ in 0..2 {
        harness.log.recycle();
    }
    assert_eq!(harness.log.segments, [2]);
    let mut corrupted = harness.disk.clone();
    corrupted.delete(1).unwrap();
    corrupted.flip(2, 100);
    assert!(matches!(open(&mut corrupted), Err(LogError::Damaged { segment: 2, .. })));
}

/// Startup creates the next segment, but must not recycle the one before the open segment. Otherwise a crash during
/// startup and one corrupt block would leave an empty log.
#[test]
fn startup_keeps_the_predecessor_of_a_checkpoint_only_segment() {
    let mut harness = Harness::new(29);
    assert_ok(harness.ensure_space(usize::try_from(SEGMENT).unwrap()));
    assert_eq!(harness.log.segments, [1, 2]);
    let mut crashes = 0;
    // Vary which sectors of a write survive the crash.
    for (calls, variant) in (0..).flat_map(|calls| (0..8).map(move |variant| (calls, variant))) {
        let mut disk = harness.disk.clone();
        for _ in 0..variant {
            disk.random(2);
        }
        disk.crash_in(calls);
        let opened = open(&mut disk).is_ok();
        disk.crash();
        disk.heal();
        if opened {
            break;
        }
        crashes += 1;
        disk.flip(2, 100);
        // Recovery must return the whole log or an error, never an empty log.
        match open(&mut disk) {
            Ok(log) => assert_eq!(log.index.checkpoint(), harness.log.index.checkpoint()),
            Err(error) => assert!(matches!(error, LogError::Damaged { .. }), "{error}"),
        }
    }
    assert!(crashes > 8, "startup should both create a file and write to it");
    // Without space for another file, startup does recycle that segment.
    let mut full = harness.disk.clone();
    full.limit(Some(full.used_bytes() + SEGMENT / 2));
    let log = open(&mut full).unwrap();
    assert_eq!(log.segments, [2, 4], "creating segment 3 should have failed");
    assert_eq!(log.index.checkpoint(), harness.log.index.checkpoint());
}

/// On a full disk, the log accepts no write that needs another segment, loses no acknowledged data, and resumes
/// automatically when space is available (docs/formats/log.md).
#[test]
fn a_full_disk_without_spares_blocks_writes_and_loses_nothing() {
    let mut harness = Harness::new(17);
    harness.settle();
    assert!(harness.log.spare.is_empty());
    let used_bytes = harness.disk.used_bytes();
    harness.disk.limit(Some(used_bytes + SEGMENT / 2));
    let mut rejected = 0;
    // Small appends may still fit for a while.
    while rejected < 50 {
        let before = harness.inputs.len();
        match harness.append() {
            Ok(()) => continue,
            result => assert_eq!(result, Err(StepError::Full)),
        }
        rejected += 1;
        assert_eq!(harness.inputs.len(), before, "the append should not be accepted");
        assert_eq!(harness.log.in_flight(), 0, "no write should be started");
    }
    let written = harness.inputs.len();
    assert_eq!(harness.disk.used_bytes(), used_bytes, "no incomplete file should remain");
    harness.check_entries();
    // A restart fails, but does no harm.
    harness.disk.limit(Some(used_bytes));
    for _ in 0..2 {
        match open(&mut harness.disk) {
            Err(LogError::Io(error)) => assert_eq!(error.kind(), ErrorKind::StorageFull),
            other => panic!("{other:?}"),
        }
    }
    // With a little free space, the node can elect a leader and serve reads.
    harness.disk.limit(Some(used_bytes + SEGMENT / 2));
    for restart in 1..=3 {
        harness.log = open(&mut harness.disk).unwrap();
        let small = harness.log.open_bytes();
        assert!(small <= SEGMENT / 8, "{small}");
        assert_eq!(harness.disk.used_bytes(), used_bytes + restart * small);
        let vote = Vote { term: restart, voted_for: None, committed: false };
        let group = FIRST_DATA_GROUP;
        assert_ok(harness.put(vec![Change::Vote { group, vote }]));
        harness.finish_all();
    }
    harness.disk.limit(None);
    assert_ok(harness.append());
    harness.crash();
    assert!(harness.inputs.len() >= written);
    for _ in 0..50 {
        assert_ok(harness.append());
    }
    harness.settle();
    harness.crash();
    harness.check_entries();
}

/// Returns a log whose entries are all purged, reopened with a larger segment size.
fn with_spares_of_another_size() -> Harness {
    let mut harness = Harness::new(19);
    for _ in 0..300 {
        assert_ok(harness.append());
    }
    for group in GROUPS {
        if let Some(upto) = harness.log.index.groups[&group].last {
            assert_ok(harness.put(vec![Change::Purge { group, upto }]));
        }
    }
    harness.settle();
    let larger = LogOptions { segment_bytes: 2 * SEGMENT, ..options() };
    harness.log = Log::open(&mut harness.disk, larger, &|| {}).unwrap();
    harness
}

/// A file that could not be recycled remains the oldest spare. Otherwise later files would be recycled or deleted
/// first, and a restart would treat the gap as corruption.
#[test]
fn a_file_that_could_not_be_recycled_stays_the_oldest_spare() {
    let mut harness = with_spares_of_another_size();
    assert!(harness.log.spare.len() > 1, "{:?}", harness.log.spare);
    let oldest = harness.log.spare[0];
    let used_bytes = harness.disk.used_bytes();
    harness.disk.limit(Some(used_bytes));
    for _ in 0..2 {
        harness.files.extend(harness.log.prepare());
        assert_eq!(harness.do_file_work(), Err(StepError::Full));
    }
    harness.disk.limit(None);
    for _ in 0..3 {
        harness.log.next = NextSegment::Missing;
        harness.files.extend(harness.log.prepare());
        assert_ok(harness.do_file_work());
    }
    open(&mut harness.disk).unwrap();
    assert!(!harness.disk.segments().unwrap().contains(&oldest));
}

/// On a full disk, a spare file of the wrong size would block the usable files behind it.
#[test]
fn a_spare_file_of_another_size_is_deleted() {
    let mut harness = with_spares_of_another_size();
    assert!(!harness.log.spare.is_empty());
    harness.files.extend(std::iter::from_fn(|| harness.log.delete_surplus()));
    assert_ok(harness.do_file_work());
    assert!(harness.log.spare.is_empty());
    open(&mut harness.disk).unwrap();
}
