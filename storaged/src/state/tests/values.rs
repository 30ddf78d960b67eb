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
    now: BTreeMap<u8, Bytes>,
}

fn with_history(dir: &Path) -> Store {
    let mut options = options(dir);
    options.first_rules.history_ms = HISTORY_MS;
    Store::open(options).unwrap()
}

impl Fixture {
    fn new() -> Fixture {
        let dir = TempDir::new().unwrap();
        let store = with_history(dir.path());
        let range = KeyRange::whole();
        store.create_replica(GROUP, ReplicaId(1), range).unwrap();
        let mut fixture = Fixture { dir, store, log: Vec::new(), now: BTreeMap::new() };
        fixture.apply(&open_session());
        fixture.apply(&Command::Raise { level: 1 });
        fixture
    }

    /// Applies a command. Each entry advances logged time by half the retention period.
    fn apply(&mut self, command: &Command) {
        let index = self.log.len() as u64;
        let entry = later(index, index + 1, 500, command);
        outcome(&self.store, &entry);
        self.log.push(entry);
    }

    fn put(&mut self, key: u8, bytes: usize) {
        let index = self.log.len() as u64;
        let value = vec![u8::try_from(index % 256).unwrap(); bytes];
        let txn = Txn { compare: Vec::new(), success: vec![put(&[key], &value)], failure: Vec::new() };
        self.apply(&write(index, index, None, txn));
        self.now.insert(key, value.into());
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
        self.wait();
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
        let expected: Vec<_> = self.now.iter().map(|(key, value)| (*key, value)).collect();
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
fn sm_13_no_crash_finds_a_value_missing() {
    let mut of = Fixture::new();
    for round in 0..60_u8 {
        of.put(round % 3, 100 + usize::from(round));
        of.put(3 + round % 7, 100);
        if round % 2 == 0 {
            of.store.flush(GROUP).unwrap();
        }
        // Maintenance garbage-collects old versions and checks the value files.
        of.store.maintain().unwrap();
        if round % 3 == 2 {
            of.crash();
        }
        of.check();
    }
}

#[test]
fn forgotten_values_give_their_room_back() {
    let mut of = Fixture::new();
    // Each file has one value that stays live and nine that are overwritten.
    for round in 0..20 {
        of.put(100 + round, 2_000);
        for key in 0..9 {
            of.put(key, 2_000);
        }
        of.store.flush(GROUP).unwrap();
        of.store.maintain().unwrap();
    }
    of.store.flush(GROUP).unwrap();
    of.check();
    let kept: usize = of.now.values().map(Bytes::len).sum();
    let (kept, bytes) = (kept as u64, of.value_bytes());
    assert!((kept..3 * kept).contains(&bytes), "{bytes} bytes on disk for {kept} live bytes");
    of.crash();
    of.check();
}

const MIB: usize = 1 << 20;

impl Fixture {
    /// Advances logged time beyond the retention period.
    fn wait(&mut self) {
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
            later(index, index + 1, 0, &write(index, index, None, txn))
        });
        let deletions: Vec<_> = deletions.collect();
        self.store.apply(GROUP, &deletions, u64::MAX).unwrap();
        self.log.extend(deletions);
    }
}

/// Each superseded value stays in memory until its batch is complete.
#[test]
fn a_batch_of_deletions_ends_when_it_has_read_much() {
    let mut of = Fixture::new();
    for key in 0..60 {
        of.put(key, MIB);
        of.store.flush(GROUP).unwrap();
    }
    of.crash();
    let tree = of.store.replica(GROUP).unwrap().tree().clone();
    let before = tree.visible();
    of.delete_many(60);
    let batches = tree.visible() - before;
    assert!(batches >= 3, "60 MiB in {batches} batches");
}

