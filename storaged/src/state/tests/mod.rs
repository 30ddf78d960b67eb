//! Tests the store against a model, and checks that flushes, restarts, garbage collection and snapshots preserve its
//! state.

use super::*;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{
    Command, Compare, CompareOp, CompareTarget, IdempotencyKey, Op, OpResult, Outcome, Rules, SessionRef, Stamp, Txn,
    encode_command,
};
use mareedb_ipc::wire::stable::forwarded::{Query, ReadError, ReadRequest, ReadResponse};
use mareedb_ipc::wire::stable::log::{EntryBody, KeyRange, LogEntry, SnapshotChunk, SnapshotMeta};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, LogPosition, NodeId, RandomId, ReplicaId, Revision, decode};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::path::Path;
use tempfile::TempDir;

mod bft;
mod chain;
mod concurrency;
mod crash;
mod data;
mod discard;
mod elections;
mod fork;
mod format;
mod format_levels;
mod history;
mod hostile;
mod limits;
mod model;
mod quarantine;
mod retention;
mod slots;
mod snapshot_install;
mod split;
mod split_cluster;
mod split_history;
mod tree_files;
mod two_phase;
mod values;
mod verify_directory;

const GROUP: GroupId = FIRST_DATA_GROUP;
const SESSION: RandomId = RandomId(7);
const TTL_MS: u64 = 1_000;

fn options(dir: &Path) -> StoreOptions {
    StoreOptions {
        dir: dir.to_owned(),
        cache_bytes: 1 << 20,
        unflushed_bytes_max: 1 << 20,
        proofs_bytes: 1 << 20,
        initial_rules: Rules {
            history_ms: 1 << 40,
            quota_bytes: 0,
            idempotency_ttl_ms: TTL_MS,
            idempotency_keys_max: 20,
            session_ttl_ms: 1 << 40,
        },
    }
}

fn store(dir: &Path) -> Store {
    store_with_rules(dir, |_| {})
}

fn store_with_rules(dir: &Path, change: impl FnOnce(&mut Rules)) -> Store {
    let mut options = options(dir);
    change(&mut options.initial_rules);
    let store = Store::open(options).unwrap();
    store.create_replica(GROUP, ReplicaId(1), KeyRange::full()).unwrap();
    store
}

/// Reads the whole store, as of a revision.
fn read_all(store: &Store, revision: Option<Revision>) -> Result<ReadResponse, ReadError> {
    store.read(&ReadRequest {
        group: GROUP,
        epoch: 1,
        min_index: 0,
        query: Query::Range {
            start: Bytes::new(),
            end: Bytes::new(),
            limit: 1000,
            max_bytes: 1 << 20,
            revision,
            keys_only: false,
        },
    })
}

/// Returns an entry at wall-clock time `ms` that does not advance logged time.
fn entry(index: u64, ms: u64, command: &Command) -> LogEntry {
    entry_after(index, ms, 0, command)
}

/// Returns an entry at wall-clock time `ms` that advances logged time by `elapsed_ms`.
fn entry_after(index: u64, ms: u64, elapsed_ms: u32, command: &Command) -> LogEntry {
    let stamp = Stamp { revision: Revision::from_unix_ms(ms), elapsed_ms };
    LogEntry {
        position: LogPosition { term: 1, index },
        body: EntryBody::Normal(stamp.prepend_to(&encode_command(command))),
    }
}

fn open_session() -> Command {
    Command::OpenSession { session: SESSION, node: NodeId(1) }
}

fn write(sequence: u64, low_water: u64, idempotency: Option<IdempotencyKey>, txn: Txn) -> Command {
    Command::Write { origin: SessionRef { session: SESSION, sequence, low_water }, epoch: 1, idempotency, txn }
}

fn put(key: &[u8], value: &[u8]) -> Op {
    Op::Put { key: Bytes::copy_from_slice(key), value: Bytes::copy_from_slice(value) }
}

fn outcome(store: &Store, entry: &LogEntry) -> Outcome {
    let outcomes = store.apply(GROUP, std::slice::from_ref(entry), entry.position.index).unwrap();
    decode(&outcomes[0].1).unwrap()
}

fn get(store: &Store, key: &[u8], revision: Option<Revision>) -> Option<(Bytes, u64)> {
    let response = store
        .read(&ReadRequest {
            group: GROUP,
            epoch: 1,
            min_index: 0,
            query: Query::Get { key: Bytes::copy_from_slice(key), revision },
        })
        .unwrap();
    response.items.into_iter().next().map(|item| (item.value, item.version))
}

fn key(number: u8) -> Vec<u8> {
    // Zero bytes, and keys that are prefixes of other keys, exercise key escaping.
    vec![0; usize::from(number % 3) + 1].into_iter().chain([number / 3]).collect()
}

