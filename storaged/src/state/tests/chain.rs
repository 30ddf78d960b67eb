//! Tests that chains and seals are identical on all replicas, and that proofs verify even after pruning.

use super::*;
use mareedb_ipc::wire::stable::tamperlock::{CHAIN_LEVEL, Head};
use mareedb_ipc::wire::tamperlock::{ChainError, ChainQuery, ChainQueryResponse};
use mareedb_trust::hash::{EMPTY, leaf_hash};
use mareedb_trust::leaf::{Kind, LEAF_BYTES, Leaf, Write, writes_root};
use mareedb_trust::merkle::{verify_consistency, verify_inclusion};
use std::ops::Range;

/// The log index of leaf 0.
const FIRST: u64 = 2;

fn puts(ops: Vec<Op>) -> Txn {
    Txn { success: ops, ..Txn::default() }
}

fn write_entry(index: u64, txn: Txn) -> LogEntry {
    entry(index, index + 1, &write(index, index, None, txn))
}

/// Returns entries of a log that opens a session, puts a key, raises the format level, and then puts one key per entry.
pub(super) fn log(indexes: Range<u64>) -> Vec<LogEntry> {
    let at = |index: u64| match index {
        0 => entry(0, 1, &open_session()),
        FIRST => entry(FIRST, 3, &Command::Raise { level: CHAIN_LEVEL }),
        _ => {
            let key = (index % 50).to_be_bytes();
            // Every third value is large.
            let value = index.to_be_bytes().repeat(if index.is_multiple_of(3) { 3 } else { 1 });
            write_entry(index, puts(vec![put(&key, &value)]))
        }
    };
    indexes.map(at).collect()
}

pub(super) fn head(store: &Store) -> Head {
    store.chain_status(GROUP, None).unwrap().chain.unwrap().head
}

fn head_at(store: &Store, size: u64) -> Result<Head, ChainError> {
    match store.query_chain(GROUP, ChainQuery::Head { size })? {
        ChainQueryResponse::Head(head) => Ok(head),
        other => panic!("{other:?}"),
    }
}

/// Returns the leaf of a revision after verifying its inclusion proof.
fn verified_leaf(store: &Store, revision: Revision) -> Result<Leaf, ChainError> {
    let ChainQueryResponse::Found(leaf) = store.query_chain(GROUP, ChainQuery::Find { revision })? else {
        panic!("expected a leaf");
    };
    let Head { size, root } = head(store);
    let response = store.query_chain(GROUP, ChainQuery::Inclusion { leaf, size })?;
    let ChainQueryResponse::Inclusion(proof) = response else {
        panic!("{response:?}");
    };
    let hash = leaf_hash(&proof.data);
    verify_inclusion((leaf, &hash), (size, &root), &proof.path).unwrap();
    Ok(Leaf::decode(&proof.data).unwrap())
}

fn check_consistent(store: &Store, old: Head) -> Result<(), ChainError> {
    let new = head(store);
    let (from, to) = (old.size, new.size);
    let response = store.query_chain(GROUP, ChainQuery::Consistency { from, to })?;
    let ChainQueryResponse::Consistency { path, .. } = response else {
        panic!("{response:?}");
    };
    verify_consistency((from, &old.root), (to, &new.root), &path).unwrap();
    Ok(())
}

/// Applies a seal as the next entry, and computes it.
pub(super) fn seal(store: &Store) -> Option<Head> {
    let index = store.applied(GROUP).unwrap().last_applied.unwrap().index + 1;
    let size = index + 1 - FIRST;
    let sealed = outcome(store, &entry(index, index + 1, &Command::Seal));
    assert_eq!(sealed, Outcome::Sealed { size });
    computed_seal(store)
}

fn computed_seal(store: &Store) -> Option<Head> {
    assert!(store.chain_status(GROUP, None).unwrap().is_sealing);
    while store.compute_seals().unwrap() {}
    let status = store.chain_status(GROUP, None).unwrap();
    assert!(!status.is_sealing);
    status.integrity.seal
}