/// Values written before format level 1 are stored in the tree, and move to a value file when they are superseded.
#[test]
fn values_that_wait_for_their_file_count_as_unflushed() {
    let dir = TempDir::new().unwrap();
    let store = with_history(dir.path());
    let range = KeyRange::whole();
    store.create_replica(GROUP, ReplicaId(1), range).unwrap();
    let (log, now) = (Vec::new(), BTreeMap::new());
    let mut of = Fixture { dir, store, log, now };
    of.apply(&open_session());
    for key in 0..60 {
        of.put(key, MIB);
    }
    of.apply(&Command::Raise { level: 1 });
    of.store.flush(GROUP).unwrap();
    let before = of.store.unflushed_bytes();
    of.delete_many(60);
    let counted = of.store.unflushed_bytes() - before;
    of.store.flush(GROUP).unwrap();
    let waited = of.value_bytes();
    assert!(counted >= waited / 2, "only {counted} of {waited} bytes were counted");
}

#[test]
fn values_that_are_forgotten_before_their_file_is_written_give_their_room_back() {
    let mut of = Fixture::new();
    for _ in 0..40 {
        for _ in 0..10 {
            of.put(1, 10_000);
            of.store.maintain().unwrap();
        }
        of.store.flush(GROUP).unwrap();
    }
    of.maintain();
    let bytes = of.value_bytes();
    assert!(bytes < 300_000, "{bytes} bytes for one value of 10 kB");
}

#[test]
fn the_history_of_an_installed_snapshot_gives_its_room_back() {
    let mut of = Fixture::new();
    for _ in 0..50 {
        let index = of.log.len() as u64;
        let txn = Txn { success: vec![put(b"k", &[1; 100_000])], ..Txn::default() };
        // No logged time passes, so all versions are retained.
        let entry = later(index, index + 1, 0, &write(index, index, None, txn));
        outcome(&of.store, &entry);
        of.log.push(entry);
    }
    of.store.flush(GROUP).unwrap();
    let mut to = Fixture::new();
    copy(&of.store, &to.store);
    to.log = of.log.clone();
    for (name, replica) in [("sender", &mut of), ("receiver", &mut to)] {
        replica.wait();
        replica.maintain();
        let bytes = replica.value_bytes();
        assert!(bytes < 300_000, "{name}: {bytes} bytes for one value of 100 kB");
    }
}

#[test]
fn an_open_snapshot_makes_no_flush_with_each_look() {
    let mut of = Fixture::new();
    let snapshot = of.supersede_under_a_snapshot();
    let mut flushes = 0;
    for _ in 0..30 {
        of.apply(&Command::Tick);
        let before = of.store.persisted(GROUP);
        of.store.maintain().unwrap();
        flushes += u32::from(of.store.persisted(GROUP) != before);
    }
    of.store.close_snapshot(snapshot);
    assert!(flushes <= 5, "{flushes} flushes that could remove nothing");
}

/// With 57 extra bytes, the live data of the first file is half a byte short of half its size.
#[test]
fn a_file_that_is_half_used_keeps_no_other_from_being_looked_at() {
    for more in 50..64 {
        let mut of = Fixture::new();
        of.put(1, 200 + more);
        of.put(2, 200);
        of.store.flush(GROUP).unwrap();
        of.put(3, 100_000);
        of.store.flush(GROUP).unwrap();
        of.put(2, 1);
        of.put(3, 1);
        of.wait();
        of.store.flush(GROUP).unwrap();
        of.crash();
        of.maintain();
        let bytes = of.value_bytes();
        assert!(bytes < 10_000, "{more} extra bytes: {bytes} bytes remain");
    }
}

#[test]
fn a_full_disk_does_not_bring_all_values_into_memory() {
    let mut of = Fixture::new();
    for key in 0..40 {
        of.put(key, MIB - 1000);
        of.put(100 + key, MIB + 1000);
        of.store.flush(GROUP).unwrap();
    }
    for key in 0..40 {
        of.put(100 + key, 1);
    }
    of.wait();
    of.store.flush(GROUP).unwrap();
    let full = FreeBytes::set(0);
    for _ in 0..20 {
        assert!(of.store.maintain().is_err());
    }
    let mib = of.store.unflushed_bytes() >> 20;
    assert!(mib < 20, "{mib} MiB are waiting for disk space");
    drop(full);
    of.maintain();
    of.crash();
}