fn copy(from: &Store, to: &Store) {
    let (snapshot, meta) = from.open_snapshot(GROUP).unwrap();
    let install = RandomId::generate();
    to.begin_install(GROUP, install).unwrap();
    let mut cursor = Bytes::new();
    for number in 0.. {
        let chunk = from.read_snapshot(snapshot, &cursor, 200).unwrap();
        to.install_chunk(install, number, &chunk).unwrap();
        // A duplicate chunk has no effect.
        to.install_chunk(install, number, &chunk).unwrap();
        match chunk.next {
            Some(next) => cursor = next,
            None => break,
        }
    }
    from.close_snapshot(snapshot);
    assert_eq!(to.finish_install(GROUP, install, &meta).unwrap(), meta);
    assert_eq!(
        to.finish_install(GROUP, install, &meta).unwrap(),
        meta,
        "finishing an installation should be idempotent"
    );
}

#[test]
fn retry_returns_the_original_outcome_and_abandoned_request_is_rejected() {
    let dir = TempDir::new().unwrap();
    let store = store(dir.path());
    let txn = |value: &[u8]| Txn { success: vec![put(b"k", value)], ..Txn::default() };
    // ONCE-1
    let without_session = entry(0, 1, &write(1, 1, None, txn(b"x")));
    assert_eq!(outcome(&store, &without_session), Outcome::SessionUnknown);
    assert_eq!(outcome(&store, &entry(1, 1, &open_session())), Outcome::SessionOpen);
    let first = outcome(&store, &entry(2, 2, &write(1, 1, None, txn(b"1"))));
    assert!(matches!(first, Outcome::Done(_)));
    assert_eq!(outcome(&store, &entry(3, 3, &write(1, 1, None, txn(b"1")))), first);
    assert_eq!(get(&store, b"k", None), Some((Bytes::from_static(b"1"), 1)));
    outcome(&store, &entry(4, 4, &write(5, 5, None, txn(b"2"))));
    assert_eq!(outcome(&store, &entry(5, 5, &write(3, 3, None, txn(b"3")))), Outcome::BelowLowWater);
    assert_eq!(get(&store, b"k", None), Some((Bytes::from_static(b"2"), 2)));
}

#[test]
fn idle_session_expires_by_logged_time() {
    let dir = TempDir::new().unwrap();
    let store = store_with_rules(dir.path(), |rules| rules.session_ttl_ms = 100);
    outcome(&store, &entry(0, 1, &open_session()));
    outcome(&store, &entry(1, 2, &write(1, 1, None, Txn::default())));
    assert_eq!(outcome(&store, &entry_after(2, 50, 48, &Command::Tick)), Outcome::Ticked);
    assert!(matches!(outcome(&store, &entry_after(3, 60, 10, &write(2, 1, None, Txn::default()))), Outcome::Done(_)));
    // ONCE-1: a wall-clock jump does not expire the session.
    assert_eq!(outcome(&store, &entry(4, 1 << 40, &Command::Tick)), Outcome::Ticked);
    assert!(matches!(outcome(&store, &entry_after(5, 70, 10, &write(3, 1, None, Txn::default()))), Outcome::Done(_)));
    assert_eq!(outcome(&store, &entry_after(6, 80, 101, &Command::Tick)), Outcome::Ticked);
    assert_eq!(outcome(&store, &entry(7, 90, &write(4, 1, None, Txn::default()))), Outcome::SessionUnknown);
}

#[test]
fn entries_with_a_gap_are_rejected_and_change_nothing() {
    let dir = TempDir::new().unwrap();
    let store = store(dir.path());
    outcome(&store, &entry(0, 1, &open_session()));
    let before = store.digest(GROUP);
    // SM-3
    let error = store.apply(GROUP, &[entry(2, 2, &Command::Tick)], 0).unwrap_err();
    assert!(matches!(error, StoreError::LogGap { expected: 1, found: 2, .. }), "{error}");
    assert_eq!(store.digest(GROUP), before);
}

#[test]
fn missing_listed_tree_is_reported_as_damage() {
    let dir = TempDir::new().unwrap();
    drop(store(dir.path()));
    std::fs::remove_file(dir.path().join("tree-0").join("current")).unwrap();
    // SM-2
    assert!(matches!(Store::open(options(dir.path())), Err(StoreError::Damaged(_))));
}

#[test]
fn quota_rejects_growth_and_allows_deletes() {
    let dir = TempDir::new().unwrap();
    let store = store_with_rules(dir.path(), |rules| rules.quota_bytes = 20);
    outcome(&store, &entry(0, 1, &open_session()));
    let mut index = 0;
    let mut run = |op: Op| {
        index += 1;
        let txn = Txn { success: vec![op], ..Txn::default() };
        outcome(&store, &entry(index, 1 + index, &write(index, 1, None, txn)))
    };
    assert!(matches!(run(put(b"a", b"0123456789")), Outcome::Done(_)));
    assert_eq!(run(put(b"b", b"0123456789")), Outcome::QuotaExceeded);
    assert!(
        matches!(run(put(b"a", b"9876543210")), Outcome::Done(_)),
        "a write that does not grow the data should succeed"
    );
    assert!(matches!(run(Op::Delete { key: Bytes::from_static(b"a") }), Outcome::Done(_)));
    assert!(
        matches!(run(put(b"b", b"0123456789")), Outcome::Done(_)),
        "SM-5: writes should resume once space is freed"
    );
}

