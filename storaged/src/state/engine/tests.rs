//! Tests for the behaviour that the adapter adds to lsm-tree.

use super::compaction_policy::L0_TABLES;
use super::*;
use crate::state::tree::Tree;
use lsm_tree::compaction::Leveled;
use std::os::unix::fs::FileExt;

const MIB: u64 = 1 << 20;

/// DUR-2
#[test]
fn any_flipped_bit_in_a_table_is_reported_or_harmless() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Lsm::open(dir.path(), Arc::new(Cache::with_capacity_bytes(MIB)));
    let tree = open().unwrap();
    tree.insert(b"key".to_vec(), b"value", tree.allocate_seqno());
    tree.rotate();
    tree.flush(0).unwrap();
    let (path, _) = tree.file_list().1.remove(0);
    drop(tree);
    let original = std::fs::read(&path).unwrap();
    let file = std::fs::File::options().write(true).open(&path).unwrap();
    for (at, byte) in (0..).zip(original) {
        file.write_all_at(&[byte ^ 0x80], at).unwrap();
        match open().and_then(|tree| tree.get(b"key", tree.next_seqno())) {
            Ok(value) => assert_eq!(value.as_deref(), Some(&b"value"[..]), "byte {at}"),
            Err(StoreError::Damaged(message)) => assert!(message.contains("tables/"), "{message}"),
            Err(other) => panic!("byte {at}: {other}"),
        }
        file.write_all_at(&[byte], at).unwrap();
    }
}

/// lsm-tree would delete obsolete files under the lock that every read and write acquires, which can take seconds.
#[test]
fn obsolete_files_are_not_removed_by_the_engine() {
    let dir = tempfile::tempdir().unwrap();
    let lsm = Lsm::open(dir.path(), Arc::new(Cache::with_capacity_bytes(1 << 20))).unwrap();
    let files = || std::fs::read_dir(dir.path().join("tables")).unwrap().count();
    for _ in 0..L0_TABLES {
        lsm.insert(b"key".to_vec(), b"value", lsm.allocate_seqno());
        lsm.rotate();
        lsm.flush(lsm.next_seqno()).unwrap();
    }
    let snapshot = lsm.snapshot(lsm.next_seqno());
    assert!(lsm.compact(lsm.next_seqno()).unwrap());
    let compacted = L0_TABLES + 1;
    assert_eq!(files(), compacted);
    // Write new file lists until none refers to the obsolete files.
    for _ in 0..2 {
        lsm.allocate_seqno();
        let nothing = Arc::new(MoveDown(1, 1));
        lsm.tree.compact(nothing, lsm.next_seqno()).unwrap();
    }
    assert_eq!(lsm.tree.version_free_list_len(), 1);
    lsm.obsolete.remove_unlisted(&lsm.tree);
    assert!(!lsm.has_obsolete());
    // Closing a snapshot must not delete files, because consensusd waits for that call.
    drop(snapshot);
    assert_eq!(files(), compacted);
    lsm.obsolete.remove_unlisted(&lsm.tree);
    assert_eq!(files(), 1);
}

#[test]
fn compaction_is_postponed_while_disk_space_allows() {
    let compacted = |free_bytes| {
        let dir = tempfile::tempdir().unwrap();
        let cache = Arc::new(Cache::with_capacity_bytes(1 << 20));
        let lsm = Lsm::open(dir.path(), cache).unwrap();
        let write = |bytes: usize| {
            lsm.insert(b"key".to_vec(), &vec![7; bytes], lsm.allocate_seqno());
            lsm.rotate();
            lsm.flush(0).unwrap();
        };
        for _ in 0..L0_TABLES {
            write(250_000);
        }
        assert!(lsm.compact(0).unwrap());
        for _ in 0..L0_TABLES {
            write(10);
        }
        lsm.with_free_bytes(free_bytes).compact(0).unwrap()
    };
    // The compaction writes one megabyte.
    assert!(!compacted(|_| Ok(RESERVE_BYTES + 100 * MIB)));
    assert!(compacted(|_| Ok(RESERVE_BYTES + 1_500_000)));
    assert!(!compacted(|_| Ok(RESERVE_BYTES + 500_000)));
}

/// Writes a table into an empty level. If `value` is `None`, the table holds tombstones.
fn write_table(lsm: &Lsm, level: u8, keys: impl Iterator<Item = u8>, value: Option<&[u8]>) {
    for key in keys {
        match value {
            Some(value) => lsm.insert(vec![b'd', key], value, lsm.allocate_seqno()),
            None => lsm.remove(vec![b'd', key], lsm.allocate_seqno()),
        }
    }
    lsm.rotate();
    lsm.flush(0).unwrap();
    lsm.tree.compact(Arc::new(MoveDown(0, level)), 0).unwrap();
}