/// TL-1
#[test]
fn chain_is_identical_across_batches_restarts_and_snapshots() {
    let dirs = [(); 3].map(|()| TempDir::new().unwrap());
    let [batched, mut restarts, copied] = dirs.each_ref().map(|dir| store(dir.path()));
    batched.apply(GROUP, &log(0..2), u64::MAX).unwrap();
    assert_eq!(head_at(&batched, 0), Err(ChainError::Off));
    let early = entry(2, 3, &Command::Seal);
    batched.apply(GROUP, &log(0..900), u64::MAX).unwrap();
    assert_eq!(outcome(&batched, &early), Outcome::Unsupported);
    // Some restarts fall exactly on tile boundaries.
    for end in [1, 3, 257, 258, 259, 514, 700, 900] {
        restarts.apply(GROUP, &log(0..end), u64::MAX).unwrap();
        restarts.flush(GROUP).unwrap();
        // These entries are not flushed, so the restart loses them.
        restarts.apply(GROUP, &log(0..900), u64::MAX).unwrap();
        drop(restarts);
        restarts = Store::open(options(dirs[1].path())).unwrap();
        if end > FIRST {
            assert_eq!(Ok(head(&restarts)), head_at(&batched, end - FIRST));
            check_consistent(&batched, head(&restarts)).unwrap();
        }
        if end == 700 {
            copy(&restarts, &copied);
        }
    }
    copied.apply(GROUP, &log(700..900), u64::MAX).unwrap();
    for other in [&restarts, &copied] {
        assert_eq!(other.digest(GROUP), batched.digest(GROUP));
        assert_eq!(head_at(other, 300), head_at(&batched, 300));
    }
    let is_unconfirmed = |it: &Store| it.chain_status(GROUP, None).unwrap().integrity.is_unconfirmed;
    assert!(is_unconfirmed(&copied) && !is_unconfirmed(&restarts), "TL-3");
}

#[test]
fn leaf_covers_exactly_the_writes_of_its_entry() {
    let dir = TempDir::new().unwrap();
    let store = store(dir.path());
    store.apply(GROUP, &log(0..3), u64::MAX).unwrap();
    let (key, absent) = (Bytes::from(1_u64.to_be_bytes().to_vec()), Bytes::from("no"));
    let ops = vec![
        put(b"z", b"1"),
        Op::Delete { key: absent },
        Op::Get { key: key.clone() },
        Op::Delete { key: key.clone() },
    ];
    let first = write_entry(3, puts(ops));
    let retry = LogEntry { position: LogPosition { term: 1, index: 4 }, ..first.clone() };
    let twice = write_entry(5, puts(vec![put(b"k", b"1"), put(b"k", b"2")]));
    store.apply(GROUP, &[first, retry, twice], 0).unwrap();
    let deleted = Write { key: &key, value: None };
    let created = Write { key: b"z", value: Some(b"1") };
    let at = Revision::from_unix_ms;
    let leaf = verified_leaf(&store, at(4)).unwrap();
    assert_eq!((leaf.kind, leaf.revision), (Kind::Write, at(4).0));
    assert_eq!(leaf.writes, writes_root([deleted, created]));
    for no_op in [at(4).next(), at(6)] {
        assert_eq!(verified_leaf(&store, no_op).unwrap().writes, EMPTY);
    }
    let since = at(3);
    assert_eq!(verified_leaf(&store, at(2)), Err(ChainError::BeforeChain { since }));
    for other in [since, at(5)] {
        assert_eq!(verified_leaf(&store, other), Err(ChainError::NoSuchWrite));
    }
    assert_eq!(verified_leaf(&store, at(7)), Err(ChainError::NotReached { size: 4 }));
}

