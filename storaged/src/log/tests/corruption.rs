//! Tests that flipped bits, lost writes and missing files cause an error that names the location (LOG-3), except in the
//! cases listed in docs/formats/log.md.

use super::harness::{World, check_entries, done};
use super::model::{content_of, replay};
use super::{CACHE, open, options, seeds};
use crate::io::{Disk, SimDisk};
use crate::log::batch::{self, BLOCK, Found, HEADER_BYTES, LogBatch};
use crate::log::index::Location;
use crate::log::recover::{LogError, Recovered, recover};
use crate::log::{Log, LogOptions};
use mareedb_ipc::wire::FIRST_DATA_GROUP;

/// A valid batch on disk that belongs to the segment that contains it.
struct DiskBatch {
    segment: u64,
    offset: u64,
    /// Length of the header and payload, without padding.
    covered: u64,
    lsn: u64,
    durable: u64,
}

fn batches_on_disk(disk: &SimDisk) -> Vec<DiskBatch> {
    let mut out = Vec::new();
    for segment in disk.segments().unwrap() {
        let len = usize::try_from(disk.bytes(segment).unwrap()).unwrap();
        let bytes = disk.read_at(segment, 0, len).unwrap();
        let mut at = 0;
        while at < len {
            match LogBatch::decode(&bytes[at..], 7) {
                Found::Batch(batch, taken) if batch.segment == segment => {
                    let payload = bytes[at + 40..at + 44].try_into().unwrap();
                    out.push(DiskBatch {
                        segment,
                        offset: at as u64,
                        covered: HEADER_BYTES as u64 + u64::from(u32::from_le_bytes(payload)),
                        lsn: batch.lsn,
                        durable: batch.durable,
                    });
                    at += taken;
                }
                _ => at += BLOCK,
            }
        }
    }
    out
}

/// The effect of a flipped bit.
#[derive(Debug, PartialEq, Eq)]
enum Expected {
    /// The whole log is recovered, because the bit is unused.
    Unchanged,
    /// Recovery fails with an error that names this location.
    Damage { segment: u64, offset: u64 },
    /// Only the batches below this LSN are recovered, because the corrupt one appears never to have been written.
    Prefix { below: u64 },
}

impl World {
    /// Flips a bit in a copy of the disk after a crash, and opens the copy.
    pub(super) fn rot(&mut self, acknowledged: u64) {
        let whole = recover(&self.disk, 7, CACHE, 0, &|| {})
            .unwrap_or_else(|error| panic!("LOG-3: a crash was reported as corruption: {error}"));
        let batches = batches_on_disk(&self.disk);
        let mut rotten = self.disk.clone();
        rotten.limit(None);
        let (segment, bit) = self.some_bit(&batches);
        rotten.flip(segment, usize::try_from(bit).unwrap());
        let remembered = acknowledged * self.random(2);
        let remembered = remembered.max(self.disk.remembered().unwrap());
        let expected = expected(&batches, &whole, segment, bit / 8, remembered);
        self.note(format!("bit rot: bit {bit} of segment {segment}, known acknowledged batch {remembered}: {expected:?}"));
        self.tally.rotten += 1;
        let before = rotten.segments().unwrap();
        let options = LogOptions { acknowledged: remembered, ..options() };
        match (Log::open(&mut rotten, options, &|| {}), expected) {
            (Err(LogError::Damaged { segment: named, offset, what }), Expected::Damage { segment, offset: at }) => {
                assert!(
                    (named, offset) == (segment, at) || named < segment,
                    "LOG-3: corruption at {segment}, {at} was reported at {named}, {offset}: {what}"
                );
                assert_eq!(rotten.segments().unwrap(), before, "LOG-3: the corrupt log was modified");
            }
            (Ok(log), Expected::Unchanged) => {
                assert_eq!(content_of(&log.index), content_of(&whole.index), "DUR-2: wrong content after bit rot");
                check_entries(&log, &rotten);
            }
            (Ok(log), Expected::Prefix { below }) => {
                self.tally.excused += u64::from(below <= acknowledged);
                let kept = self.inputs.partition_point(|(lsn, _)| *lsn < below);
                assert_eq!(content_of(&log.index), replay(&self.inputs[..kept]), "DUR-2: wrong content after bit rot");
                check_entries(&log, &rotten);
            }
            // The lost batch purged entries that have since been overwritten. Only their absence reveals the loss.
            (Err(LogError::Damaged { what, .. }), Expected::Prefix { below })
                if below <= acknowledged && what.ends_with("is missing") => {}
            (Ok(log), expected) => panic!("LOG-3: recovered up to batch {}, expected {expected:?}", log.durable()),
            (Err(error), expected) => panic!("LOG-3: {error}; expected {expected:?}"),
        }
    }

    /// Picks a random bit, usually within a batch.
    fn some_bit(&mut self, batches: &[DiskBatch]) -> (u64, u64) {
        if self.random(4) == 0 {
            let segments = self.disk.segments().unwrap();
            let at = self.random(segments.len() as u64);
            let segment = segments[usize::try_from(at).unwrap()];
            return (segment, self.random(self.disk.bytes(segment).unwrap() * 8));
        }
        // Favour the end of the log, where corruption is hard to detect.
        let at = batches.len() as u64 - 1;
        let back = if self.random(2) == 0 { at.min(8) } else { at };
        let batch = &batches[usize::try_from(at - self.random(back + 1)).unwrap()];
        let bit =
            if self.random(2) == 0 { self.random(HEADER_BYTES as u64 * 8) } else { self.random(batch.covered * 8) };
        (batch.segment, batch.offset * 8 + bit)
    }
}

