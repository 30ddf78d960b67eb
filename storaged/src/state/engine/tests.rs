use super::flush::RUNS_MAX;
use super::*;
use crate::state::keys;
use lsm_tree::{AbstractTree, SequenceNumberCounter};
use mareedb_ipc::wire::Revision;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::os::unix::fs::FileExt;
use std::time::Duration;
use tempfile::TempDir;

const MIB: u64 = 1 << 20;

fn try_open(dir: &TempDir) -> Result<Engine, StoreError> {
    Engine::open(dir.path(), Arc::new(Cache::with_capacity_bytes(MIB)))
}

fn create() -> (Engine, TempDir) {
    let dir = TempDir::new().unwrap();
    (try_open(&dir).unwrap(), dir)
}

fn key(number: u8) -> Vec<u8> {
    vec![b'd', number]
}

fn write(engine: &Engine, keys: impl IntoIterator<Item = Vec<u8>>, value: Option<&[u8]>) {
    let seqno = engine.allocate_seqno();
    engine.write(keys.into_iter().map(|key| (key, value.map(Bytes::copy_from_slice))), seqno);
    engine.publish(seqno);
}

fn flush(engine: &Engine) {
    engine.seal();
    engine.flush(CompactionHorizon::default()).unwrap();
}

fn write_table(engine: &Engine, keys: impl IntoIterator<Item = u8>, value: Option<&[u8]>) {
    write(engine, keys.into_iter().map(key), value);
    flush(engine);
}

fn compact(engine: &Engine) {
    assert!((0..1_000).any(|_| !engine.compact().unwrap()), "compactions should come to an end");
}

fn pairs(snapshot: &Snapshot) -> Vec<Pair> {
    snapshot.range(Unbounded, Unbounded).map(Result::unwrap).collect()
}

fn files(dir: &TempDir) -> usize {
    std::fs::read_dir(dir.path().join("tables")).unwrap().count()
}

/// Opens a tree as releases up to 0.3 do.
fn open_with_library(dir: &TempDir) -> lsm_tree::AnyTree {
    lsm_tree::Config::new(dir.path(), SequenceNumberCounter::new(1_000), SequenceNumberCounter::default())
        .open()
        .unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, ..ProptestConfig::default() })]

    /// SM-4
    #[test]
    fn every_snapshot_matches_a_map(steps in prop::collection::vec(any::<[u8; 4]>(), 150)) {
        check_against_a_map(&steps);
    }

    #[test]
    fn a_list_of_arbitrary_tables_is_decoded_or_rejected(bytes in prop::collection::vec(0..3_u8, 0..200)) {
        let levels = file_list::decode_tables(&[&[7], &bytes[..]].concat());
        prop_assert!(levels.is_none_or(|levels| levels.len() == 7));
    }
}

