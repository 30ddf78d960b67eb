//! Tests a group in BFT mode, where commands and snapshots may come from Byzantine nodes.

use super::*;
use crate::state::keys;
use mareedb_ipc::wire::stable::command::{ClientSignature, MONOTONIC_LEVEL};
use mareedb_ipc::wire::stable::tamperlock::{CHAIN_LEVEL, Head};

/// Creates a store that has applied a block, which puts its group in BFT mode.
fn store_with_block(dir: &TempDir) -> Store {
    let store = store(dir.path());
    let block = LogEntry { position: LogPosition { term: 1, index: 1 }, body: EntryBody::Block(Bytes::new()) };
    store.apply(GROUP, &[entry(0, 1, &Command::Raise { level: CHAIN_LEVEL }), block], u64::MAX).unwrap();
    store
}

fn next_index(store: &Store) -> u64 {
    store.applied(GROUP).unwrap().last_applied.unwrap().index + 1
}

fn run(store: &Store, command: &Command) -> Outcome {
    let index = next_index(store);
    outcome(store, &entry(index, index + 1, command))
}

/// Opens a new session for a node.
fn open(store: &Store, node: u64) -> RandomId {
    let (node, id) = (NodeId(node), RandomId(u128::from(next_index(store)) << 64));
    let session = id.owned_by(node);
    assert_eq!(run(store, &Command::OpenSession { session, node }), Outcome::SessionOpen);
    session
}

/// Writes the key `k`. Each request claims the same fingerprint.
fn write_in(store: &Store, session: RandomId, key: Option<&str>, value: &[u8]) -> Outcome {
    let sequence = next_index(store);
    let idempotency = key.map(|key| IdempotencyKey { key: key.into(), fingerprint: 1 });
    let txn = Txn { success: vec![put(b"k", value)], ..Txn::default() };
    run(
        store,
        &Command::Write { origin: SessionRef { session, sequence, low_water: sequence }, epoch: 1, idempotency, txn },
    )
}

/// BFT-11
#[test]
fn idempotency_key_squatted_by_another_node_does_not_affect_the_client() {
    let dir = TempDir::new().unwrap();
    let store = store_with_block(&dir);
    // The group stays in BFT mode after a restart.
    store.flush(GROUP).unwrap();
    drop(store);
    let store = Store::open(options(dir.path())).unwrap();
    let [byzantine, one, other] = [1, 2, 3].map(|node| open(&store, node));
    write_in(&store, byzantine, Some("once"), b"squatted");
    let first = write_in(&store, one, Some("once"), b"true");
    assert_eq!(get(&store, b"k", None), Some(("true".into(), 2)));
    for session in [one, other, byzantine] {
        assert_eq!(write_in(&store, session, Some("once"), b"true"), first, "ONCE-1");
    }
    assert_eq!(get(&store, b"k", None), Some(("true".into(), 2)));
    write_in(&store, one, Some("own"), b"1");
    assert_eq!(write_in(&store, one, Some("own"), b"2"), Outcome::IdempotencyKeyReused);
}

/// BFT-14
#[test]
fn node_that_opens_many_sessions_evicts_only_its_own() {
    let dir = TempDir::new().unwrap();
    let store = store_with_block(&dir);
    let (honest, first) = (open(&store, 2), open(&store, 1));
    for _ in 0..16 {
        open(&store, 1);
    }
    assert_eq!(write_in(&store, first, None, b"1"), Outcome::SessionUnknown);
    assert!(matches!(write_in(&store, honest, None, b"2"), Outcome::Done(_)));
}

pub(super) fn root(store: &Store, snapshot: RandomId) -> Head {
    std::iter::repeat_with(|| store.hash_snapshot(snapshot).unwrap()).flatten().next().unwrap().0
}

/// BFT-6
#[test]
fn a_snapshot_is_installed_only_with_the_root_that_others_have_computed() {
    let dirs = [(); 3].map(|()| TempDir::new().unwrap());
    let (honest, byzantine, receiver) = (store_with_block(&dirs[0]), store_with_block(&dirs[1]), store(dirs[2].path()));
    let [(genuine, meta), (forged, _)] = [(&honest, b"true"), (&byzantine, b"fake")].map(|(store, value)| {
        let session = open(store, 1);
        write_in(store, session, None, b"old");
        write_in(store, session, Some("once"), value);
        store.open_sealed(GROUP).unwrap()
    });
    let install = |chunk: &SnapshotChunk, seal| {
        let install = RandomId::generate();
        receiver.begin_sealed(GROUP, install, seal).unwrap();
        receiver.install_chunk(install, 0, chunk).map(|()| install).map_err(|error| error.to_string())
    };
    let seal = root(&honest, genuine);
    // The forged snapshot is self-consistent: its digest and chain match its contents.
    let chunk = byzantine.read_snapshot(forged, &[], u32::MAX).unwrap();
    install(&chunk, root(&byzantine, forged)).unwrap();
    assert!(install(&chunk, seal).unwrap_err().contains("do not have the root"));

    let complete = honest.read_snapshot(genuine, &[], u32::MAX).unwrap();
    let mut chunk = complete.clone();
    let at = chunk.entries.partition_point(|(key, _)| &key[..] < keys::FLOOR);
    chunk.entries.insert(at, (keys::FLOOR.into(), Bytes::from_static(&[0])));
    assert!(install(&chunk, seal).unwrap_err().contains("no seal covers"));
    // The node could not be rolled back if it wrote value files at a level that the cluster has not reached.
    let mut chunk = complete.clone();
    assert_eq!(&chunk.entries[0].0[..], keys::LEVEL_RECORD);
    chunk.entries[0].1 = mareedb_ipc::wire::encode(&MONOTONIC_LEVEL).into();
    assert!(install(&chunk, seal).unwrap_err().contains("a higher format level"));
    assert_eq!(receiver.applied(GROUP).unwrap().last_applied, None);

    receiver.finish_install(GROUP, install(&complete, seal).unwrap(), &meta).unwrap();
    assert_eq!(receiver.digest(GROUP), honest.digest(GROUP));
    assert_eq!(get(&receiver, b"k", None), Some(("true".into(), 2)));
    let past = Some(Revision::from_unix_ms(4));
    assert_eq!(read_all(&honest, past).unwrap().items[0].value, "old");
    assert!(read_all(&receiver, past).is_err(), "LIN-2: a sealed snapshot contains no old versions");
}

