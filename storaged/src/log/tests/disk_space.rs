//! Tests segment recycling and the behaviour on a full disk.

use super::harness::{Held, World, done};
use super::{GROUPS, SEGMENT, open, options};
use crate::io::Disk;
use crate::log::batch::Change;
use crate::log::recover::LogError;
use crate::log::{FileWork, Log, LogOptions, NextSegment, SPARES_MAX};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, Vote};
use std::io::ErrorKind;

#[test]
fn a_cold_group_neither_pins_the_log_nor_is_it_lost() {
    for seed in 1..=5 {
        let mut world = World::new(seed);
        for round in 0..12 {
            for _ in 0..400 {
                done(world.step());
            }
            if round % 4 == 3 {
                world.crash();
            }
            world.settle();
            for _ in 0..40 {
                done(world.manage_segments());
                world.finish_all();
                done(world.do_all_file_work());
            }
            let live = world.log.index.live_bytes() as u64;
            let used = world.log.segments.len() as u64 * SEGMENT;
            assert!(used <= 2 * live + 4 * SEGMENT, "{used} bytes of segments hold {live} bytes");
            let files = world.log.segments.len() + world.log.spare.len() + 1;
            assert!(world.log.spare.len() <= SPARES_MAX);
            assert!(world.segments_on_disk() <= files + world.files.len());
        }
        let rolls = world.tally.rolls;
        assert!(rolls > 60, "only {rolls} segments were started");
        world.check_entries();
    }
}

#[test]
fn a_segment_that_a_plan_points_to_is_not_used_again() {
    let mut world = World::new(11);
    for _ in 0..200 {
        done(world.append());
    }
    world.settle();
    let oldest = world.log.segments[0];
    let plan = world.log.plan(FIRST_DATA_GROUP, 0, 1, 1);
    let upto = world.log.index.groups[&FIRST_DATA_GROUP].last.unwrap();
    // LOG-7: the purges make the segment obsolete, but are not durable yet.
    for group in GROUPS {
        let upto = world.log.index.groups[&group].last.unwrap_or(upto);
        done(world.put(vec![Change::Purge { group, upto }]));
    }
    world.log.recycle();
    assert_eq!(world.log.segments[0], oldest);
    world.settle();
    world.log.recycle();
    assert_eq!(world.log.spare.front(), Some(&oldest));
    // LOG-7
    world.log.next = NextSegment::Missing;
    assert!(matches!(world.log.prepare(), Some(FileWork::Prepare { from: None, .. })));
    assert_eq!(plan.fetch(&world.disk).unwrap().len(), 1);
    world.log.next = NextSegment::Missing;
    assert!(matches!(
        world.log.prepare(),
        Some(FileWork::Prepare { from: Some(from), .. }) if from == oldest
    ));
}

/// Regression test for crash seed 1459, in which a flipped bit in the only batch of the only segment produced an empty
/// log.
#[test]
fn the_segment_before_is_kept_until_a_batch_follows_the_checkpoint_of_the_open_one() {
    let mut world = World::new(23);
    done(world.make_room(usize::try_from(SEGMENT).unwrap()));
    for _ in 0..2 {
        world.log.recycle();
        assert_eq!(world.log.segments, [1, 2]);
    }
    let mut rotten = world.disk.clone();
    rotten.flip(2, 100);
    let log = open(&mut rotten).unwrap();
    assert_eq!(log.index.checkpoint(), world.log.index.checkpoint());
    done(world.append());
    world.finish_all();
    for _ in 0..2 {
        world.log.recycle();
    }
    assert_eq!(world.log.segments, [2]);
    let mut rotten = world.disk.clone();
    rotten.delete(1).unwrap();
    rotten.flip(2, 100);
    assert!(matches!(open(&mut rotten), Err(LogError::Damaged { segment: 2, .. })));
}

/// Startup creates the next segment, but must not recycle the one before the open segment. Otherwise a crash during
/// startup and one corrupt block would leave an empty log.
#[test]
fn a_start_keeps_the_segment_before_one_that_holds_its_checkpoint_only() {
    let mut world = World::new(29);
    done(world.make_room(usize::try_from(SEGMENT).unwrap()));
    assert_eq!(world.log.segments, [1, 2]);
    let mut crashes = 0;
    // Vary which sectors of a write survive the crash.
    for (calls, draw) in (0..).flat_map(|calls| (0..8).map(move |draw| (calls, draw))) {
        let mut disk = world.disk.clone();
        for _ in 0..draw {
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
            Ok(log) => assert_eq!(log.index.checkpoint(), world.log.index.checkpoint()),
            Err(error) => assert!(matches!(error, LogError::Damaged { .. }), "{error}"),
        }
    }
    assert!(crashes > 8, "startup should both create a file and write to it");
    // Without space for another file, startup does recycle that segment.
    let mut full = world.disk.clone();
    full.limit(Some(full.taken() + SEGMENT / 2));
    let log = open(&mut full).unwrap();
    assert_eq!(log.segments, [2, 4], "creating segment 3 should have failed");
    assert_eq!(log.index.checkpoint(), world.log.index.checkpoint());
}