#[test]
fn whole_tiles_stay_provable_when_their_leaves_are_pruned() {
    let dirs = [(); 2].map(|()| TempDir::new().unwrap());
    let open = |dir: &TempDir| {
        let options = StoreOptions { proofs_bytes: 2 * 256 * LEAF_BYTES as u64, ..options(dir.path()) };
        let store = Store::open(options).unwrap();
        let range = KeyRange::full();
        store.create_replica(GROUP, ReplicaId(1), range).unwrap();
        store
    };
    let [store, copied] = dirs.each_ref().map(open);
    // Add enough leaves to complete a level-2 hash.
    let ticks = (1000..66_000).map(|index| entry(index, index + 1, &Command::Tick));
    let entries: Vec<LogEntry> = log(0..1000).into_iter().chain(ticks).collect();
    store.apply(GROUP, &entries, u64::MAX).unwrap();
    store.apply(GROUP, &log(66_000..66_100), u64::MAX).unwrap();
    let (whole, within) = (head_at(&store, 512).unwrap(), head_at(&store, 513).unwrap());
    verified_leaf(&store, Revision::from_unix_ms(600)).unwrap();
    store.maintain().unwrap();
    copy(&store, &copied);
    store.flush(GROUP).unwrap();
    drop(store);
    for store in [open(&dirs[0]), copied] {
        let pruned = ChainError::Pruned { oldest: 256 * 256 };
        check_consistent(&store, whole).unwrap();
        assert_eq!(check_consistent(&store, within), Err(pruned.clone()));
        assert_eq!(verified_leaf(&store, Revision::from_unix_ms(600)), Err(pruned));
        verified_leaf(&store, Revision::from_unix_ms(66_050)).unwrap();
        let tile = |level, tile, width| match store.query_chain(GROUP, ChainQuery::Hashes { level, tile, width }) {
            Ok(ChainQueryResponse::Tile(bytes)) => Some(bytes),
            _ => None,
        };
        let root = head_at(&store, 1 << 16).unwrap().root;
        assert_eq!(tile(2, 0, 1).unwrap(), root[..]);
        assert_eq!(tile(1, 1, 2).unwrap().len(), 64);
        for (level, number, width) in [(1, 1, 3), (0, 0, 1), (9, 0, 1), (1, u64::MAX, 1), (1, 0, 0)] {
            assert_eq!(tile(level, number, width), None);
        }
    }
}

/// TL-1
#[test]
fn snapshot_with_a_modified_leaf_or_missing_hash_is_rejected() {
    let dirs = [(); 2].map(|()| TempDir::new().unwrap());
    let [from, to] = dirs.each_ref().map(|dir| store(dir.path()));
    from.apply(GROUP, &log(0..600), u64::MAX).unwrap();
    let (id, _) = from.open_snapshot(GROUP).unwrap();
    let whole = from.read_snapshot(id, &[], u32::MAX).unwrap();
    let is_accepted = |chunk: &SnapshotChunk| {
        let install = RandomId::generate();
        to.begin_install(GROUP, install).unwrap();
        to.install_chunk(install, 0, chunk).is_ok()
    };
    assert!(is_accepted(&whole));
    let chain_entries = (0..whole.entries.len()).filter(|at| whole.entries[*at].0[0] == b't');
    assert_eq!(chain_entries.clone().count(), 5);
    for at in chain_entries {
        let mut chunk = whole.clone();
        let mut value = chunk.entries[at].1.to_vec();
        value[20] ^= 1;
        chunk.entries[at].1 = value.into();
        assert!(!is_accepted(&chunk), "{:?}", chunk.entries[at].0);
        let (key, _) = chunk.entries.remove(at);
        assert_eq!(is_accepted(&chunk), key == keys::tile(0, 0), "only the first tile may be pruned: {key:?}");
    }
}

#[test]
fn seal_covers_the_state_right_after_its_entry() {
    let dirs = [(); 3].map(|()| TempDir::new().unwrap());
    let [stops, continues, other] = dirs.each_ref().map(|dir| store(dir.path()));
    stops.apply(GROUP, &log(0..300), u64::MAX).unwrap();
    let sealed = seal(&stops).unwrap();
    assert_eq!(sealed.size, 301 - FIRST);
    let mut entries = log(0..400);
    entries[300] = entry(300, 301, &Command::Seal);
    continues.apply(GROUP, &entries, u64::MAX).unwrap();
    assert!(continues.compute_seals().unwrap(), "computing the seal should take several steps");
    continues.flush(GROUP).unwrap();
    continues.maintain().unwrap();
    assert_eq!(computed_seal(&continues), Some(sealed));
    // Writes that predate the chain appear in no leaf.
    entries[1] = write_entry(1, puts(vec![put(b"another key", b"")]));
    other.apply(GROUP, &entries[..300], u64::MAX).unwrap();
    assert_ne!(seal(&other).unwrap().root, sealed.root);
    assert_eq!(head(&other), head(&stops));
    drop(stops);
    let status = store(dirs[0].path()).chain_status(GROUP, None).unwrap();
    assert_eq!(status.integrity.seal, Some(sealed), "the seal should be durable");
}
