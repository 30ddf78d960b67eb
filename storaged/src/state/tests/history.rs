//! Tests SM-6: superseded versions are removed once they are no longer readable. They never reappear, regardless of
//! compaction order and crashes.

use super::*;
use crate::state::records::chunk::chunk;
use std::ops::Bound;

const HISTORY_MS: u32 = 1_000;
/// The number of flushes that triggers a compaction.
const FLUSHES: usize = 4;
/// A value large enough to be stored in a value file.
const LARGE: &[u8] = &[7; 30];
const SMALL: &[u8] = b"small";

struct Fixture {
    dir: TempDir,
    store: Store,
    next: u64,
}

fn open(dir: &Path) -> Store {
    let mut options = options(dir);
    options.initial_rules.history_ms = HISTORY_MS.into();
    Store::open(options).unwrap()
}

impl Fixture {
    fn new(level: u32) -> Fixture {
        let dir = TempDir::new().unwrap();
        let store = open(dir.path());
        let range = KeyRange::full();
        store.create_replica(GROUP, ReplicaId(1), range).unwrap();
        let mut fixture = Fixture { dir, store, next: 0 };
        fixture.apply(0, &open_session());
        fixture.apply(0, &Command::Raise { level });
        fixture
    }

    fn apply(&mut self, elapsed_ms: u32, command: &Command) -> Revision {
        let (index, ms) = (self.next, self.next + 1);
        self.next += 1;
        outcome(&self.store, &entry_after(index, ms, elapsed_ms, command));
        Revision::from_unix_ms(ms)
    }

    fn write(&mut self, op: Op) -> Revision {
        let success = vec![op];
        let txn = Txn { success, ..Txn::default() };
        self.apply(0, &write(self.next, self.next, None, txn))
    }

    fn put(&mut self, value: &[u8]) -> Revision {
        self.write(put(b"k", value))
    }

    fn delete(&mut self) -> Revision {
        self.write(Op::Delete { key: Bytes::from_static(b"k") })
    }

    /// Advances logged time until all existing revisions have left the retention period. Returns the new revision.
    fn expire_history(&mut self) -> Revision {
        let ticks = (0..4).map(|_| self.apply(HISTORY_MS, &Command::Tick));
        ticks.last().unwrap()
    }

    /// Flushes often enough that the next maintenance pass compacts all files.
    fn flush(&mut self) {
        for _ in 0..FLUSHES {
            self.apply(0, &Command::Tick);
            self.store.flush(GROUP).unwrap();
        }
    }

    /// Reopens the store, which discards all unflushed state.
    fn crash(&mut self) {
        // Drop the old store before reopening its directory.
        self.store = open(TempDir::new().unwrap().path());
        self.store = open(self.dir.path());
    }

    fn get(&self, at: Revision) -> Option<Bytes> {
        get(&self.store, b"k", Some(at)).map(|(value, _)| value)
    }

    /// Counts the tree's records for superseded versions.
    fn history(&self) -> usize {
        let replica = self.store.replica(GROUP).unwrap();
        let (pin, _) = replica.pin();
        let pairs = pin.range(Bound::Included(b"g".to_vec()), Bound::Unbounded);
        let (pairs, _) = chunk(pairs, usize::MAX).unwrap();
        let older = pairs.iter().filter(|(key, _)| matches!(key[0], b'g' | b'h'));
        older.count()
    }
}

#[test]
fn compaction_drops_superseded_versions_without_tombstones() {
    let mut fixture = Fixture::new(1);
    for _ in 0..10 {
        fixture.put(SMALL);
    }
    fixture.delete();
    assert_eq!(fixture.history(), 10);
    fixture.expire_history();
    fixture.store.maintain().unwrap();
    fixture.flush();
    assert_eq!(fixture.store.unflushed_bytes(), 0);
    fixture.store.maintain().unwrap();
    assert_eq!(fixture.store.unflushed_bytes(), 0, "dropping old versions should not write tombstones");
    assert_eq!(fixture.history(), 0);
}

/// Space must be reclaimed even when no further writes trigger a compaction.
#[test]
fn space_is_reclaimed_after_a_write_burst() {
    let mut fixture = Fixture::new(1);
    for _ in 0..100 {
        fixture.put(SMALL);
    }
    fixture.flush();
    fixture.store.maintain().unwrap();
    assert_eq!(fixture.history(), 99);
    for _ in 0..4 {
        fixture.apply(HISTORY_MS, &Command::Tick);
        fixture.store.maintain().unwrap();
    }
    assert_eq!(fixture.history(), 99);
    fixture.store.flush(GROUP).unwrap();
    assert!(fixture.store.maintain().unwrap());
    assert_eq!(fixture.history(), 0);
    assert!(!fixture.store.maintain().unwrap(), "one compaction should be enough");
}

/// After a crash, the log is replayed from the last flush, so revisions that were readable at that flush become
/// readable again.
#[test]
fn compaction_keeps_versions_that_are_readable_after_a_crash() {
    let mut fixture = Fixture::new(1);
    let first = fixture.put(SMALL);
    let deleted = fixture.delete();
    fixture.flush();
    fixture.expire_history();
    fixture.store.maintain().unwrap();
    fixture.store.maintain().unwrap();
    fixture.crash();
    assert_eq!(fixture.get(first), Some(Bytes::from_static(SMALL)));
    assert_eq!(fixture.get(deleted), None);
}

