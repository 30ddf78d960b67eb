//! Tests concurrent access, full disks and garbage collection.

use super::*;
use crate::state::engine::compaction_horizon::CompactionHorizon;
use crate::state::engine::{Engine, EngineSnapshot, Keys, Lsm, Pairs};
use crate::state::manifest::ListedReplica;
use crate::state::records::chunk::chunk;
use crate::state::replica::Replica;
use crate::state::tree::Tree;
use lsm_tree::Cache;
use mareedb_ipc::wire::stable::tamperlock::IntegrityStatus;
use std::io;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

fn put_both(number: u64) -> Txn {
    let value = number.to_be_bytes();
    Txn { success: vec![put(b"a", &value), put(b"z", &value)], ..Txn::default() }
}

fn read_both(store: &Store) -> (u64, Vec<Bytes>) {
    let response = read_all(store, None).unwrap();
    let values = response.items.into_iter().map(|item| item.value).collect();
    (response.applied_index, values)
}

#[test]
fn readers_see_whole_batches_during_flushes_compactions_and_snapshots() {
    // SM-1
    const ENTRIES: u64 = 600;
    const READS: u64 = 100;
    let dir = TempDir::new().unwrap();
    let store = store(dir.path());
    outcome(&store, &entry(0, 1, &open_session()));
    let done = AtomicBool::new(false);
    let reads = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let mut last = 0;
                while !done.load(Ordering::Acquire) {
                    let (index, values) = read_both(&store);
                    assert!(index >= last, "SM-3");
                    last = index;
                    if index > 0 {
                        let expected = Bytes::copy_from_slice(&index.to_be_bytes());
                        assert_eq!(values, vec![expected.clone(), expected], "SM-1 at {index}");
                    }
                    reads.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        for _ in 0..2 {
            scope.spawn(|| {
                while !done.load(Ordering::Acquire) {
                    let persisted = store.flush(GROUP).unwrap();
                    assert!(store.persisted(GROUP).unwrap().last_applied >= persisted.last_applied);
                    assert!(store.unflushed_bytes() < 1 << 40, "the unflushed byte count underflowed");
                    store.maintain().unwrap();
                }
            });
        }
        scope.spawn(|| {
            while !done.load(Ordering::Acquire) {
                let dir = TempDir::new().unwrap();
                let other = super::store(dir.path());
                copy(&store, &other);
                let (index, values) = read_both(&other);
                assert!(index == 0 || values.len() == 2 && values[0] == values[1]);
            }
        });
        let mut index = 1;
        while index < ENTRIES || reads.load(Ordering::Relaxed) < READS {
            let outcome = outcome(&store, &entry(index, index, &write(index, index, None, put_both(index))));
            assert!(matches!(outcome, Outcome::Done(_)));
            index += 1;
        }
        done.store(true, Ordering::Release);
    });
    store.flush(GROUP).unwrap();
    assert_eq!(store.unflushed_bytes(), 0);
    let digest = store.digest(GROUP);
    drop(store);
    assert_eq!(Store::open(options(dir.path())).unwrap().digest(GROUP), digest);
}

#[test]
fn listeners_are_called_after_each_batch_and_each_installed_snapshot() {
    let (from_dir, dir) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let (from, store) = (store(from_dir.path()), store(dir.path()));
    let seen = Arc::new(AtomicU64::new(0));
    let (last, applying) = (seen.clone(), store.clone());
    store.on_applied(Arc::new(move || {
        // The entries have been applied when the listener runs.
        let applied = applying.applied(GROUP).and_then(|meta| meta.last_applied);
        last.store(applied.unwrap().index, Ordering::Release);
    }));
    for (index, ms) in [(0, 1), (1, 2), (2, 3)] {
        outcome(&from, &entry(index, ms, &open_session()));
    }
    for (index, ms) in [(0, 1), (1, 2)] {
        outcome(&store, &entry(index, ms, &open_session()));
        assert_eq!(seen.load(Ordering::Acquire), index);
    }
    copy(&from, &store);
    assert_eq!(seen.load(Ordering::Acquire), 2);
}

/// An lsm-tree engine with injected faults. The disk is full while `full` is set, and the reported next sequence number
/// is too high by `ahead`.
struct FaultyEngine {
    lsm: Lsm,
    full: Arc<AtomicBool>,
    ahead: u64,
}

impl FaultyEngine {
    fn check(&self) -> Result<(), StoreError> {
        if self.full.load(Ordering::Acquire) {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        Ok(())
    }
}

impl Engine for FaultyEngine {
    fn link_into(&self, dir: &std::path::Path) -> Result<(), StoreError> {
        self.lsm.link_into(dir)
    }
    fn lsm(&self) -> &Lsm {
        &self.lsm
    }
    fn file_list(&self) -> (u64, Vec<(PathBuf, u128)>) {
        self.lsm.file_list()
    }