fn check_against_a_map(steps: &[[u8; 4]]) {
    let (mut engine, dir) = create();
    let (mut map, mut held) = (BTreeMap::new(), Vec::new());
    for [action, space, first, count] in steps.iter().copied() {
        let space = b"addddgkx"[usize::from(space % 8)];
        let keys = (0..=count % 40).map(|at| vec![space, first.wrapping_add(at * (1 + count % 5))]);
        let value = (action % 5 > 0).then(|| Bytes::from(vec![action; 200]));
        let (seqno, mut changes) = (engine.allocate_seqno(), keys.map(|key| (key, value.clone())).collect::<Vec<_>>());
        if action % 16 == 0 {
            let mut staged = Staged::default();
            changes.chunks_mut(4).for_each(|part| engine.stage(&mut staged, part, seqno).unwrap());
            engine.write_parts(staged);
        } else {
            engine.write(changes.clone(), seqno);
        }
        if action % 8 == 0 {
            held.push((engine.snapshot(), map.clone()));
        }
        engine.publish(seqno);
        for (key, value) in changes {
            match value {
                Some(value) => map.insert(key, value),
                None => map.remove(&key),
            };
        }
        match action / 16 {
            0..=5 => flush(&engine),
            6..=9 => drop(engine.compact().unwrap()),
            10 | 11 => engine
                .table_ids()
                .into_iter()
                .skip((count % 3).into())
                .step_by(3)
                .for_each(|id| _ = engine.purge(id, 8).unwrap()),
            12 if count < 64 => {
                flush(&engine);
                held.drain(..).for_each(|(snapshot, map)| assert_eq!(pairs(&snapshot), Vec::from_iter(map)));
                drop(engine);
                engine = try_open(&dir).unwrap();
            }
            _ => {}
        }
        let (snapshot, from, to) = (engine.snapshot(), key(first / 2), key(first / 2 + count / 2));
        let expected: Vec<_> =
            map.range(from.clone()..to.clone()).map(|(key, value)| (key.clone(), value.clone())).collect();
        assert_eq!(snapshot.get(&from).unwrap().as_ref(), map.get(&from));
        assert!(snapshot.range(Included(from.clone()), Excluded(to.clone())).map(Result::unwrap).eq(expected.clone()));
        assert!(snapshot.range_backwards(from, Excluded(to)).map(Result::unwrap).eq(expected.into_iter().rev()));
    }
    flush(&engine);
    compact(&engine);
    held.into_iter().for_each(|(snapshot, map)| assert_eq!(pairs(&snapshot), Vec::from_iter(map)));
    compact(&engine);
    assert_eq!(files(&dir), engine.table_ids().len());
    drop(engine);
    // A node can be rolled back to an earlier release.
    let library = open_with_library(&dir);
    library.compact(Arc::new(lsm_tree::compaction::Leveled::default().with_l0_threshold(1)), 0).unwrap();
    assert_eq!(library.len(u64::MAX, None).unwrap(), map.len());
    for (key, value) in map {
        assert_eq!(library.get(key, u64::MAX).unwrap().unwrap(), value);
    }
}

#[test]
fn tables_of_an_earlier_release_are_read_and_lose_their_pinned_index() {
    let dir = TempDir::new().unwrap();
    let library = open_with_library(&dir);
    for seqno in 1..=3 {
        (0..100).for_each(|number| _ = library.insert(key(number), [seqno; 200], seqno.into()));
    }
    library.flush_active_memtable(0).unwrap();
    library.compact(Arc::new(lsm_tree::compaction::MoveDown(0, 6)), 0).unwrap();
    drop(library);
    let engine = try_open(&dir).unwrap();
    let expected: Vec<_> = (0..100).map(|number| (key(number), Bytes::from_static(&[3; 200]))).collect();
    for is_pinned in [true, false] {
        assert_eq!(engine.levels().tables().any(|table| table.is_pinned()), is_pinned);
        assert_eq!(pairs(&engine.snapshot()), expected);
        assert!(engine.snapshot().range_backwards(key(0), Unbounded).flatten().eq(expected.iter().rev().cloned()));
        compact(&engine);
    }
}

/// DUR-2
#[test]
fn any_flipped_bit_in_a_table_is_reported_or_harmless() {
    let (engine, dir) = create();
    write_table(&engine, [1], Some(b"value"));
    let path = dir.path().join("tables/0");
    drop(engine);
    let original = std::fs::read(&path).unwrap();
    let file = std::fs::File::options().write(true).open(&path).unwrap();
    for (at, byte) in (0..).zip(original) {
        file.write_all_at(&[byte ^ 0x80], at).unwrap();
        match try_open(&dir).and_then(|engine| engine.snapshot().get(&key(1))) {
            Ok(value) => assert_eq!(value.as_deref(), Some(&b"value"[..]), "byte {at}"),
            Err(StoreError::Damaged(message)) => assert!(message.contains("tables/"), "{message}"),
            Err(other) => panic!("byte {at}: {other}"),
        }
        file.write_all_at(&[byte], at).unwrap();
    }
}