/// BFT-14
#[test]
fn two_nodes_cannot_exhaust_the_idempotency_keys() {
    let dir = TempDir::new().unwrap();
    let store = store_with_block(&dir);
    let sessions = [1, 2, 3].map(|node| open(&store, node));
    let count_accepted = |store: &Store, session: RandomId| {
        let is_accepted =
            |_: &u32| matches!(write_in(store, session, Some(&next_index(store).to_string()), b""), Outcome::Done(_));
        (0..20).take_while(is_accepted).count()
    };
    assert_eq!(count_accepted(&store, sessions[0]), 10);
    store.flush(GROUP).unwrap();
    drop(store);
    let store = Store::open(options(dir.path())).unwrap();
    assert_eq!(sessions.map(|session| count_accepted(&store, session)), [0, 5, 3]);
    advance_time(&store, 3 * TTL_MS);
    assert_eq!(count_accepted(&store, sessions[2]), 10);
}

fn advance_time(store: &Store, ms: u64) {
    let index = next_index(store);
    outcome(store, &entry_after(index, index + 1, u32::try_from(ms).unwrap(), &Command::Tick));
}

fn write_signed(store: &Store, session: RandomId) -> Outcome {
    let sequence = next_index(store);
    let signature = Box::new(ClientSignature { public_key: [0; 32], expires_unix_ms: 0, signature: Bytes::new() });
    let txn = Txn { success: vec![put(b"k", b"signed")], ..Txn::default() };
    let origin = SessionRef { session, sequence, low_water: sequence };
    run(store, &Command::Signed { origin, epoch: 1, idempotency_key: "once".into(), txn, signature })
}

/// BFT-19
#[test]
fn a_signed_write_is_remembered_until_its_ttl_has_also_passed_on_the_wall_clock() {
    let dir = TempDir::new().unwrap();
    let store = store_with_block(&dir);
    let tick = |unix_ms, elapsed_ms: u64| {
        outcome(&store, &entry_after(next_index(&store), unix_ms, elapsed_ms.try_into().unwrap(), &Command::Tick));
    };
    let first = write_signed(&store, open(&store, 1));
    run(&store, &Command::Raise { level: MONOTONIC_LEVEL });
    // The wall clock barely advances. The short waits end before expired records are removed.
    for wait_ms in [TTL_MS + 1, 5 * TTL_MS, TTL_MS + 1] {
        tick(0, wait_ms);
        assert_eq!(write_signed(&store, open(&store, 1)), first);
    }
    tick(next_index(&store) + TTL_MS, 5 * TTL_MS);
    assert_eq!(write_signed(&store, open(&store, 1)), first, "the record should be live in its last millisecond");
    tick(2 * TTL_MS, 5 * TTL_MS);
    assert_ne!(write_signed(&store, open(&store, 1)), first, "the record should eventually expire");
}

/// BFT-11, BFT-19
#[test]
fn signed_write_ignores_key_conflicts_and_each_retry_renews_its_record() {
    let dir = TempDir::new().unwrap();
    let store = store_with_block(&dir);
    let session = open(&store, 1);
    write_in(&store, session, Some("once"), b"squatted");
    for _ in 0..3 {
        write_signed(&store, session);
        assert_eq!(get(&store, b"k", None), Some(("signed".into(), 2)));
        advance_time(&store, TTL_MS - 1);
    }
}

/// BFT-14
#[test]
fn expired_key_of_another_node_does_not_bypass_the_limit() {
    let dir = TempDir::new().unwrap();
    let store = store_with_block(&dir);
    let [byzantine, honest] = [1, 2].map(|node| open(&store, node));
    write_in(&store, honest, Some("old"), b"");
    advance_time(&store, TTL_MS + 1);
    for number in 0..10 {
        write_in(&store, byzantine, Some(&number.to_string()), b"");
    }
    assert_eq!(write_in(&store, byzantine, Some("old"), b""), Outcome::IdempotencyKeysExhausted);
}
