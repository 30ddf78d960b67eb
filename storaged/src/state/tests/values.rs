//! Tests the life cycle of large values: they are superseded, garbage-collected, rewritten, lost in a crash and
//! recovered from the log.

use super::*;
use crate::io::injected::FreeBytes;
use crate::state::engine::RESERVE_BYTES;
use crate::state::store::tree_dir;
use std::fs;

const HISTORY_MS: u64 = 1_000;

struct Fixture {
    dir: TempDir,
    store: Store,
    log: Vec<LogEntry>,
    current: BTreeMap<u8, Bytes>,
}

fn with_history(dir: &Path) -> Store {
    let mut options = options(dir);
    options.initial_rules.history_ms = HISTORY_MS;
    Store::open(options).unwrap()
}

impl Fixture {
    fn new() -> Fixture {
        let dir = TempDir::new().unwrap();
        let store = with_history(dir.path());
        let range = KeyRange::full();
        store.create_replica(GROUP, ReplicaId(1), range).unwrap();
        let mut fixture = Fixture { dir, store, log: Vec::new(), current: BTreeMap::new() };
        fixture.apply(&open_session());
        fixture.apply(&Command::Raise { level: 1 });
        fixture
    }

    /// Applies a command. Each entry advances logged time by half the retention period.
    fn apply(&mut self, command: &Command) {
        let index = self.log.len() as u64;
        let entry = entry_after(index, index + 1, 500, command);
        outcome(&self.store, &entry);
        self.log.push(entry);
    }

    fn put(&mut self, key: u8, bytes: usize) {
        let index = self.log.len() as u64;
        let value = vec![u8::try_from(index % 256).unwrap(); bytes];
        let txn = Txn { compare: Vec::new(), success: vec![put(&[key], &value)], failure: Vec::new() };
        self.apply(&write(index, index, None, txn));
        self.current.insert(key, value.into());
    }

    /// Writes large values, opens a snapshot, and then overwrites the values. Returns the open snapshot.
    fn supersede_under_a_snapshot(&mut self) -> RandomId {
        for key in 0..20 {
            self.put(key, MIB);
            self.store.flush(GROUP).unwrap();
        }
        let (snapshot, _) = self.store.open_snapshot(GROUP).unwrap();
        for key in 0..20 {
            self.put(key, 1);
        }
        self.expire_history();
        snapshot
    }

    /// Discards all unflushed state and replays the log.
    fn crash(&mut self) {
        let digest = self.store.digest(GROUP);
        // Drop the old store before reopening its directory.
        self.store = with_history(TempDir::new().unwrap().path());
        self.store = with_history(self.dir.path());
        let persisted = self.store.persisted(GROUP).unwrap().last_applied;
        let from = persisted.map_or(0, |at| usize::try_from(at.index).unwrap() + 1);
        self.store.apply(GROUP, &self.log[from..], u64::MAX).unwrap();
        assert_eq!(self.store.digest(GROUP), digest);
    }

    fn check(&self) {
        let items = read_all(&self.store, None).unwrap().items;
        let found: Vec<_> = items.iter().map(|item| (item.key[0], &item.value)).collect();
        let expected: Vec<_> = self.current.iter().map(|(key, value)| (*key, value)).collect();
        assert_eq!(found, expected);
    }

    fn value_bytes(&self) -> u64 {
        let number = self.store.replica(GROUP).unwrap().tree_number;
        let dir = tree_dir(self.dir.path(), number).join("values");
        let files = fs::read_dir(dir).unwrap();
        files.map(|file| file.unwrap().metadata().unwrap().len()).sum()
    }
}

#[test]
fn sm_13_no_value_is_missing_after_a_crash() {
    let mut fixture = Fixture::new();
    for round in 0..60_u8 {
        fixture.put(round % 3, 100 + usize::from(round));
        fixture.put(3 + round % 7, 100);
        if round % 2 == 0 {
            fixture.store.flush(GROUP).unwrap();
        }
        // Maintenance garbage-collects old versions and checks the value files.
        fixture.store.maintain().unwrap();
        if round % 3 == 2 {
            fixture.crash();
        }
        fixture.check();
    }
}