/// A partial flush would use the space that the log needs, without allowing any log entries to be purged.
#[test]
fn a_flush_for_which_there_is_no_room_writes_nothing() {
    let mut of = Fixture::new();
    of.put(3, MIB);
    of.store.flush(GROUP).unwrap();
    let before = of.value_bytes();
    let full = FreeBytes::set(0);
    for key in 0..3 {
        of.put(key, MIB);
        of.store.flush(GROUP).unwrap_err();
    }
    drop(full);
    let little = FreeBytes::set(RESERVE_BYTES + 5 * (MIB as u64) / 2);
    of.store.flush(GROUP).unwrap_err();
    assert_eq!(of.value_bytes(), before);
    drop(little);
    of.store.flush(GROUP).unwrap();
    assert!(of.value_bytes() > before);
}

/// The old values of a frequently written key may add up to gigabytes.
#[test]
fn a_range_of_the_past_reads_one_value_of_each_key() {
    let mut of = Fixture::new();
    for _ in 0..4 {
        of.put(1, 100);
        of.store.flush(GROUP).unwrap();
    }
    // The revision of the third value.
    let at = Revision::from_unix_ms(5);
    let expected = read_all(&of.store, Some(at)).unwrap().items;
    assert_eq!(expected[0].mod_revision, at);
    of.crash();
    let number = of.store.replica(GROUP).unwrap().tree_number;
    let values = tree_dir(of.dir.path(), number).join("values");
    for file in ["1", "2"] {
        fs::remove_file(values.join(file)).unwrap();
    }
    assert_eq!(read_all(&of.store, Some(at)).unwrap().items, expected);
}

/// Removing the values must not depend on a flush, which needs free space.
#[test]
fn values_that_only_a_snapshot_needed_go_with_it_on_a_full_disk() {
    let mut of = Fixture::new();
    let snapshot = of.supersede_under_a_snapshot();
    of.maintain();
    assert!(of.value_bytes() > 20 << 20, "the snapshot should retain the values");
    of.apply(&Command::Tick);
    let _full = FreeBytes::set(0);
    of.store.close_snapshot(snapshot);
    let _ = of.store.maintain();
    assert_eq!(of.value_bytes(), 0);
}

/// A snapshot that is sent to a slow member may stay open for hours.
#[test]
fn values_from_after_a_snapshot_go_while_it_is_open() {
    let mut of = Fixture::new();
    of.put(1, MIB);
    of.store.flush(GROUP).unwrap();
    let (snapshot, _) = of.store.open_snapshot(GROUP).unwrap();
    for _ in 0..40 {
        of.put(1, MIB);
        of.store.flush(GROUP).unwrap();
        of.store.maintain().unwrap();
    }
    let mib = of.value_bytes() >> 20;
    assert!(mib < 10, "{mib} MiB for one live value and one in the snapshot");
    let chunk = of.store.read_snapshot(snapshot, b"", 1 << 30).unwrap();
    assert!(chunk.entries.iter().any(|(_, value)| value.len() > MIB));
}

/// Otherwise, occasional large values among many small ones would leave one file per flush.
#[test]
fn many_small_files_become_few() {
    let mut of = Fixture::new();
    for key in 0..120 {
        of.put(key, 5_000);
        of.store.flush(GROUP).unwrap();
    }
    of.maintain();
    let number = of.store.replica(GROUP).unwrap().tree_number;
    let dir = tree_dir(of.dir.path(), number).join("values");
    let files = fs::read_dir(dir).unwrap().count();
    assert!(files < 40, "{files} files");
    of.crash();
    of.check();
}

#[test]
fn a_file_that_is_mostly_live_is_rewritten_only_when_space_is_scarce() {
    let mut of = Fixture::new();
    (0..8).for_each(|key| of.put(key, MIB));
    of.store.flush(GROUP).unwrap();
    of.put(0, 1);
    of.wait();
    of.maintain();
    assert_eq!(of.value_bytes() >> 20, 8);
    let _scarce = FreeBytes::set(RESERVE_BYTES + (10 << 20));
    of.maintain();
    assert_eq!(of.value_bytes() >> 20, 7);
}
