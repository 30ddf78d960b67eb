//! Tests that invalid snapshots are rejected with an error and leave the state unchanged.

use super::*;
use crate::state::keys;
use crate::state::records::{StateRecord, Version, digest};

pub(super) fn source() -> (TempDir, Store) {
    let dir = TempDir::new().unwrap();
    let store = store(dir.path());
    outcome(&store, &entry(0, 1, &open_session()));
    for index in 1..12u64 {
        let idempotency = (index < 4).then(|| IdempotencyKey { key: format!("key-{index}"), fingerprint: 1 });
        let txn = Txn { success: vec![put(&[b'k', u8::try_from(index % 5).unwrap()], b"value")], ..Txn::default() };
        outcome(&store, &entry(index, index, &write(index, 1, idempotency, txn)));
    }
    (dir, store)
}

pub(super) fn snapshot(store: &Store) -> (Vec<(Bytes, Bytes)>, SnapshotMeta) {
    let (id, meta) = store.open_snapshot(GROUP).unwrap();
    let chunk = store.read_snapshot(id, &[], u32::MAX).unwrap();
    assert_eq!(chunk.next, None);
    store.close_snapshot(id);
    (chunk.entries, meta)
}

fn install(target: &Store, entries: &[(Bytes, Bytes)], meta: &SnapshotMeta) -> Result<(), StoreError> {
    let id = RandomId::generate();
    target.begin_install(GROUP, id)?;
    let chunk = SnapshotChunk { entries: entries.to_vec(), next: None };
    target.install_chunk(id, 0, &chunk)?;
    target.finish_install(GROUP, id, meta).map(drop)
}

#[test]
fn incomplete_or_modified_snapshot_is_rejected() {
    let (_from, source) = source();
    let (entries, meta) = snapshot(&source);
    let dir = TempDir::new().unwrap();
    let target = store(dir.path());
    let before = target.digest(GROUP);
    let assert_rejected = |entries: &[(Bytes, Bytes)], description: &str| {
        let error = install(&target, entries, &meta).expect_err(description);
        assert!(matches!(error, StoreError::Rejected(_)), "{description}: {error}");
        assert_eq!(target.digest(GROUP), before, "{description}");
    };
    for at in 0..entries.len() {
        let name = String::from_utf8_lossy(&entries[at].0).into_owned();
        if is_checked(&entries[at].0) {
            let mut incomplete = entries.clone();
            incomplete.remove(at);
            assert_rejected(&incomplete, &format!("without {name}"));
        }
        let mut twice = entries.clone();
        twice.insert(at, entries[at].clone());
        assert_rejected(&twice, &format!("{name} twice"));
        let mut longer = entries.clone();
        // One byte would be a valid signature expiry in an empty `e` pair.
        longer[at].1 = [&entries[at].1[..], b"xx"].concat().into();
        assert_rejected(&longer, &format!("{name} with trailing bytes"));
    }
    let mut swapped = entries.clone();
    swapped.swap(0, 1);
    assert_rejected(&swapped, "out of order");
    for (key, value) in [
        (Bytes::new(), Bytes::new()),
        (Bytes::from_static(b"x"), Bytes::new()),
        (Bytes::from(vec![b'd'; 70_000]), entries[0].1.clone()),
        (Bytes::from_static(b"s-other"), Bytes::new()),
        (Bytes::from_static(b"d\xff"), entries[0].1.clone()),
    ] {
        let mut more = entries.clone();
        more.push((key.clone(), value));
        more.sort();
        assert_rejected(&more, &format!("with {key:?}"));
    }
    install(&target, &entries, &meta).unwrap();
    assert_eq!(target.digest(GROUP), source.digest(GROUP), "DET-1");
}

fn is_checked(key: &[u8]) -> bool {
    matches!(key[0], b'd' | b'i' | b'o' | b'r' | b's')
}

#[test]
fn snapshot_with_keys_outside_the_range_is_rejected() {
    let (_from, source) = source();
    let (entries, meta) = snapshot(&source);
    let dir = TempDir::new().unwrap();
    let target = Store::open(options(dir.path())).unwrap();
    let range = KeyRange { start: Bytes::from_static(b"m"), end: Bytes::new(), epoch: 1 };
    target.create_replica(GROUP, ReplicaId(1), range).unwrap();
    assert!(install(&target, &entries, &meta).is_err());
}

/// Modifies a snapshot's state record and updates its checksum.
pub(super) fn change_state(entries: &mut [(Bytes, Bytes)], change: impl FnOnce(&mut StateRecord)) {
    let pair = entries.iter_mut().find(|(key, _)| key[..] == *keys::STATE_RECORD).unwrap();
    let mut state = StateRecord::decode(&pair.1).unwrap();
    change(&mut state);
    pair.1 = state.encode().into();
}

#[test]
fn snapshot_with_exhausted_counters_is_rejected() {
    let (_from, source) = source();
    let (entries, meta) = snapshot(&source);
    let dir = TempDir::new().unwrap();
    let target = store(dir.path());
    let mut last = entries.clone();
    let mut end = meta.clone();
    end.last_applied = Some(LogPosition { term: 1, index: u64::MAX });
    change_state(&mut last, |state| state.meta = end.clone());
    let rejected = install(&target, &last, &end);
    assert!(matches!(rejected, Err(StoreError::Rejected(_))), "{rejected:?}");
    // A key with the highest version number, which could not be written again.
    let mut max_version = entries.clone();
    let pair = max_version.iter_mut().find(|(key, _)| key[0] == b'd').unwrap();
    let mut version = Version::decode(&pair.1).unwrap();
    version.version = u64::MAX;
    let old = digest::pair_hash(&pair.0, &pair.1);
    pair.1 = mareedb_ipc::wire::encode(&version).into();
    let new = digest::pair_hash(&pair.0, &pair.1);
    change_state(&mut max_version, |state| {
        state.digest = state.digest.wrapping_sub(old).wrapping_add(new);
    });
    let rejected = install(&target, &max_version, &meta);
    assert!(matches!(rejected, Err(StoreError::Rejected(_))), "{rejected:?}");
    install(&target, &entries, &meta).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn random_corruption_is_rejected_without_a_panic(
        flips in prop::collection::vec((any::<prop::sample::Index>(), any::<bool>(), any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let (_from, source) = source();
        let (mut entries, meta) = snapshot(&source);
        let original = entries.clone();
        for (at, in_key, offset, byte) in flips {
            let pair = at.get(&entries).clone();
            let part = if in_key { &pair.0 } else { &pair.1 };
            if part.is_empty() {
                continue;
            }
            let mut bytes = part.to_vec();
            *offset.get_mut(&mut bytes) = byte;
            let slot = entries.iter_mut().find(|(key, _)| *key == pair.0).unwrap();
            if in_key { slot.0 = bytes.into() } else { slot.1 = bytes.into() }
        }
        let dir = TempDir::new().unwrap();
        let target = store(dir.path());
        let counted = |entries: &[(Bytes, Bytes)]| -> Vec<(Bytes, Bytes)> {
            entries.iter().filter(|(key, _)| key.first().is_some_and(|_| is_checked(key))).cloned().collect()
        };
        match install(&target, &entries, &meta) {
            // The digest covers everything except history and expiry keys.
            Ok(()) => prop_assert_eq!(counted(&entries), counted(&original)),
            Err(error) => prop_assert!(matches!(error, StoreError::Rejected(_) | StoreError::Damaged(_)), "{}", error),
        }
    }
}