#[test]
fn unreferenced_values_are_reclaimed() {
    let mut fixture = Fixture::new();
    // Each file has one value that stays live and nine that are overwritten.
    for round in 0..20 {
        fixture.put(100 + round, 2_000);
        for key in 0..9 {
            fixture.put(key, 2_000);
        }
        fixture.store.flush(GROUP).unwrap();
        fixture.store.maintain().unwrap();
    }
    fixture.store.flush(GROUP).unwrap();
    fixture.check();
    let live: usize = fixture.current.values().map(Bytes::len).sum();
    let (live, bytes) = (live as u64, fixture.value_bytes());
    assert!((live..3 * live).contains(&bytes), "{bytes} bytes on disk for {live} live bytes");
    fixture.crash();
    fixture.check();
}

const MIB: usize = 1 << 20;

impl Fixture {
    /// Advances logged time beyond the retention period.
    fn expire_history(&mut self) {
        for _ in 0..6 {
            self.apply(&Command::Tick);
        }
    }

    /// Runs maintenance repeatedly, with a flush after each pass.
    fn maintain(&mut self) {
        for _ in 0..30 {
            self.store.maintain().unwrap();
            self.apply(&Command::Tick);
            self.store.flush(GROUP).unwrap();
        }
    }

    /// Deletes the first `keys` keys in a single call to the store.
    fn delete_many(&mut self, keys: u8) {
        let first = self.log.len() as u64;
        let deletions = (0..keys).map(|key| {
            let index = first + u64::from(key);
            let txn = Txn { success: vec![Op::Delete { key: Bytes::copy_from_slice(&[key]) }], ..Txn::default() };
            entry_after(index, index + 1, 0, &write(index, index, None, txn))
        });
        let deletions: Vec<_> = deletions.collect();
        self.store.apply(GROUP, &deletions, u64::MAX).unwrap();
        self.log.extend(deletions);
    }
}

/// Each superseded value stays in memory until its batch is complete.
#[test]
fn deletion_batches_are_limited_by_bytes_read() {
    let mut fixture = Fixture::new();
    for key in 0..60 {
        fixture.put(key, MIB);
        fixture.store.flush(GROUP).unwrap();
    }
    fixture.crash();
    let tree = fixture.store.replica(GROUP).unwrap().tree().clone();
    let before = tree.pin().seqno();
    fixture.delete_many(60);
    let batches = tree.pin().seqno() - before;
    assert!(batches >= 3, "60 MiB in {batches} batches");
}

/// Values written before format level 1 are stored in the tree, and move to a value file when they are superseded.
#[test]
fn values_that_wait_for_their_file_count_as_unflushed() {
    let dir = TempDir::new().unwrap();
    let store = with_history(dir.path());
    let range = KeyRange::full();
    store.create_replica(GROUP, ReplicaId(1), range).unwrap();
    let (log, current) = (Vec::new(), BTreeMap::new());
    let mut fixture = Fixture { dir, store, log, current };
    fixture.apply(&open_session());
    // A call that writes 32 MiB would flush by itself.
    for key in 0..30 {
        fixture.put(key, MIB);
    }
    fixture.apply(&Command::Raise { level: 1 });
    fixture.store.flush(GROUP).unwrap();
    let before = fixture.store.unflushed_bytes();
    fixture.delete_many(30);
    let counted = fixture.store.unflushed_bytes() - before;
    fixture.store.flush(GROUP).unwrap();
    let flushed = fixture.value_bytes();
    assert!(counted >= flushed / 2, "only {counted} of {flushed} bytes were counted");
}

#[test]
fn values_collected_before_their_flush_are_reclaimed() {
    let mut fixture = Fixture::new();
    for _ in 0..40 {
        for _ in 0..10 {
            fixture.put(1, 10_000);
            fixture.store.maintain().unwrap();
        }
        fixture.store.flush(GROUP).unwrap();
    }
    fixture.maintain();
    let bytes = fixture.value_bytes();
    assert!(bytes < 300_000, "{bytes} bytes for one value of 10 kB");
}