/// On a full disk, the log accepts no write that needs another segment, loses no acknowledged data, and resumes
/// automatically when space is available (docs/formats/log.md).
#[test]
fn a_full_disk_without_spare_segments_takes_nothing_and_loses_nothing() {
    let mut world = World::new(17);
    world.settle();
    assert!(world.log.spare.is_empty());
    let taken = world.disk.taken();
    world.disk.limit(Some(taken + SEGMENT / 2));
    let mut refused = 0;
    // Small appends may still fit for a while.
    while refused < 50 {
        let before = world.inputs.len();
        match world.append() {
            Ok(()) => continue,
            held => assert_eq!(held, Err(Held::Full)),
        }
        refused += 1;
        assert_eq!(world.inputs.len(), before, "the append should not be accepted");
        assert_eq!(world.log.in_flight(), 0, "no write should be started");
    }
    let written = world.inputs.len();
    assert_eq!(world.disk.taken(), taken, "no incomplete file should remain");
    world.check_entries();
    // A restart fails, but does no harm.
    world.disk.limit(Some(taken));
    for _ in 0..2 {
        match open(&mut world.disk) {
            Err(LogError::Io(error)) => assert_eq!(error.kind(), ErrorKind::StorageFull),
            other => panic!("{other:?}"),
        }
    }
    // With a little free space, the node can elect a leader and serve reads.
    world.disk.limit(Some(taken + SEGMENT / 2));
    for restart in 1..=3 {
        world.log = open(&mut world.disk).unwrap();
        let small = world.log.open_bytes();
        assert!(small <= SEGMENT / 8, "{small}");
        assert_eq!(world.disk.taken(), taken + restart * small);
        let vote = Vote { term: restart, voted_for: None, committed: false };
        let group = FIRST_DATA_GROUP;
        done(world.put(vec![Change::Vote { group, vote }]));
        world.finish_all();
    }
    world.disk.limit(None);
    done(world.append());
    world.crash();
    assert!(world.inputs.len() >= written);
    for _ in 0..50 {
        done(world.append());
    }
    world.settle();
    world.crash();
    world.check_entries();
}

/// Returns a log whose entries are all purged, reopened with a larger segment size.
fn with_spares_of_another_size() -> World {
    let mut world = World::new(19);
    for _ in 0..300 {
        done(world.append());
    }
    for group in GROUPS {
        if let Some(upto) = world.log.index.groups[&group].last {
            done(world.put(vec![Change::Purge { group, upto }]));
        }
    }
    world.settle();
    let larger = LogOptions { segment_bytes: 2 * SEGMENT, ..options() };
    world.log = Log::open(&mut world.disk, larger, &|| {}).unwrap();
    world
}

/// A file that could not be recycled remains the oldest spare. Otherwise later files would be recycled or deleted
/// first, and a restart would treat the gap as corruption.
#[test]
fn a_file_that_could_not_be_used_again_keeps_its_place() {
    let mut world = with_spares_of_another_size();
    assert!(world.log.spare.len() > 1, "{:?}", world.log.spare);
    let oldest = world.log.spare[0];
    let taken = world.disk.taken();
    world.disk.limit(Some(taken));
    for _ in 0..2 {
        world.files.extend(world.log.prepare());
        assert_eq!(world.do_file_work(), Err(Held::Full));
    }
    world.disk.limit(None);
    for _ in 0..3 {
        world.log.next = NextSegment::Missing;
        world.files.extend(world.log.prepare());
        done(world.do_file_work());
    }
    open(&mut world.disk).unwrap();
    assert!(!world.disk.segments().unwrap().contains(&oldest));
}

/// On a full disk, a spare file of the wrong size would block the usable files behind it.
#[test]
fn a_spare_file_of_another_size_is_deleted() {
    let mut world = with_spares_of_another_size();
    assert!(!world.log.spare.is_empty());
    world.files.extend(std::iter::from_fn(|| world.log.surplus()));
    done(world.do_file_work());
    assert!(world.log.spare.is_empty());
    open(&mut world.disk).unwrap();
}