/// The next file list is a pipe, so the compaction blocks on it as it would on a slow disk.
#[test]
fn reads_and_writes_do_not_wait_for_the_disk_writes_of_a_compaction() {
    let (engine, dir) = create();
    (0..4).for_each(|_| write_table(&engine, [1], Some(b"old")));
    let list = file_list::path(dir.path(), engine.levels().number + 1);
    nix::unistd::mkfifo(&list, nix::sys::stat::Mode::S_IRWXU).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| engine.compact());
        while !engine.durability_unknown.is_locked() {
            std::thread::yield_now();
        }
        write(&engine, [key(2)], Some(b"new"));
        assert_eq!(pairs(&engine.snapshot()).len(), 2);
        std::fs::read(&list).unwrap();
    });
}

#[test]
fn closing_a_snapshot_leaves_the_removal_of_its_files_to_the_next_compaction() {
    let (engine, dir) = create();
    (0..4).for_each(|_| write_table(&engine, [1], Some(b"value")));
    let snapshot = engine.snapshot();
    compact(&engine);
    drop(snapshot);
    assert_eq!(files(&dir), 5);
    compact(&engine);
    assert_eq!(files(&dir), 1);
}

#[test]
fn overwriting_a_few_keys_does_not_rewrite_idle_data() {
    let (engine, _dir) = create();
    write_table(&engine, 0..200, Some(&[6; 1_000]));
    let idle = engine.table_ids()[0];
    for round in 0..40 {
        write(&engine, [vec![b'c', round], key(0), key(199), vec![b'h', 0, round], b"s".to_vec()], Some(&[round; 200]));
        flush(&engine);
        compact(&engine);
    }
    assert!(engine.table_ids().contains(&idle));
    assert!(engine.levels().flushed.len() < compaction_policy::FLUSHED_RUNS);
}

/// The tables of a received snapshot do not overlap, and may occupy most of the disk.
#[test]
fn appended_tables_reach_the_last_level_without_space_and_without_pinned_indexes() {
    let (engine, _dir) = create();
    (0..5).for_each(|number| write_table(&engine, [number], Some(&[number; 10_000])));
    // The replica's first flush overlaps them all.
    write_table(&engine, [0, 4], None);
    let engine = engine.with_free_bytes(|_| Ok(0));
    assert!(engine.compact().unwrap());
    assert_eq!(engine.levels().compacted[5].0.iter().filter(|table| !table.is_pinned()).count(), 5);
}

#[test]
fn flushes_continue_without_space_for_ordinary_compactions() {
    let (engine, dir) = create();
    write_table(&engine, 0..200, Some(&[6; 10_000]));
    let engine = engine.with_free_bytes(|_| Ok(2 * MIB));
    (0..RUNS_MAX + 5).for_each(|_| write_table(&engine, [7], None));
    assert!(engine.levels().flushed.len() < RUNS_MAX);
    drop(engine);
    assert_eq!(pairs(&try_open(&dir).unwrap().snapshot()).len(), 199);
}

#[test]
fn a_purge_needs_space_only_for_live_entries_and_trusts_only_durable_deletes() {
    let (engine, _dir) = create();
    write_table(&engine, 0..200, Some(&[6; 10_000]));
    let (id, engine) = (engine.table_ids()[0], engine.with_free_bytes(|_| Ok(MIB + 500_000)));
    write(&engine, (0..100).map(key), None);
    assert!(!engine.purge(id, 8).unwrap());
    flush(&engine);
    assert!(engine.purge(id, 8).unwrap_err().is_disk_full());
    write_table(&engine, 100..190, None);
    assert!(engine.table_ids().into_iter().rev().all(|id| engine.purge(id, 8).unwrap()));
    assert_eq!(engine.levels().tables().map(|table| table.metadata.item_count).sum::<u64>(), 10);
}

/// SM-1
#[test]
fn staged_parts_are_invisible_and_temporary_until_their_batch_is_complete() {
    let (engine, dir) = create();
    let stage = |seqno| {
        let mut staged = Staged::default();
        for part in 0..20 {
            engine
                .stage(&mut staged, &mut [part, 100 + part].map(|it| (key(it), Some("value".into()))), seqno)
                .unwrap();
        }
        staged
    };
    drop(stage(engine.allocate_seqno()));
    assert_eq!(files(&dir), 0);
    let seqno = engine.allocate_seqno();
    engine.write_parts(stage(seqno));
    assert_eq!(pairs(&engine.snapshot()), []);
    engine.publish(seqno);
    assert_eq!(pairs(&engine.snapshot()).len(), 40);
    // A crash before the flush runs no destructors.
    let _crashed = std::mem::ManuallyDrop::new(engine);
    assert_eq!((pairs(&try_open(&dir).unwrap().snapshot()), files(&dir)), (vec![], 0));
}