#[test]
fn history_of_an_installed_snapshot_is_reclaimed() {
    let mut fixture = Fixture::new();
    for _ in 0..50 {
        let index = fixture.log.len() as u64;
        let txn = Txn { success: vec![put(b"k", &[1; 100_000])], ..Txn::default() };
        // No logged time passes, so all versions are retained.
        let entry = entry_after(index, index + 1, 0, &write(index, index, None, txn));
        outcome(&fixture.store, &entry);
        fixture.log.push(entry);
    }
    fixture.store.flush(GROUP).unwrap();
    let mut receiver = Fixture::new();
    copy(&fixture.store, &receiver.store);
    receiver.log = fixture.log.clone();
    for (name, replica) in [("sender", &mut fixture), ("receiver", &mut receiver)] {
        replica.expire_history();
        replica.maintain();
        let bytes = replica.value_bytes();
        assert!(bytes < 300_000, "{name}: {bytes} bytes for one value of 100 kB");
    }
}

#[test]
fn open_snapshot_does_not_cause_a_flush_per_maintenance_pass() {
    let mut fixture = Fixture::new();
    let snapshot = fixture.supersede_under_a_snapshot();
    let mut flushes = 0;
    for _ in 0..30 {
        fixture.apply(&Command::Tick);
        let before = fixture.store.persisted(GROUP);
        fixture.store.maintain().unwrap();
        flushes += u32::from(fixture.store.persisted(GROUP) != before);
    }
    fixture.store.close_snapshot(snapshot);
    assert!(flushes <= 5, "{flushes} flushes that could remove nothing");
}

/// With 57 extra bytes, the live data of the first file is half a byte short of half its size.
#[test]
fn half_used_file_does_not_block_reclaiming_other_files() {
    for extra in 50..64 {
        let mut fixture = Fixture::new();
        fixture.put(1, 200 + extra);
        fixture.put(2, 200);
        fixture.store.flush(GROUP).unwrap();
        fixture.put(3, 100_000);
        fixture.store.flush(GROUP).unwrap();
        fixture.put(2, 1);
        fixture.put(3, 1);
        fixture.expire_history();
        fixture.store.flush(GROUP).unwrap();
        fixture.crash();
        fixture.maintain();
        let bytes = fixture.value_bytes();
        assert!(bytes < 10_000, "{extra} extra bytes: {bytes} bytes remain");
    }
}

#[test]
fn a_full_disk_does_not_bring_all_values_into_memory() {
    let mut fixture = Fixture::new();
    for key in 0..40 {
        fixture.put(key, MIB - 1000);
        fixture.put(100 + key, MIB + 1000);
        fixture.store.flush(GROUP).unwrap();
    }
    for key in 0..40 {
        fixture.put(100 + key, 1);
    }
    fixture.expire_history();
    fixture.store.flush(GROUP).unwrap();
    let full = FreeBytes::set(0);
    assert!(fixture.store.maintain().is_err());
    for _ in 0..20 {
        // After two seconds a cleanup starts, whose steps count as progress.
        assert!(fixture.store.maintain().err().is_none_or(|error| error.is_disk_full()));
    }
    let mib = fixture.store.unflushed_bytes() >> 20;
    assert!(mib < 20, "{mib} MiB are waiting for disk space");
    drop(full);
    fixture.maintain();
    fixture.crash();
}

/// A partial flush would use the space that the log needs, without allowing any log entries to be purged.
#[test]
fn flush_without_enough_space_writes_nothing() {
    let mut fixture = Fixture::new();
    fixture.put(3, MIB);
    fixture.store.flush(GROUP).unwrap();
    let before = fixture.value_bytes();
    let full = FreeBytes::set(0);
    for key in 0..3 {
        fixture.put(key, MIB);
        fixture.store.flush(GROUP).unwrap_err();
    }
    drop(full);
    let little = FreeBytes::set(RESERVE_BYTES + 5 * (MIB as u64) / 2);
    fixture.store.flush(GROUP).unwrap_err();
    assert_eq!(fixture.value_bytes(), before);
    drop(little);
    fixture.store.flush(GROUP).unwrap();
    assert!(fixture.value_bytes() > before);
}

/// The old values of a frequently written key may add up to gigabytes.
#[test]
fn historical_range_reads_one_value_per_key() {
    let mut fixture = Fixture::new();
    for _ in 0..4 {
        fixture.put(1, 100);
        fixture.store.flush(GROUP).unwrap();
    }
    // The revision of the third value.
    let at = Revision::from_unix_ms(5);
    let expected = read_all(&fixture.store, Some(at)).unwrap().items;
    assert_eq!(expected[0].mod_revision, at);
    fixture.crash();
    let number = fixture.store.replica(GROUP).unwrap().tree_number;
    let values = tree_dir(fixture.dir.path(), number).join("values");
    for file in ["1", "2"] {
        fs::remove_file(values.join(file)).unwrap();
    }
    assert_eq!(read_all(&fixture.store, Some(at)).unwrap().items, expected);
}