/// A large or level-0 version does not record when it was superseded. The small version that follows it must hide it
/// until its removal is durable.
#[test]
fn dropping_a_newer_version_does_not_resurrect_an_older_one() {
    for (level, value) in [(0, SMALL), (0, LARGE), (1, LARGE)] {
        let mut fixture = Fixture::new(level);
        fixture.put(value);
        fixture.put(value);
        fixture.apply(0, &Command::Raise { level: 1 });
        fixture.put(SMALL);
        fixture.delete();
        let last = fixture.expire_history();
        fixture.flush();
        // Maintenance removes the older versions and compacts. The crash undoes the removals.
        fixture.store.maintain().unwrap();
        fixture.store.maintain().unwrap();
        assert_eq!(fixture.get(last), None);
        fixture.crash();
        assert_eq!(fixture.get(last), None, "level {level}");
        fixture.store.maintain().unwrap();
        fixture.flush();
        fixture.store.maintain().unwrap();
        assert_eq!((fixture.get(last), fixture.history()), (None, 0));
    }
}

#[test]
fn recreated_key_retains_its_history() {
    let mut fixture = Fixture::new(1);
    let mut expected = Vec::new();
    for value in [SMALL, LARGE, b"1", LARGE, SMALL] {
        expected.push((fixture.put(value), Some(Bytes::from_static(value))));
        expected.push((fixture.put(b"2"), Some(Bytes::from_static(b"2"))));
        expected.push((fixture.delete(), None));
        expected.push((fixture.apply(0, &Command::Tick), None));
    }
    fixture.flush();
    fixture.store.maintain().unwrap();
    // A replica created from a snapshot has the same history.
    let dir = TempDir::new().unwrap();
    let other = open(dir.path());
    let range = KeyRange::full();
    other.create_replica(GROUP, ReplicaId(1), range).unwrap();
    copy(&fixture.store, &other);
    for store in [&fixture.store, &other] {
        for (at, value) in &expected {
            let found = get(store, b"k", Some(*at)).map(|(value, _)| value);
            assert_eq!(&found, value);
            let all = read_all(store, Some(*at)).unwrap().items;
            let found = all.into_iter().next().map(|item| item.value);
            assert_eq!(&found, value);
        }
    }
}

/// SM-6: historical reads run concurrently with garbage collection, flushes and compactions.
#[test]
fn historical_reads_are_stable_during_garbage_collection() {
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
    let mut fixture = Fixture::new(1);
    // `past` records the values of all keys at each revision.
    const KEYS: u64 = 7;
    type KeyValues = Vec<Option<Bytes>>;
    let past: parking_lot::RwLock<Vec<(Revision, KeyValues)>> = parking_lot::RwLock::new(Vec::new());
    let done = AtomicBool::new(false);
    let reads = AtomicU64::new(0);
    let store = fixture.store.clone();
    let key_of = |at: u64| Bytes::from(vec![b'k', u8::try_from(at).unwrap()]);
    std::thread::scope(|scope| {
        for reader in 0..3_u64 {
            let (store, past, done, reads) = (&store, &past, &done, &reads);
            scope.spawn(move || {
                let mut random = reader + 1;
                while !done.load(Ordering::Acquire) {
                    random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                    let (at, values) = {
                        let past = past.read();
                        if past.is_empty() {
                            continue;
                        }
                        let back = usize::try_from((random >> 33) % 400).unwrap();
                        past[past.len().saturating_sub(1 + back)].clone()
                    };
                    match read_all(store, Some(at)) {
                        Ok(found) => {
                            let expected: Vec<Bytes> = values.iter().flatten().cloned().collect();
                            let found: Vec<Bytes> = found.items.into_iter().map(|item| item.value).collect();
                            assert_eq!(found, expected, "SM-6 at {at}");
                            reads.fetch_add(1, Ordering::Relaxed);
                        }
                        Err(ReadError::Compacted { .. }) => {}
                        Err(other) => panic!("{other:?}"),
                    }
                }
            });
        }
        scope.spawn(|| {
            while !done.load(Ordering::Acquire) {
                store.flush(GROUP).unwrap();
            }
        });
        scope.spawn(|| {
            while !done.load(Ordering::Acquire) {
                store.maintain().unwrap();
            }
        });
        let mut current: KeyValues = vec![None; usize::try_from(KEYS).unwrap()];
        let mut random = 99_u64;
        for _ in 0..3000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let key_index = (random >> 33) % KEYS;
            let key = key_of(key_index);
            let (op, value) = match (random >> 40) % 8 {
                0 | 1 => (Op::Delete { key }, None),
                2 => {
                    let mut value = LARGE.to_vec();
                    value.extend(fixture.next.to_be_bytes());
                    (put(&key, &value), Some(Bytes::from(value)))
                }
                _ => {
                    let value = fixture.next.to_be_bytes();
                    (put(&key, &value), Some(Bytes::copy_from_slice(&value)))
                }
            };
            current[usize::try_from(key_index).unwrap()] = value;
            let txn = Txn { success: vec![op], ..Txn::default() };
            let elapsed = if random >> 62 == 0 { 20 } else { 0 };
            let at = fixture.apply(elapsed, &write(fixture.next, fixture.next, None, txn));
            past.write().push((at, current.clone()));
        }
        done.store(true, Ordering::Release);
    });
    assert!(reads.load(Ordering::Relaxed) > 0);
}