fn history(key: &[u8], superseded: u64) -> Vec<u8> {
    keys::superseded(key, Revision(superseded - 1), Revision(superseded))
}

/// SM-6
#[test]
fn a_flush_omits_only_expired_history_and_shadowed_versions() {
    let (engine, dir) = create();
    write_table(&engine, 0..2, Some(b"old"));
    let (engine, large) = (engine.with_free_bytes(|_| Ok(2 * MIB)), vec![7; 1 << 20]);
    write(&engine, [history(b"key", 9), key(0)], Some(&large));
    write(&engine, [history(b"key", 10)], Some(b"kept"));
    engine.seal();
    let earlier_read = engine.snapshot();
    write(&engine, [key(0)], None);
    engine.seal();
    let horizon = |at| CompactionHorizon { revision: Revision(at), seqno: 0 };
    assert!(engine.check_flush(horizon(10), 0, Urgency::Normal).unwrap_err().is_disk_full());
    assert!(engine.check_flush(horizon(9), 0, Urgency::Cleanup).unwrap_err().is_disk_full());
    engine.check_flush(horizon(10), 0, Urgency::Cleanup).unwrap();
    engine.flush(horizon(10)).unwrap();
    assert_eq!(earlier_read.get(&key(0)).unwrap().unwrap(), large);
    drop(engine);
    assert_eq!(
        pairs(&try_open(&dir).unwrap().snapshot()),
        [(key(1), "old".into()), (history(b"key", 10), "kept".into())]
    );
}

#[test]
fn a_table_that_has_nothing_but_expired_versions_is_dropped() {
    let (engine, _dir) = create();
    let removed = keys::history(b"b", Revision(1));
    for (keys, value) in [
        (vec![key(0), removed.clone()], Some(&[0; 9_000][..])),
        (vec![removed.clone()], None),
        (vec![history(b"c", 2)], Some(b"v")),
    ] {
        write(&engine, keys, value);
        flush(&engine);
    }
    let (before, horizon) = (engine.snapshot(), |seqno| CompactionHorizon { revision: Revision(3), seqno });
    let stored = |snapshot: &Snapshot| BTreeSet::from_iter(pairs(snapshot).into_iter().map(|(key, _)| key));
    // The table's batch may have superseded other versions, so the table must stay.
    engine.set_horizon(horizon(before.seqno() - 1));
    compact(&engine);
    assert_eq!(stored(&engine.snapshot()), stored(&before));
    assert!(engine.newly_expired_bytes(horizon(before.seqno())) > 0);
    engine.set_horizon(horizon(before.seqno()));
    compact(&engine);
    assert_eq!((stored(&engine.snapshot()), stored(&before).len()), ([key(0)].into(), 2));
    assert_eq!(engine.levels().tables().map(|table| table.tombstone_count()).sum::<u64>(), 1);
}

#[test]
fn the_rest_of_a_burst_is_compacted_once_flushes_pause() {
    let (engine, _dir) = create();
    write_table(&engine, 0..25, Some(&vec![7; 1 << 20]));
    assert_eq!([false, true].map(|has_ended| compaction_policy::due(&engine.levels(), has_ended).len()), [0, 1]);
}

