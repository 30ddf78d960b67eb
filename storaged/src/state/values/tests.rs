use super::*;
use crate::state::records::Version;
use file::HEADER;
use lsm_tree::Cache;
use mareedb_ipc::testing::hex;
use mareedb_ipc::wire::encode;
use mareedb_ipc::wire::stable::command::SCALE_LEVEL;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;
use tempfile::TempDir;

const KEYS: u8 = 4;

fn open(dir: &Path) -> ValueStore {
    let cache = Arc::new(Cache::with_capacity_bytes(1 << 20));
    let values = ValueStore::with_engine(Engine::open(dir, cache).unwrap(), dir).unwrap();
    values.set_level(1);
    values
}

/// Returns an encoded version of a key.
fn version(revision: u64, bytes: usize) -> Bytes {
    let value = Bytes::from(vec![u8::try_from(revision % 251).unwrap(); bytes]);
    let version = Version {
        create: Revision(1),
        modified: Revision(revision),
        version: revision,
        value: Some(value),
        expiry: None,
        user: String::new(),
    };
    encode(&version).into()
}

/// Writes the next version of a key, and moves the previous one to the history.
fn put(values: &ValueStore, key: &[u8], revision: u64, bytes: usize) {
    let (seqno, current) = (values.engine().allocate_seqno(), keys::current(key));
    let old =
        read(values, &current).map(|before| (keys::history(key, Version::decode(&before).unwrap().modified), before));
    for (key, mut value) in old.into_iter().chain([(current, version(revision, bytes))]) {
        values.separate(&key, &mut value, seqno);
        values.engine().write([(key, Some(value))], seqno);
    }
    values.engine().publish(seqno);
}

fn flush(values: &ValueStore) {
    values.seal();
    values.flush(CompactionHorizon::default(), Urgency::Normal).unwrap();
}

fn stored(values: &ValueStore, key: &[u8]) -> Option<Bytes> {
    values.engine().snapshot().get(key).unwrap()
}

fn pointer_of(values: &ValueStore, key: &[u8]) -> ValuePointer {
    ValuePointer::decode(&stored(values, key).unwrap()).unwrap()
}

fn read(values: &ValueStore, key: &[u8]) -> Option<Bytes> {
    stored(values, key).map(|stored| pointer_in(key, &stored).map_or(stored, |pointer| values.read(&pointer).unwrap()))
}

fn references(values: &ValueStore, file: u64) -> Result<References, StoreError> {
    Ok(values.references(file, &values.engine().snapshot())?.0)
}

#[test]
fn a_pointer_round_trips_and_is_never_mistaken_for_a_version() {
    let pointer = ValuePointer { revision: Revision(u64::MAX), file: 2, offset: 3, bytes: 4, checksum: 5 };
    let encoded = pointer.encode();
    assert_eq!(ValuePointer::decode(&encoded), Some(pointer));
    assert!(decode_first::<Revision>(&encoded).is_err());
    assert_eq!(ValuePointer::decode(&encoded[1..]), None);
    for value in [version(u64::MAX, 0), version(u64::MAX, 27), Bytes::new()] {
        assert_eq!(ValuePointer::decode(&value), None);
    }
}

#[test]
fn a_superseded_value_stays_where_it_is_and_is_written_once() {
    let dir = TempDir::new().unwrap();
    let values = open(dir.path());
    for revision in 1..=3 {
        put(&values, b"key", revision, 10_000);
        flush(&values);
    }

    let pointer = |key: &[u8]| pointer_of(&values, key).file;
    assert_eq!(pointer(b"dkey"), 3);
    for revision in 1..=2 {
        let key = keys::history(b"key", Revision(revision));
        assert_eq!(pointer(&key), revision);
        assert_eq!(read(&values, &key), Some(version(revision, 10_000)));
    }
    let state = values.files.state.lock();
    let bytes: u64 = state.files.values().map(|file| file.bytes).sum();
    assert!(bytes < 31_000, "{bytes}");
}

#[test]
fn values_are_readable_when_buffered_flushed_and_after_a_restart() {
    let dir = TempDir::new().unwrap();
    let values = open(dir.path());
    let read_all = |values: &ValueStore| {
        let snapshot = values.engine().snapshot();
        let pairs = snapshot.range(Bound::Unbounded, Bound::Unbounded).map(Result::unwrap);
        pairs.map(|(key, _)| (key.clone(), read(values, &key).unwrap())).collect::<Vec<_>>()
    };
    put(&values, b"a", 1, 1000);
    put(&values, b"b", 2, 1);
    put(&values, b"a", 3, 2000);
    let expected = read_all(&values);
    assert_eq!(expected.len(), 3);
    assert_eq!(expected[0], (b"da".to_vec(), version(3, 2000)));
    values.seal();
    assert_eq!(read_all(&values), expected);
    flush(&values);
    assert_eq!(read_all(&values), expected);
    drop(values);
    // Simulate a partial file left by a crash.
    fs::write(dir.path().join("values/new-2"), b"MAREE").unwrap();
    let values = open(dir.path());
    assert_eq!(read_all(&values), expected);
    assert_eq!(fs::read_dir(dir.path().join("values")).unwrap().count(), 1);
}

