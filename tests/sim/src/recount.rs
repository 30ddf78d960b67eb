//! Tests that a recount detects a tree that is missing an item counted in its state record, even though its digest
//! matches the other replicas (SM-5).

use crate::executor::Executor;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{Command, Op, Rules, SessionRef, Stamp, Txn, encode_command};
use mareedb_ipc::wire::stable::log::{EntryBody, KeyRange, LogEntry};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, LogPosition, NodeId, RandomId, ReplicaId, Revision};
use mareedb_ipc::world;
use mareedb_planted::{Fault, plant};
use mareedb_storaged::state::{Store, StoreOptions};
use std::path::Path;

fn open(dir: &Path) -> Store {
    let store = Store::open(StoreOptions {
        dir: dir.to_owned(),
        cache_bytes: 1 << 20,
        unflushed_bytes_max: 1 << 20,
        proofs_bytes: 1 << 20,
        initial_rules: Rules::default(),
    });
    let store = store.expect("failed to open the store");
    let range = KeyRange { start: Bytes::new(), end: Bytes::new(), epoch: 1 };
    let created = store.create_replica(FIRST_DATA_GROUP, ReplicaId(1), range);
    created.expect("failed to create the replica");
    store
}

fn entry(index: u64, command: &Command) -> LogEntry {
    let stamp = Stamp::at(Revision(index + 1));
    LogEntry {
        position: LogPosition { term: 1, index },
        body: EntryBody::Normal(stamp.prepend_to(&encode_command(command))),
    }
}

/// Copies a store that holds a session, an outcome and a key through a snapshot. Returns the result of recounting the
/// copy, and whether the digests match.
fn copied(planted: Option<Fault>) -> (Result<(), String>, bool) {
    plant(planted);
    let _entered = world::enter(Executor::new(1, 1));
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let first = open(&dir.path().join("first"));
    let session = RandomId(7);
    let entries = [
        entry(0, &Command::OpenSession { session, node: NodeId(1) }),
        entry(
            1,
            &Command::Write {
                origin: SessionRef { session, sequence: 1, low_water: 1 },
                epoch: 1,
                idempotency: None,
                txn: Txn { success: vec![Op::Put { key: "k".into(), value: "v".into() }], ..Txn::default() },
            },
        ),
    ];
    first.apply(FIRST_DATA_GROUP, &entries, 0).expect("failed to apply the entries");
    first.recount(FIRST_DATA_GROUP).expect("the source should pass the recount");
    let (id, meta) = first.open_snapshot(FIRST_DATA_GROUP).expect("failed to open a snapshot");
    let chunk = first.read_snapshot(id, &[], 1 << 20).expect("failed to read a snapshot chunk");
    let second = open(&dir.path().join("second"));
    second.begin_install(FIRST_DATA_GROUP, id).expect("failed to start the install");
    second.install_chunk(id, 0, &chunk).expect("failed to install the chunk");
    let installed = second.finish_install(FIRST_DATA_GROUP, id, &meta);
    installed.expect("failed to finish the install");
    let same = first.digest(FIRST_DATA_GROUP) == second.digest(FIRST_DATA_GROUP);
    let recounted = second.recount(FIRST_DATA_GROUP);
    (recounted.map_err(|error| error.to_string()), same)
}

#[test]
fn det_1_a_recount_finds_a_missing_session() {
    let (recounted, same) = copied(None);
    assert!(recounted.is_ok() && same, "{recounted:?}");
    let (recounted, same) = copied(Some(Fault::SnapshotWithoutSessions));
    assert!(same, "the digests should match despite the missing session");
    assert!(recounted.is_err());
}