    fn allocate_seqno(&self) -> u64 {
        self.lsm.allocate_seqno()
    }
    fn next_seqno(&self) -> u64 {
        self.lsm.next_seqno() + self.ahead
    }
    fn insert(&self, key: Vec<u8>, value: &[u8], number: u64) {
        self.lsm.insert(key, value, number);
    }
    fn remove(&self, key: Vec<u8>, number: u64) {
        self.lsm.remove(key, number);
    }
    fn get(&self, key: &[u8], number: u64) -> Result<Option<Bytes>, StoreError> {
        self.lsm.get(key, number)
    }
    fn written_at(&self, key: &[u8], number: u64) -> Result<Option<u64>, StoreError> {
        self.lsm.written_at(key, number)
    }
    fn range(&self, from: Bound<Vec<u8>>, to: Bound<Vec<u8>>, number: u64) -> Pairs {
        self.lsm.range(from, to, number)
    }
    fn keys_backwards(&self, from: Vec<u8>, to: Bound<Vec<u8>>, number: u64) -> Keys {
        self.lsm.keys_backwards(from, to, number)
    }
    fn snapshot(&self, number: u64) -> EngineSnapshot {
        self.lsm.snapshot(number)
    }
    fn rotate(&self) {
        self.lsm.rotate();
    }
    fn check_flush(&self, more: u64) -> Result<(), StoreError> {
        self.lsm.check_flush(more)
    }
    fn flush(&self, watermark: u64) -> Result<(), StoreError> {
        self.check()?;
        self.lsm.flush(watermark)
    }
    fn compact(&self, watermark: u64) -> Result<bool, StoreError> {
        self.check()?;
        self.lsm.compact(watermark)
    }
    fn rewrite_file_list(&self, watermark: u64) -> Result<(), StoreError> {
        self.check()?;
        self.lsm.rewrite_file_list(watermark)
    }
    fn has_obsolete(&self) -> bool {
        self.lsm.has_obsolete()
    }
    fn set_horizon(&self, horizon: CompactionHorizon) {
        self.lsm.set_horizon(horizon);
    }
    fn newly_expired_bytes(&self, horizon: CompactionHorizon) -> u64 {
        self.lsm.newly_expired_bytes(horizon)
    }
    fn disk_bytes(&self) -> u64 {
        self.lsm.disk_bytes()
    }
}

#[test]
#[should_panic(expected = "SM-4")]
fn batch_below_the_visible_sequence_number_panics() {
    let dir = TempDir::new().unwrap();
    let cache = Arc::new(Cache::with_capacity_bytes(1 << 20));
    let engine = FaultyEngine { lsm: Lsm::open(dir.path(), cache).unwrap(), full: Arc::default(), ahead: 1 };
    let tree = Tree::with_engine(Box::new(engine), dir.path()).unwrap();
    drop(tree.write([(b"k".to_vec(), None)]));
}

#[test]
fn full_disk_loses_nothing_and_does_not_advance_the_persisted_position() {
    let dir = TempDir::new().unwrap();
    let cache = Arc::new(Cache::with_capacity_bytes(1 << 20));
    let full = Arc::new(AtomicBool::new(false));
    let engine = FaultyEngine { lsm: Lsm::open(dir.path(), cache.clone()).unwrap(), full: full.clone(), ahead: 0 };
    let tree = Tree::with_engine(Box::new(engine), dir.path()).unwrap();
    let options = options(dir.path());
    let replica = |tree| {
        let listed = ListedReplica {
            group: GROUP,
            replica: ReplicaId(1),
            range: KeyRange::full(),
            tree: 0,
            integrity: IntegrityStatus::default(),
        };
        Replica::new(&listed, tree, &options).unwrap()
    };
    let first = replica(tree);
    first.apply(&[entry(0, 1, &open_session())], 0).unwrap();
    let persisted = first.flush().unwrap();
    assert_eq!(first.unflushed(), 0);
    full.store(true, Ordering::Release);
    for index in 1..10 {
        let command = write(index, 1, None, put_both(index));
        first.apply(&[entry(index, index, &command)], 0).unwrap();
        assert!(matches!(first.flush(), Err(StoreError::Io(_))));
        assert!(first.compact().is_err());
        assert_eq!(first.persisted(), persisted);
    }
    assert!(first.unflushed() > 0);
    let digest = first.digest();
    full.store(false, Ordering::Release);
    assert_eq!(first.flush().unwrap(), first.applied());
    assert_eq!(first.unflushed(), 0);
    assert_eq!(first.digest(), digest);
    drop(first);
    assert_eq!(replica(Tree::open(dir.path(), cache).unwrap()).digest(), digest);
}

#[test]
fn deletion_and_deleted_version_are_collected_together() {
    // SM-6: otherwise, a read at a later revision could see the deleted value between two collection rounds.
    let dir = TempDir::new().unwrap();
    let store = store_with_rules(dir.path(), |rules| rules.history_ms = 10);
    outcome(&store, &entry(0, 1, &open_session()));
    let keys: Vec<[u8; 2]> = (0..3000u16).map(u16::to_be_bytes).collect();
    let puts = keys.iter().map(|key| put(key, b"v")).collect();
    let deletes = keys.iter().map(|key| Op::Delete { key: Bytes::copy_from_slice(key) }).collect();
    for (index, success) in [(1, puts), (2, deletes)] {
        let txn = Txn { success, ..Txn::default() };
        let outcome = outcome(&store, &entry(index, index, &write(index, 1, None, txn)));
        assert!(matches!(outcome, Outcome::Done(_)));
    }
    outcome(&store, &entry_after(3, 50, 50, &Command::Tick));
    outcome(&store, &entry_after(4, 100, 50, &Command::Tick));
    let replica = store.replica(GROUP).unwrap();
    let (pin, _) = replica.pin();
    let horizon = Revision::from_unix_ms(50);
    let (found, upto) = crate::state::replica::compaction::old_versions::garbage(&pin, Revision(0), horizon).unwrap();
    assert_eq!(found.len(), 6000, "a revision should be collected completely, regardless of the limit");
    assert_eq!(upto, horizon);
    drop(pin);
    store.maintain().unwrap();
    store.maintain().unwrap();
    let (pin, _) = replica.pin();
    let left = pin.range(Bound::Included(b"g".to_vec()), Bound::Unbounded);
    let (left, _) = chunk(left, usize::MAX).unwrap();
    assert!(
        left.iter().all(|(key, _)| !matches!(key[0], b'g' | b'h')),
        "all versions before the compaction horizon should be removed"
    );
}

#[test]
fn flush_persists_garbage_collection_without_new_entries() {
    let dir = TempDir::new().unwrap();
    let store = store_with_rules(dir.path(), |rules| rules.history_ms = 10);
    outcome(&store, &entry(0, 1, &open_session()));
    for index in 1..20 {
        outcome(&store, &entry(index, index, &write(index, 1, None, put_both(index))));
    }
    outcome(&store, &entry_after(20, 500, 500, &Command::Tick));
    outcome(&store, &entry_after(21, 1000, 500, &Command::Tick));
    store.flush(GROUP).unwrap();
    assert_eq!(store.unflushed_bytes(), 0);
    store.maintain().unwrap();
    assert!(store.unflushed_bytes() > 0, "old versions should have been removed");
    store.flush(GROUP).unwrap();
    assert_eq!(store.unflushed_bytes(), 0);
}

#[test]
fn idle_snapshots_are_closed_and_old_versions_removed() {
    let dir = TempDir::new().unwrap();
    let store = store_with_rules(dir.path(), |rules| rules.history_ms = 1);
    outcome(&store, &entry(0, 1, &open_session()));
    let mut index = 0;
    let mut churn = |store: &Store| {
        for _ in 0..40 {
            for _ in 0..5 {
                index += 1;
                let value = vec![u8::try_from(index % 251).unwrap(); 20_000];
                let txn = Txn { success: vec![put(b"k", &value)], ..Txn::default() };
                let command = write(index, index, None, txn);
                outcome(store, &entry_after(index, index * 10, 10, &command));
            }
            store.flush(GROUP).unwrap();
            store.maintain().unwrap();
        }
        store.data_bytes()
    };
    let (snapshot, _) = store.open_snapshot(GROUP).unwrap();
    let with_snapshot = churn(&store);
    assert!(store.read_snapshot(snapshot, &[], 1).is_ok());
    store.drop_idle(Duration::from_secs(600));
    assert!(store.read_snapshot(snapshot, &[], 1).is_ok(), "a recently used snapshot should stay open");
    let install = RandomId(3);
    store.begin_install(GROUP, install).unwrap();
    store.drop_idle(Duration::ZERO);
    assert!(store.read_snapshot(snapshot, &[], 1).is_err());
    let chunk = SnapshotChunk::default();
    assert!(store.install_chunk(install, 0, &chunk).is_err());
    let without_snapshot = churn(&store);
    for left in [with_snapshot, without_snapshot] {
        assert!(left < 1_500_000, "200 versions of 20 kB were written: {left} bytes are left");
    }
}

/// PART-6
#[test]
fn a_status_has_the_revision_of_the_view_that_was_validated() {
    let dir = TempDir::new().unwrap();
    let store = store(dir.path());
    outcome(&store, &entry(0, 10, &open_session()));
    let replica = store.replica(GROUP).unwrap();
    let earlier = replica.view(0).unwrap();
    outcome(&store, &entry(1, 20, &write(1, 1, None, put(b"k", b"v").into())));
    let revision = |view| crate::state::store::local_query::status(&replica, &view).revision;
    assert!(revision(earlier) < revision(replica.view(0).unwrap()));
}