#[test]
fn corrupt_and_missing_files_are_reported_by_name() {
    let dir = TempDir::new().unwrap();
    let values = open(dir.path());
    put(&values, b"key", 1, 100);
    flush(&values);
    drop(values);
    let path = dir.path().join("values/1");
    let original = fs::read(&path).unwrap();
    let names_file = |result: Result<(), StoreError>| match result {
        Err(StoreError::Damaged(reason)) => reason.contains("values/1"),
        _ => false,
    };
    for bit in 8 * HEADER.len()..8 * original.len() {
        let mut bad = original.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        fs::write(&path, bad).unwrap();
        let values = open(dir.path());
        let read = values.read(&pointer_of(&values, b"dkey")).map(drop);
        let index = references(&values, 1).map(drop);
        assert!(names_file(read) || names_file(index), "bit {bit}");
    }
    for bytes in 0..original.len() {
        fs::write(&path, &original[..bytes]).unwrap();
        assert!(names_file(references(&open(dir.path()), 1).map(drop)));
    }
    let values = open(dir.path());
    fs::remove_file(&path).unwrap();
    assert!(names_file(values.read(&pointer_of(&values, b"dkey")).map(drop)));
}

#[test]
fn sm_13_a_file_is_removed_once_neither_the_durable_tree_nor_a_read_needs_it() {
    let dir = TempDir::new().unwrap();
    let values = open(dir.path());
    let files = || fs::read_dir(dir.path().join("values")).unwrap().count();
    put(&values, b"key", 1, 100);
    flush(&values);
    let seqno = values.engine().allocate_seqno();
    assert_eq!(references(&values, 1).unwrap().len(), 1);
    values.engine().write([(b"dkey".to_vec(), None)], seqno);
    values.engine().publish(seqno);
    let after = seqno + 1;
    assert!(references(&values, 1).unwrap().is_empty());
    values.set_unused(1, after).unwrap();
    assert_eq!(values.unused_bytes(&[after]), values.files.state.lock().files[&1].bytes);
    for (durable, reader) in [(seqno, after), (after, seqno)] {
        values.remove_unused(durable, &[reader]).unwrap();
        assert_eq!(files(), 1, "{durable} {reader}");
    }
    // This reader predates the batch that wrote the file.
    let before = 1;
    values.remove_unused(after, &[before, after]).unwrap();
    assert_eq!((files(), values.unused_bytes(&[])), (0, 0));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// Every version reads back unchanged across any sequence of flushes and restarts.
    #[test]
    fn versions_round_trip(steps in prop::collection::vec((0..KEYS, 0_usize..120, 0..6_u8), 1..40)) {
        let dir = TempDir::new().unwrap();
        let mut values = open(dir.path());
        let mut expected = BTreeMap::new();
        for (revision, (key, bytes, then)) in (1..).zip(steps) {
            put(&values, &[key], revision, bytes);
            let current = keys::current(&[key]);
            if let Some((at, before)) = expected.insert(current, (revision, version(revision, bytes))) {
                expected.insert(keys::history(&[key], Revision(at)), (at, before));
            }
            if then < 2 {
                flush(&values);
            }
            if then == 0 {
                drop(values);
                values = open(dir.path());
            }
        }
        for (key, (_, value)) in &expected {
            prop_assert_eq!(read(&values, key), Some(value.clone()));
        }
    }

    #[test]
    fn an_index_of_arbitrary_bytes_is_reported_as_damage(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let dir = TempDir::new().unwrap();
        fs::write(dir.path().join("1"), bytes).unwrap();
        prop_assert!(matches!(file::read_index(dir.path(), 1), Err(StoreError::Damaged(_))));
    }
}

/// Every release from format level 1 on reads and writes these bytes.
#[test]
fn pointer_and_file_encodings_are_stable() {
    let dir = TempDir::new().unwrap();
    let values = open(dir.path());
    put(&values, b"k", 1, 20);
    flush(&values);
    let encoded = hex("ffffffffffffffffffff 0100000000000000 0100000000000000 0c00000000000000 19000000 7d819b9d");
    assert_eq!(stored(&values, b"dk").unwrap(), encoded);
    values.set_level(SCALE_LEVEL);
    put(&values, b"k", 2, 20);
    let with_summary = stored(&values, &keys::history(b"k", Revision(1))).unwrap();
    assert_eq!(with_summary, [encoded, hex("14 01 01 01 01 00")].concat());
    let version = "01 01 01 01 14 0101010101010101010101010101010101010101";
    let index = "01 0c 686b0001fffffffffffffffe 0c 19";
    let file = format!("4d41524545 56414c 00000000 {version} {index} 1000000000000000 42a5d8be");
    assert_eq!(fs::read(dir.path().join("values/1")).unwrap(), hex(&file));
}

#[test]
fn a_dead_file_is_reclaimed_before_one_that_needs_space_for_a_copy() {
    let dir = TempDir::new().unwrap();
    let values = open(dir.path());
    for revision in 1..=2 {
        put(&values, b"key", revision, 10_000);
        flush(&values);
    }
    drop(values);
    let files = open(dir.path()).files;
    files.set_used(1, 10_000, 4_000);
    assert_eq!((files.next_due(false), files.next_due(true)), (Some(1), Some(2)));
    files.set_used(2, 10_000, 0);
    assert_eq!(files.next_due(false), Some(2));
}

#[test]
fn partly_dead_files_are_rewritten_until_little_space_is_wasted() {
    let dir = TempDir::new().unwrap();
    let values = open(dir.path());
    for revision in 1..=2 {
        put(&values, b"key", revision, 100);
        flush(&values);
    }
    values.files.set_used(1, 100 << 20, 90 << 20);
    assert!(!values.files.set_used(2, 100 << 20, 80 << 20));
    assert!(values.files.set_used(2, 100 << 20, 70 << 20));
}