fn expected(batches: &[DiskBatch], whole: &Recovered, segment: u64, byte: u64, remembered: u64) -> Expected {
    let hit = batches.iter().find(|batch| {
        // The last bytes of the header are unused.
        let within = byte.wrapping_sub(batch.offset);
        batch.segment == segment && within < batch.covered && !(60..64).contains(&within)
    });
    let first = |segment: u64| {
        batches.iter().find(|batch| batch.segment == segment && batch.offset == 0).map(|batch| batch.lsn)
    };
    let mut segments = whole.segments.iter().copied();
    let needed = segments.clone().any(|other| other <= segment && whole.index.live_in(other) > 0);
    let later = segments.find(|other| *other > segment);
    // Batches after the end of a sealed segment or of the log are ignored.
    let end = later.and_then(first).unwrap_or(whole.next_lsn);
    let Some(hit) = hit.filter(|hit| hit.lsn < end) else {
        return Expected::Unchanged;
    };
    let damage = Expected::Damage { segment, offset: hit.offset };
    let alone = !batches.iter().any(|batch| batch.segment == segment && batch.lsn != hit.lsn);
    if later.is_some() {
        // LOG-11: the next segment starts with all metadata.
        return if needed { damage } else { Expected::Unchanged };
    }
    let confirmed =
        batches.iter().filter(|batch| batch.segment == segment && batch.lsn > hit.lsn).map(|batch| batch.durable).max();
    if confirmed.max(Some(remembered)) >= Some(hit.lsn) || (hit.offset == 0 && !alone) {
        damage
    } else {
        Expected::Prefix { below: hit.lsn }
    }
}

#[test]
fn damage_to_acknowledged_bytes_is_an_error_with_a_place() {
    let mut kinds = [0; 3];
    for seed in seeds(120) {
        let mut world = World::new(seed);
        for _ in 0..world.random(400) + 50 {
            done(world.step());
        }
        world.settle();
        let state = &world.log.index.groups[&FIRST_DATA_GROUP];
        let places: Vec<Location> = state.entries.values().map(|slot| slot.location).collect();
        let at = world.disk.random(places.len() as u64);
        let Some(place) = places.get(usize::try_from(at).unwrap()).copied() else {
            continue;
        };
        let last = *world.log.segments.last().unwrap();
        let kind = usize::try_from(world.random(3)).unwrap();
        match kind {
            0 => {
                // Flip a significant bit of the header.
                let bit = world.random(51 * 8) + place.offset * 8;
                world.disk.flip(place.segment, usize::try_from(bit).unwrap());
            }
            1 => {
                // Simulate a write that the disk confirmed but lost.
                let zeros = vec![0; place.bytes];
                world.disk.write(place.segment, place.offset, &zeros).unwrap();
            }
            _ if place.segment != last => world.disk.delete(place.segment).unwrap(),
            _ => continue,
        }
        kinds[kind] += 1;
        match open(&mut world.disk) {
            // LOG-3
            Err(LogError::Damaged { .. }) => {}
            Err(other) => panic!("{other}"),
            Ok(log) => panic!("corruption of kind {kind} at {place:?} was not detected: {:?}", log.index.last),
        }
    }
    assert!(seeds(120).count() < 100 || kinds.iter().all(|count| *count > 5), "too few cases of some kind: {kinds:?}");
}

#[test]
fn rot_is_noticed_when_an_entry_is_read() {
    let mut world = World::new(13);
    for _ in 0..40 {
        done(world.append());
        world.finish_all();
    }
    world.settle();
    let state = &world.log.index.groups[&FIRST_DATA_GROUP];
    let (index, slot) = state.entries.iter().find(|(_, slot)| slot.cached.is_none()).unwrap();
    let (index, place) = (*index, slot.location);
    let bit = usize::try_from(place.offset * 8).unwrap() + HEADER_BYTES * 8 + 3;
    world.disk.flip(place.segment, bit);
    let plan = world.log.plan(FIRST_DATA_GROUP, index, index + 1, 1);
    assert!(matches!(
        plan.fetch(&world.disk),
        Err(LogError::Damaged { segment, offset, .. })
            if (segment, offset) == (place.segment, place.offset)
    ));
    // A failed read is not corruption, and can be retried.
    world.disk.flip(place.segment, bit);
    world.disk.fail_read_in(0);
    let plan = || world.log.plan(FIRST_DATA_GROUP, index, index + 1, 1);
    assert!(matches!(plan().fetch(&world.disk), Err(LogError::Io(_))));
    assert_eq!(plan().fetch(&world.disk).unwrap().len(), 1);
}

#[test]
fn a_missing_end_is_noticed_by_what_the_board_remembers() {
    let mut world = World::new(9);
    for _ in 0..30 {
        done(world.append());
    }
    world.finish_all();
    let remembered = LogOptions { acknowledged: world.log.durable(), ..options() };
    let last = *world.log.segments.last().unwrap();
    let mut lost = world.disk.clone();
    // Erase the last batch, which no later batch records as durable.
    let at = world.log.offset - batch::BLOCK as u64;
    lost.write(last, at, &[0; batch::BLOCK]).unwrap();
    let before = lost.segments().unwrap();
    let opened = Log::open(&mut lost, remembered, &|| {});
    assert!(matches!(opened, Err(LogError::Damaged { segment, .. }) if segment == last));
    assert_eq!(lost.segments().unwrap(), before, "the corrupt log was modified");
    assert!(open(&mut lost).is_ok());
    assert!(Log::open(&mut world.disk, remembered, &|| {}).is_ok());
}