#[test]
fn only_the_end_of_a_long_burst_merges_levels_while_others_are_free() {
    let (engine, _dir) = create();
    write_table(&engine, 0..200, Some(&[6; 100]));
    for revision in 1..=4 * compaction_policy::FLUSHED_RUNS as u64 {
        write(&engine, [b"a", b"z"].map(|key| history(key, revision)), Some(b"v"));
        flush(&engine);
        compact(&engine);
    }
    let history_runs = || {
        let has_history = |run: &&Run| run.0.iter().any(|table| table.first_key()[0] == b'h');
        engine.levels().compacted.iter().filter(has_history).count()
    };
    assert_eq!(history_runs(), 4);

    // Flushes of 40 MiB at these milliseconds: two short bursts, a long one that continues, and one that has ended.
    let start = now().checked_sub(Duration::from_secs(60)).unwrap();
    for (flushes, runs) in [(&[0, 9_000][..], 4), (&[0, 500, 3_600_000], 4), (&[0, 500, 9_000], 1)] {
        let mut burst = Burst::new(start);
        flushes.iter().for_each(|ms| burst.add_flush(40 * MIB, start + Duration::from_millis(*ms)));
        *engine.burst.lock() = burst;
        compact(&engine);
        assert_eq!(history_runs(), runs, "{flushes:?}");
    }
}

#[test]
fn a_long_burst_leaves_no_small_runs_in_level_0() {
    let (engine, _dir) = create();
    (0..3).for_each(|_| write_table(&engine, 0..200, Some(&[6; 100])));
    compact(&engine);
    assert_eq!(engine.levels().flushed.len(), 2, "only the first table should have left level 0");

    let start = now().checked_sub(Duration::from_secs(60)).unwrap();
    let mut burst = Burst::new(start);
    burst.add_flush(80 * MIB, start);
    *engine.burst.lock() = burst;
    compact(&engine);
    assert_eq!(engine.levels().flushed.len(), 0);
}

#[test]
fn growing_history_is_rewritten_only_a_few_times() {
    let (engine, _dir) = create();
    write_table(&engine, 0..200, Some(&[6; 100]));
    let mut written = BTreeMap::new();
    for revision in 1..=60 {
        write(&engine, [b"a", b"z"].map(|key| history(key, revision)), Some(b"v"));
        flush(&engine);
        while engine.compact().unwrap() {
            let levels = engine.levels();
            let tables = levels.compacted.iter().flat_map(|run| &run.0).filter(|table| table.first_key()[0] == b'h');
            written.extend(tables.map(|table| (table.id(), table.metadata.item_count)));
        }
    }
    let copies = written.values().sum::<u64>();
    assert!((120..3 * 120).contains(&copies), "{copies} copies of 120 versions");
}

#[test]
fn overwritten_data_does_not_accumulate_in_free_levels() {
    let (engine, _dir) = create();
    for _ in 0..5 {
        (0..compaction_policy::FLUSHED_RUNS).for_each(|_| write_table(&engine, 0..50, Some(&[6; 1_000])));
        compact(&engine);
        let levels = engine.levels();
        let copies = levels.compacted.iter().flat_map(|run| &run.0).map(|table| table.metadata.item_count);
        assert!(copies.sum::<u64>() <= 2 * 50);
    }
}

#[test]
fn a_few_frequently_written_keys_stay_in_one_level() {
    let (engine, _dir) = create();
    write(&engine, (1..=200).map(|revision| history(b"a", revision)), Some(&[6; 200]));
    for round in 0..5 * compaction_policy::FLUSHED_RUNS {
        write_table(&engine, 0..50, Some(&[7; 100]));
        compact(&engine);
        let levels = engine.levels();
        assert!(table::bytes(levels.tables()) > compaction_policy::SMALL_TREE_BYTES);
        let copies = levels.compacted.iter().filter(|run| !run.between(&key(0), &key(0)).is_empty()).count();
        assert!(copies <= 1, "{copies} copies after flush {round}");
    }
}

#[test]
fn a_small_tree_is_not_rewritten_for_a_few_small_flushes() {
    let flushes_until_due = |tree: u64, flush: u64| {
        (0..100).find(|count| compaction_policy::is_small_tree_due(&[vec![flush; *count], vec![tree]].concat()))
    };
    assert_eq!(flushes_until_due(MIB, 1_000), Some(11));
    assert_eq!(flushes_until_due(MIB, MIB / 8), Some(8));
    assert_eq!(flushes_until_due(MIB / 8, 1_000), Some(3));
}
