//! Tests that flipped bits, lost writes and missing files cause an error that names the location (LOG-3), except in the
//! cases listed in docs/formats/log.md.

use super::harness::{Harness, assert_ok, check_entries};
use super::model::{content_of, replay};
use super::{CACHE, open, options, seeds};
use crate::io::{Disk, SimDisk};
use crate::log::batch::{self, BLOCK, Decoded, HEADER_BYTES, LogBatch};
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
                Decoded::Batch(batch, used_bytes) if batch.segment == segment => {
                    let payload = bytes[at + 40..at + 44].try_into().unwrap();
                    out.push(DiskBatch {
                        segment,
                        offset: at as u64,
                        covered: HEADER_BYTES as u64 + u64::from(u32::from_le_bytes(payload)),
                        lsn: batch.lsn,
                        durable: batch.durable,
                    });
                    at += used_bytes;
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

impl Harness {
    /// Flips a bit in a copy of the disk after a crash, and opens the copy.
    pub(super) fn check_bit_rot(&mut self, acknowledged: u64) {
        let whole = recover(&self.disk, 7, CACHE, 0, &|| {})
            .unwrap_or_else(|error| panic!("LOG-3: a crash was reported as corruption: {error}"));
        let batches = batches_on_disk(&self.disk);
        let mut corrupted = self.disk.clone();
        corrupted.limit(None);
        // Damage to a hinted batch is found only when its entries are read.
        corrupted.hints.clear();
        let (segment, bit) = self.random_bit(&batches);
        corrupted.flip(segment, usize::try_from(bit).unwrap());
        let known_acknowledged = acknowledged * self.random(2);
        let known_acknowledged = known_acknowledged.max(self.disk.load_end().unwrap());
        let expected = expected(&batches, &whole, segment, bit / 8, known_acknowledged);
        self.note(format!(
            "bit rot: bit {bit} of segment {segment}, known acknowledged batch {known_acknowledged}: {expected:?}"
        ));
        self.stats.corrupted += 1;
        let before = corrupted.segments().unwrap();
        let options = LogOptions { acknowledged: known_acknowledged, ..options() };
        match (Log::open(&mut corrupted, options, &|| {}), expected) {
            (Err(LogError::Damaged { segment: named, offset, message }), Expected::Damage { segment, offset: at }) => {
                assert!(
                    (named, offset) == (segment, at) || named < segment,
                    "LOG-3: corruption at {segment}, {at} was reported at {named}, {offset}: {message}"
                );
                assert_eq!(corrupted.segments().unwrap(), before, "LOG-3: the corrupt log was modified");
            }
            (Ok(log), Expected::Unchanged) => {
                assert_eq!(content_of(&log.index), content_of(&whole.index), "DUR-2: wrong content after bit rot");
                check_entries(&log, &corrupted);
            }
            (Ok(log), Expected::Prefix { below }) => {
                self.stats.undetectable += u64::from(below <= acknowledged);
                let kept = self.inputs.partition_point(|(lsn, _)| *lsn < below);
                assert_eq!(content_of(&log.index), replay(&self.inputs[..kept]), "DUR-2: wrong content after bit rot");
                check_entries(&log, &corrupted);
            }
            // The lost batch purged entries that have since been overwritten. Only their absence reveals the loss.
            (Err(LogError::Damaged { message, .. }), Expected::Prefix { below })
                if below <= acknowledged && message.ends_with("is missing") => {}
            (Ok(log), expected) => panic!("LOG-3: recovered up to batch {}, expected {expected:?}", log.durable()),
            (Err(error), expected) => panic!("LOG-3: {error}; expected {expected:?}"),
        }
    }

    /// Picks a random bit, usually within a batch.
    fn random_bit(&mut self, batches: &[DiskBatch]) -> (u64, u64) {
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

fn expected(batches: &[DiskBatch], whole: &Recovered, segment: u64, byte: u64, known_acknowledged: u64) -> Expected {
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
    let is_only_batch = !batches.iter().any(|batch| batch.segment == segment && batch.lsn != hit.lsn);
    if later.is_some() {
        // LOG-11: the next segment starts with all metadata.
        return if needed { damage } else { Expected::Unchanged };
    }
    let confirmed =
        batches.iter().filter(|batch| batch.segment == segment && batch.lsn > hit.lsn).map(|batch| batch.durable).max();
    if confirmed.max(Some(known_acknowledged)) >= Some(hit.lsn) || (hit.offset == 0 && !is_only_batch) {
        damage
    } else {
        Expected::Prefix { below: hit.lsn }
    }
}

#[test]
fn corruption_of_acknowledged_data_is_reported_with_its_location() {
    let mut kinds = [0; 3];
    for seed in seeds(120) {
        let mut harness = Harness::new(seed);
        for _ in 0..harness.random(400) + 50 {
            assert_ok(harness.step());
        }
        harness.settle();
        let state = &harness.log.index.groups[&FIRST_DATA_GROUP];
        let locations: Vec<Location> = state.entries.values().map(|slot| slot.location).collect();
        let at = harness.disk.random(locations.len() as u64);
        let Some(location) = locations.get(usize::try_from(at).unwrap()).copied() else {
            continue;
        };
        let last = *harness.log.segments.last().unwrap();
        let kind = usize::try_from(harness.random(3)).unwrap();
        match kind {
            0 => {
                // Flip a significant bit of the header.
                let bit = harness.random(51 * 8) + location.offset * 8;
                harness.disk.flip(location.segment, usize::try_from(bit).unwrap());
            }
            1 => {
                // Simulate a write that the disk confirmed but lost.
                let zeros = vec![0; location.bytes];
                harness.disk.write(location.segment, location.offset, &zeros).unwrap();
            }
            _ if location.segment != last => harness.disk.delete(location.segment).unwrap(),
            _ => continue,
        }
        kinds[kind] += 1;
        match open(&mut harness.disk) {
            // LOG-3
            Err(LogError::Damaged { .. }) => {}
            Err(other) => panic!("{other}"),
            Ok(log) => panic!("corruption of kind {kind} at {location:?} was not detected: {:?}", log.index.last),
        }
    }
    assert!(seeds(120).count() < 100 || kinds.iter().all(|count| *count > 5), "too few cases of some kind: {kinds:?}");
}

#[test]
fn bit_rot_is_detected_when_an_entry_is_read() {
    let mut harness = Harness::new(13);
    for _ in 0..40 {
        assert_ok(harness.append());
        harness.finish_all();
    }
    harness.settle();
    let state = &harness.log.index.groups[&FIRST_DATA_GROUP];
    let (index, slot) = state.entries.iter().find(|(_, slot)| slot.cached.is_none()).unwrap();
    let (index, location) = (*index, slot.location);
    let bit = usize::try_from(location.offset * 8).unwrap() + HEADER_BYTES * 8 + 3;
    harness.disk.flip(location.segment, bit);
    let plan = harness.log.plan(FIRST_DATA_GROUP, index, index + 1, 1);
    assert!(matches!(
        plan.fetch(&harness.disk),
        Err(LogError::Damaged { segment, offset, .. })
            if (segment, offset) == (location.segment, location.offset)
    ));
    // A failed read is not corruption, and can be retried.
    harness.disk.flip(location.segment, bit);
    harness.disk.fail_read_in(0);
    let plan = || harness.log.plan(FIRST_DATA_GROUP, index, index + 1, 1);
    assert!(matches!(plan().fetch(&harness.disk), Err(LogError::Io(_))));
    assert_eq!(plan().fetch(&harness.disk).unwrap().len(), 1);
}

#[test]
fn a_missing_tail_is_detected_through_the_status_page() {
    let mut harness = Harness::new(9);
    for _ in 0..30 {
        assert_ok(harness.append());
    }
    harness.finish_all();
    let with_acknowledged = LogOptions { acknowledged: harness.log.durable(), ..options() };
    let last = *harness.log.segments.last().unwrap();
    let mut lost = harness.disk.clone();
    // Erase the last batch, which no later batch records as durable.
    let at = harness.log.offset - batch::BLOCK as u64;
    lost.write(last, at, &[0; batch::BLOCK]).unwrap();
    let before = lost.segments().unwrap();
    let opened = Log::open(&mut lost, with_acknowledged, &|| {});
    assert!(matches!(opened, Err(LogError::Damaged { segment, .. }) if segment == last));
    assert_eq!(lost.segments().unwrap(), before, "the corrupt log was modified");
    assert!(open(&mut lost).is_ok());
    assert!(Log::open(&mut harness.disk, with_acknowledged, &|| {}).is_ok());
}