/// Removing the values must not depend on a flush, which needs free space.
#[test]
fn closing_a_snapshot_reclaims_its_values_on_a_full_disk() {
    let mut fixture = Fixture::new();
    let snapshot = fixture.supersede_under_a_snapshot();
    fixture.maintain();
    assert!(fixture.value_bytes() > 20 << 20, "the snapshot should retain the values");
    fixture.apply(&Command::Tick);
    let _full = FreeBytes::set(0);
    fixture.store.close_snapshot(snapshot);
    let _ = fixture.store.maintain();
    assert_eq!(fixture.value_bytes(), 0);
}

/// A snapshot that is sent to a slow member may stay open for hours.
#[test]
fn values_newer_than_an_open_snapshot_are_reclaimed() {
    let mut fixture = Fixture::new();
    fixture.put(1, MIB);
    fixture.store.flush(GROUP).unwrap();
    let (snapshot, _) = fixture.store.open_snapshot(GROUP).unwrap();
    for _ in 0..40 {
        fixture.put(1, MIB);
        fixture.store.flush(GROUP).unwrap();
        fixture.store.maintain().unwrap();
    }
    let mib = fixture.value_bytes() >> 20;
    assert!(mib < 10, "{mib} MiB for one live value and one in the snapshot");
    let chunk = fixture.store.read_snapshot(snapshot, b"", 1 << 30).unwrap();
    assert!(chunk.entries.iter().any(|(_, value)| value.len() > MIB));
}

/// Otherwise, occasional large values among many small ones would leave one file per flush.
#[test]
fn small_value_files_are_consolidated() {
    let mut fixture = Fixture::new();
    for key in 0..120 {
        fixture.put(key, 5_000);
        fixture.store.flush(GROUP).unwrap();
    }
    fixture.maintain();
    let number = fixture.store.replica(GROUP).unwrap().tree_number;
    let dir = tree_dir(fixture.dir.path(), number).join("values");
    let files = fs::read_dir(dir).unwrap().count();
    assert!(files < 40, "{files} files");
    fixture.crash();
    fixture.check();
}

#[test]
fn a_file_that_is_mostly_live_is_rewritten_only_when_space_is_scarce() {
    let mut fixture = Fixture::new();
    (0..8).for_each(|key| fixture.put(key, MIB));
    fixture.store.flush(GROUP).unwrap();
    fixture.put(0, 1);
    fixture.expire_history();
    fixture.maintain();
    assert_eq!(fixture.value_bytes() >> 20, 8);
    let _scarce = FreeBytes::set(RESERVE_BYTES + (10 << 20));
    fixture.maintain();
    assert_eq!(fixture.value_bytes() >> 20, 7);
}

#[test]
fn the_ballast_is_released_last_and_a_file_can_be_rewritten_in_its_space() {
    let mut fixture = Fixture::new();
    let ballast = options(fixture.dir.path()).dir.join("ballast");
    (0..36).for_each(|key| fixture.put(key, MIB));
    fixture.store.flush(GROUP).unwrap();
    let plentiful = FreeBytes::set(4 << 30);
    fixture.store.maintain().unwrap();
    drop(plentiful);
    // The columns are the overwritten keys, the free MiB, whether the ballast remains, and the MiB of value files.
    for (keys, free_mib, has_ballast, value_mib) in [(0..4, 33, true, 36), (4..5, 1, false, 36), (5..30, 16, false, 6)]
    {
        keys.for_each(|key| fixture.put(key, 1));
        fixture.expire_history();
        let _full = FreeBytes::set(free_mib << 20);
        for _ in 0..4 {
            assert!(fixture.store.maintain().err().is_none_or(|error| error.is_disk_full()));
        }
        assert_eq!((ballast.exists(), fixture.value_bytes() >> 20), (has_ballast, value_mib), "{free_mib} MiB free");
    }
    fixture.crash();
    // The values exceed the single page that `check` reads.
    for (key, value) in &fixture.current {
        assert!(get(&fixture.store, &[*key], None).is_some_and(|(found, _)| found == *value), "key {key}");
    }
}
