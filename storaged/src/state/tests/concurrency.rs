//! Tests concurrent access, full disks and garbage collection.

use super::*;
use crate::state::engine::Engine;
use crate::state::manifest::ListedReplica;
use crate::state::records::chunk::chunk;
use crate::state::replica::Replica;
use crate::state::tree::Tree;
use lsm_tree::Cache;
use mareedb_ipc::wire::stable::tamperlock::IntegrityStatus;
use std::ops::Bound;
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

#[test]
fn full_disk_loses_nothing_and_does_not_advance_the_persisted_position() {
    let dir = TempDir::new().unwrap();
    let cache = Arc::new(Cache::with_capacity_bytes(1 << 20));
    static FREE: AtomicU64 = AtomicU64::new(u64::MAX);
    let engine = Engine::open(dir.path(), cache.clone()).unwrap().with_free_bytes(|_| Ok(FREE.load(Ordering::Acquire)));
    let tree = Tree::with_engine(engine, dir.path()).unwrap();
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
    first.apply(&[entry(0, 1, &open_session())], 0, &mut Default::default()).unwrap();
    let persisted = first.flush().unwrap();
    assert_eq!(first.unflushed(), 0);
    FREE.store(0, Ordering::Release);
    for index in 1..10 {
        let command = write(index, 1, None, put_both(index));
        first.apply(&[entry(index, index, &command)], 0, &mut Default::default()).unwrap();
        assert!(matches!(first.flush(), Err(StoreError::Io(_))));
        first.compact().unwrap();
        assert_eq!(first.persisted(), persisted);
    }
    assert!(first.unflushed() > 0);
    let digest = first.digest();
    FREE.store(u64::MAX, Ordering::Release);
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
    // Starting after the first pair makes the limit fall between the two pairs of a key.
    let (second, _) = pin.range(Bound::Included(b"g".to_vec()), Bound::Unbounded).nth(1).unwrap().unwrap();
    let (found, _) = crate::state::replica::compaction::old_versions::garbage(&pin, &second, b"h").unwrap();
    assert_eq!(found.len(), 4097, "a key should be collected completely, regardless of the limit");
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