fn open(dir: &Path) -> Lsm {
    Lsm::open(dir, Arc::new(Cache::with_capacity_bytes(MIB))).unwrap()
}

#[test]
fn compacting_deeper_levels_needs_space_for_the_input() {
    let dir = tempfile::tempdir().unwrap();
    let lsm = open(dir.path());
    for level in [6, 5] {
        write_table(&lsm, level, 0..100, Some(&[level; 1_000]));
    }
    let strategy = Leveled::default().with_table_target_size(10_000);
    let compact = |lsm: &Lsm| lsm.compact_leveled(&mut lsm.compaction_lock.lock(), strategy.clone(), 0);
    let lsm = lsm.with_free_bytes(|_| Ok(RESERVE_BYTES + 150_000));
    assert!(compact(&lsm).unwrap_err().is_disk_full());
    let lsm = lsm.with_free_bytes(|_| Ok(RESERVE_BYTES + 250_000));
    assert!(compact(&lsm).unwrap());
    assert_eq!(lsm.tables()[5], 0);
}

#[test]
fn flushes_continue_without_space_to_compact_level_zero_into_the_next_level() {
    let dir = tempfile::tempdir().unwrap();
    let lsm = open(dir.path());
    write_table(&lsm, 6, 0..200, Some(&[6; 10_000]));
    let lsm = lsm.with_free_bytes(|_| Ok(RESERVE_BYTES + MIB));
    for _ in 0..=RUNS_MAX {
        lsm.remove(b"d\x07".to_vec(), lsm.allocate_seqno());
        lsm.rotate();
        lsm.flush(0).unwrap();
    }
    assert_eq!(lsm.tables(), [1, 0, 0, 0, 0, 1, 1]);
    assert_eq!(lsm.get(b"d\x07", u64::MAX).unwrap(), None);
}

#[test]
fn only_lookups_above_all_current_keys_are_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let lsm = open(dir.path());
    write_table(&lsm, 6, [5, 3].into_iter(), Some(b"value"));
    assert!(lsm.appends.is_known_absent(b"d\x06"));
    assert!(!lsm.appends.is_known_absent(b"s-state"));
    assert!(lsm.get(b"d\x05", u64::MAX).unwrap().is_some());
    drop(lsm);
    let lsm = open(dir.path());
    lsm.insert(b"d\x01".to_vec(), b"value", lsm.allocate_seqno());
    assert!(lsm.get(b"d\x05", u64::MAX).unwrap().is_some());
}

fn pairs(tree: &Arc<Tree>) -> Vec<Pair> {
    tree.pin().range(Bound::Unbounded, Bound::Unbounded).map(Result::unwrap).collect()
}

#[test]
fn evacuations_free_dead_tables_and_preserve_reads_even_if_interrupted() {
    for is_oldest_first in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let lsm = open(dir.path());
        write_table(&lsm, 6, 0..200, Some(&[6; 1_000]));
        write_table(&lsm, 5, (100..250).step_by(2), Some(&[5; 1_000]));
        // The table of level 5 contains this one, whose tombstones also hide values in level 6.
        write_table(&lsm, 4, 110..240, None);
        write_table(&lsm, 3, [0, 150, 255].into_iter(), Some(b"new"));
        let mut tree = Tree::with_engine(Box::new(lsm), dir.path()).unwrap();
        let (expected, mut ids) = (pairs(&tree), tree.table_ids().split_off(2));
        if is_oldest_first {
            ids.reverse();
        }
        for (id, is_flushed) in ids.into_iter().flat_map(|id| [(id, false), (id, true)]) {
            let flush = || if is_flushed { tree.flush() } else { Err(StoreError::Rejected("crash".into())) };
            let pin = tree.pin();
            assert_eq!(tree.evacuate(id, 4, flush).ok(), is_flushed.then_some(true));
            assert_eq!(pin.get(b"d\x01").unwrap().unwrap()[..], [6; 1_000]);
            assert_eq!(pairs(&tree), expected);
            drop((pin, tree));
            tree = Tree::with_engine(Box::new(open(dir.path())), dir.path()).unwrap();
            assert_eq!(pairs(&tree), expected);
        }
        assert!(tree.table_bytes() < 130_000, "{} bytes for 114 values", tree.table_bytes());
    }
}