#[test]
fn wrong_replica_id_and_invalid_transfer_are_rejected() {
    let dir = TempDir::new().unwrap();
    let store = store(dir.path());
    assert!(store.create_replica(GROUP, ReplicaId(1), KeyRange::full()).is_ok());
    // RAFT-5
    assert!(store.create_replica(GROUP, ReplicaId(2), KeyRange::full()).is_err());
    let install = RandomId::generate();
    let chunk = SnapshotChunk::default();
    assert!(store.install_chunk(install, 0, &chunk).is_err(), "the transfer was not started");
    store.begin_install(GROUP, install).unwrap();
    assert!(store.install_chunk(install, 1, &chunk).is_err(), "the first chunk is missing");
    let meta = SnapshotMeta { last_applied: Some(LogPosition { term: 1, index: 9 }), membership: None };
    assert!(
        store.finish_install(GROUP, install, &meta).is_err(),
        "the received state does not match the snapshot metadata"
    );
    assert_eq!(store.applied(GROUP).unwrap().last_applied, None);
}

/// The engine also assigns sequence numbers to its file lists. A read uses the list that matches its pinned sequence
/// number.
#[test]
fn applied_writes_stay_visible_across_flushes_and_compactions() {
    let dir = TempDir::new().unwrap();
    let store = store(dir.path());
    outcome(&store, &entry(0, 1, &open_session()));
    for index in 1..60u64 {
        let txn = Txn { success: vec![put(b"k", &index.to_be_bytes())], ..Txn::default() };
        outcome(&store, &entry(index, index, &write(index, index, None, txn)));
        store.flush(GROUP).unwrap();
        store.maintain().unwrap();
        store.maintain().unwrap();
        let found = get(&store, b"k", None);
        assert_eq!(found, Some((Bytes::copy_from_slice(&index.to_be_bytes()), index)), "SM-4");
    }
}

#[test]
fn a_full_disk_delays_a_drop_and_leaves_nothing_of_a_new_replica() {
    let dir = TempDir::new().unwrap();
    let store = store(dir.path());
    let (tree, next) = (store.replica(GROUP).unwrap().tree().dir().to_owned(), dir.path().join("manifest.new"));
    std::os::unix::fs::symlink("/dev/full", &next).unwrap();
    store.drop_replica(GROUP, ReplicaId(1)).unwrap();
    let create = || store.create_replica(GROUP, ReplicaId(2), KeyRange::full());
    assert!(matches!(create(), Err(StoreError::Io(_))));
    store.maintain().unwrap();
    assert!(store.replicas().is_empty() && tree.exists(), "the tree must remain while the manifest on disk lists it");
    std::fs::remove_file(next).unwrap();
    store.maintain().unwrap();
    assert!(!tree.exists());
    create().unwrap();
    drop(store);
    assert!(Store::open(options(dir.path())).unwrap().has(GROUP, ReplicaId(2)));
}

#[test]
fn a_dropped_replica_is_gone_and_another_one_can_be_created() {
    let dir = TempDir::new().unwrap();
    let store = store(dir.path());
    outcome(&store, &entry(0, 1, &open_session()));
    store.flush(GROUP).unwrap();
    store.drop_replica(GROUP, ReplicaId(2)).unwrap();
    assert!(store.has(GROUP, ReplicaId(1)), "dropping a different replica id should have no effect");
    store.begin_install(GROUP, RandomId(3)).unwrap();
    let (_, meta) = store.open_snapshot(GROUP).unwrap();
    store.drop_replica(GROUP, ReplicaId(1)).unwrap();
    assert_eq!(store.replicas(), []);
    // The log record of an installation may arrive after the replica was dropped.
    store.snapshot_logged(GROUP, &meta).unwrap();
    store.drop_idle(std::time::Duration::ZERO);
    store.maintain().unwrap();
    let trees = || {
        let entries = std::fs::read_dir(dir.path()).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name());
        names.filter(|name| name.to_string_lossy().starts_with("tree-")).count()
    };
    assert_eq!(trees(), 0);
    let create = |store: &Store| store.create_replica(GROUP, ReplicaId(2), KeyRange::full());
    create(&store).unwrap();
    drop(store);
    let store = Store::open(options(dir.path())).unwrap();
    create(&store).unwrap();
    assert_eq!(store.applied(GROUP).unwrap().last_applied, None);
    assert_eq!(trees(), 1);
}
