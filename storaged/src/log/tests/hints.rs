//! Restarts with hint files. The crash tests also use them.

use super::harness::{Harness, assert_ok, check_entries};
use super::model::content_of;
use super::*;

fn log_with_hints(segments: usize) -> Harness {
    let mut harness = Harness::new(1);
    while harness.log.segments.len() < segments {
        assert_ok(harness.append());
    }
    harness.finish_all();
    write_hints(&mut harness.log, &mut harness.disk);
    harness
}

fn write_hints(log: &mut Log, disk: &mut SimDisk) {
    std::iter::from_fn(|| log.hint_work()).for_each(|work| work.run(disk).unwrap());
}

fn restart(harness: &Harness, disk: &mut SimDisk) -> Log {
    let log = Log::open(disk, LogOptions { acknowledged: harness.log.durable(), ..options() }, &|| {}).unwrap();
    assert_eq!(content_of(&log.index), content_of(&harness.log.index));
    assert_eq!(log.index.counted(), harness.log.index.counted());
    log
}

/// LIVE-1
#[test]
fn a_restart_reads_only_the_end_of_a_long_log() {
    let harness = log_with_hints(20);
    let mut disk = harness.disk.clone();
    disk.hints.clear();
    // The first recovery has to read everything, and replaces the missing hints.
    write_hints(&mut restart(&harness, &mut disk), &mut disk);
    assert!(disk.take_read_bytes() as u64 > 19 * SEGMENT);
    for mut disk in [disk, harness.disk.clone()] {
        let log = restart(&harness, &mut disk);
        assert!((disk.take_read_bytes() as u64) < 3 * SEGMENT);
        check_entries(&log, &disk);
    }
}

#[test]
fn damaged_hints_are_ignored() {
    let harness = log_with_hints(2);
    let intact = &harness.disk.hints[&1];
    for at in (0..intact.len()).step_by(7) {
        let mut flipped = intact.clone();
        flipped[at] ^= 1;
        for damaged in [flipped, intact[..at].to_vec(), [intact, &intact[..at]].concat()] {
            let mut disk = harness.disk.clone();
            disk.hints.insert(1, damaged);
            restart(&harness, &mut disk);
        }
    }
}

/// LOG-3
#[test]
fn damage_to_a_hinted_batch_is_found_by_a_read_and_by_the_next_start_of_the_node() {
    let harness = log_with_hints(2);
    let (mut disk, at) = (harness.disk.clone(), harness.log.index.groups[&FIRST_DATA_GROUP].entries[&0].location);
    disk.flip(at.segment, 8 * (usize::try_from(at.offset).unwrap() + batch::HEADER_BYTES));
    let read = restart(&harness, &mut disk).plan(FIRST_DATA_GROUP, 0, 1, 0).fetch(&disk);
    for error in [read.unwrap_err(), open(&mut disk).unwrap_err()] {
        assert!(matches!(error, LogError::Damaged { segment: 1, offset, .. } if offset == at.offset), "{error}");
    }
}