#[test]
fn an_evacuation_keeps_live_tables_and_concurrent_writes() {
    let dir = tempfile::tempdir().unwrap();
    let lsm = open(dir.path());
    write_table(&lsm, 6, 0..100, Some(&[6; 1_000]));
    let tree = Tree::with_engine(Box::new(lsm), dir.path()).unwrap();
    let id = tree.table_ids()[0];
    assert!(!tree.evacuate(id, 4, || tree.flush()).unwrap());
    tree.write((0..50).map(|key| (vec![b'd', key], None))).publish();
    let flush_and_write_within_the_range = || {
        tree.flush()?;
        tree.write([(b"d\x07".to_vec(), Some("new".into()))]).publish();
        tree.flush()
    };
    assert!(!tree.evacuate(id, 4, flush_and_write_within_the_range).unwrap());
    assert!(tree.evacuate(id, 4, || tree.flush()).unwrap());
    assert_eq!(pairs(&tree).len(), 51);
}

#[test]
fn an_idle_tree_does_not_keep_the_memtable_that_it_has_flushed() {
    let dir = tempfile::tempdir().unwrap();
    let lsm = Lsm::open(dir.path(), Arc::new(Cache::with_capacity_bytes(MIB))).unwrap();
    let inner = lsm.tree.clone();
    let tree = Tree::with_engine(Box::new(lsm), dir.path()).unwrap();
    tree.write((0..10_000u32).map(|key| (key.to_be_bytes().to_vec(), Some(Bytes::from_static(&[7; 100]))))).publish();
    tree.flush().unwrap();
    let run_idle_maintenance = || (0..3).for_each(|_| drop(tree.compact()));
    run_idle_maintenance();
    assert_eq!(inner.version_memtable_size_sum(), 0);
    tree.write([(b"unflushed".to_vec(), Some(Bytes::from(vec![7; 1_000])))]).publish();
    let list = inner.current_version().id();
    run_idle_maintenance();
    assert_eq!(inner.current_version().id(), list, "no further file list should be written");
}

/// Writes wait for the flush, so it should not wait for a second compaction.
#[test]
fn a_flush_that_waited_for_a_compaction_does_not_compact_again() {
    let dir = tempfile::tempdir().unwrap();
    let lsm = Lsm::open(dir.path(), Arc::new(Cache::with_capacity_bytes(1 << 20))).unwrap();
    let write = || {
        lsm.insert(b"key".to_vec(), b"value", lsm.allocate_seqno());
        lsm.rotate();
    };
    for _ in 0..RUNS_MAX {
        write();
        lsm.flush(0).unwrap();
    }
    write();
    let mut compactions = lsm.compaction_lock.lock();
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        let flush = scope.spawn(|| {
            sender.send(nix::unistd::gettid()).unwrap();
            lsm.flush(0)
        });
        let stat = format!("/proc/self/task/{}/stat", receiver.recv().unwrap());
        // Wait until the flush thread sleeps on the lock.
        while !std::fs::read_to_string(&stat).unwrap().contains(") S ") {
            std::thread::yield_now();
        }
        assert!(lsm.compact_by_policy(&mut compactions, 0).unwrap());
        drop(compactions);
        flush.join().unwrap().unwrap();
    });
    assert_eq!(*lsm.compaction_lock.lock(), 1);
    assert_eq!(lsm.tree.l0_run_count(), 1);
}

/// SM-6
#[test]
fn a_cleanup_flush_omits_only_expired_history_and_shadowed_versions() {
    use mareedb_ipc::wire::Revision;
    let dir = tempfile::tempdir().unwrap();
    let lsm = open(dir.path());
    write_table(&lsm, 6, 0..2, Some(b"old"));
    let lsm = lsm.with_free_bytes(|_| Ok(2 * MIB));
    let history = |at| crate::state::keys::superseded(b"key", Revision(at - 1), Revision(at));
    let large = vec![7; 1 << 20];
    lsm.insert(history(9), &large, lsm.allocate_seqno());
    lsm.insert(history(10), b"kept", lsm.allocate_seqno());
    lsm.insert(b"d\0".to_vec(), &large, lsm.allocate_seqno());
    lsm.rotate();
    let earlier_read = lsm.next_seqno();
    lsm.remove(b"d\0".to_vec(), lsm.allocate_seqno());
    lsm.rotate();
    let horizon = |at| CompactionHorizon { revision: Revision(at), seqno: 0 };
    assert!(lsm.flush(0).unwrap_err().is_disk_full());
    assert!(lsm.check_cleanup_flush(horizon(9), 0).unwrap_err().is_disk_full());
    lsm.check_cleanup_flush(horizon(10), 0).unwrap();
    lsm.flush_for_cleanup(horizon(10), 0).unwrap();
    assert_eq!(lsm.get(b"d\0", earlier_read).unwrap().unwrap(), large);
    drop(lsm);
    let stored: Vec<_> = open(dir.path()).range(Bound::Unbounded, Bound::Unbounded, u64::MAX).flatten().collect();
    assert_eq!(stored, [(b"d\x01".to_vec(), "old".into()), (history(10), "kept".into())]);
}
