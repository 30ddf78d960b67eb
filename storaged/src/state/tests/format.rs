//! Pins the encoding of tree values and snapshots, as written and read by every version since 5eb6252.

use super::super::chain::Chain;
use super::*;
use crate::state::records::{
    Extension, IdempotencyRecord, Lease, LeaseMarks, Partitioning, Restore, Retained, Session, Splitting, StateRecord,
    Version, read,
};
use mareedb_ipc::testing::hex;
use mareedb_ipc::wire::encode;
use mareedb_ipc::wire::stable::command::{Cause, LEVEL, WATCH_LEVEL};
use mareedb_ipc::wire::stable::expiry::{Expiry, KeyLifetime};
use mareedb_ipc::wire::stable::tamperlock::SealMark;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Debug;

fn assert_encoding<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: &T, bytes: &str) {
    let bytes = hex(bytes);
    assert_eq!(encode(value), bytes, "{value:?}");
    assert_eq!(read::<T>(&bytes).unwrap(), *value);
}

#[test]
fn value_encodings_are_stable() {
    let mut version = Version {
        create: Revision(300),
        modified: Revision(301),
        version: 2,
        value: Some(Bytes::from_static(b"v")),
        expiry: Some(Box::new(Expiry { lease: 4, due_ms: 5, unix_ms: 6, on_expiry: None })),
        user: String::new(),
    };
    let assert_version = |version: &Version, bytes| {
        let bytes = Bytes::from(hex(bytes));
        assert_eq!(version.encode(), bytes);
        assert_eq!(Version::decode(&bytes).unwrap(), *version);
    };
    assert_version(&version, "ac02 ad02 02 01 0176  01 04 05 06 00  00");
    (version.expiry, version.user) = (None, "a".into());
    assert_version(&version, "ac02 ad02 02 01 0176  00 0161");
    version.user.clear();
    assert_version(&version, "ac02 ad02 02 01 0176");
    version.value = None;
    assert_version(&version, "ac02 ad02 02 00");
    let lease = Lease {
        ttl_ms: 300,
        due_ms: 4,
        unix_ms: 5,
        check_ms: 6,
        has_expired: Some(false),
        user: String::new(),
        sharing: None,
    };
    assert_encoding(&lease, "ac02 04 05 06 01 00 00");
    use crate::state::records::{Adopters, Sharing};
    let adopters = Adopters(vec![("a".into(), Bytes::new())]);
    let ending = mareedb_ipc::wire::stable::shared_lease::Ending::Expired;
    for (sharing, bytes) in [
        (Sharing::Live(Revision(7), Adopters::default()), "00 07 00"),
        (Sharing::Ending(Revision(7), adopters, ending), "01 07 01 0161 00 00"),
        (Sharing::Closed(Revision(7)), "02 07"),
        (Sharing::Ended(Revision(7)), "03 07"),
        (Sharing::Committed(Revision(7)), "04 07"),
    ] {
        let shared = Lease { sharing: Some(sharing), ..lease.clone() };
        assert_encoding(&shared, &format!("ac02 04 05 06 01 00 00 01 {bytes}"));
    }
    assert_encoding(&crate::state::records::ExpiryTarget { sources: 2, changed_at: Revision(7) }, "02 07");
    let outcome = Bytes::from_static(b"o");
    let idempotent = IdempotencyRecord { fingerprint: 300, at: 4, outcome, sequence: None };
    assert_encoding(&idempotent, "ac02 04 016f");
    assert_encoding(&IdempotencyRecord { sequence: Some(5), ..idempotent }, "ac02 04 016f 01 05");
    let session = Session { node: NodeId(3), low_water: 4, used: 5 };
    assert_encoding(&session, "03 04 05");
}

#[test]
fn state_record_encoding_is_stable() {
    let at = |index| LogPosition { term: 2, index };
    let mut state = StateRecord {
        etcd: None,
        is_bft: false,
        keys_by_node: BTreeMap::new(),
        meta: SnapshotMeta { last_applied: Some(at(9)), membership: Some((at(3), Bytes::from_static(b"m"))) },
        clock: Revision(5),
        logged_ms: 6,
        data_bytes: 7,
        idempotency_keys: 1,
        expired: 0,
        next_expiry: 10,
        digest: 11,
        rules: Rules {
            quota_bytes: 0,
            idempotency_keys_max: 1,
            idempotency_ttl_ms: 2,
            session_ttl_ms: 3,
            history_ms: 4,
        },
        oldest: Revision(0),
        marks: vec![(6, Revision(4))],
        elected_term: 2,
        elections: 1,
        level: 0,
        chain: None,
        extension: Extension::default(),
        partition: Default::default(),
        holds: Default::default(),
    };
    let bytes = hex("04 85038a8e  01 02 09  01 02 03 016d  05 06 07 01 00 0a 0b  00 01 02 03 04  00  01 06 04  02 01");
    assert_eq!(state.encode(), bytes);
    assert_eq!(StateRecord::decode(&bytes).unwrap(), state);
    // The format of release 0.2.0.
    state.level = 1;
    let mut bytes =
        hex("05 00000000  01 02 09  01 02 03 016d  05 06 07 01 00 0a 0b  00 01 02 03 04  00  01 06 04  02 01  01");
    let sum = crc32c::crc32c(&bytes[5..]);
    bytes[1..5].copy_from_slice(&sum.to_le_bytes());
    assert_eq!(state.encode(), bytes);
    assert_eq!(StateRecord::decode(&bytes).unwrap(), state);
    // Level 2, with a chain of two leaves and a seal.
    state.level = 2;
    assert!(StateRecord::decode(&state.encode()).is_err(), "TL-1");
    let mut chain = Chain::begin(8, Revision(4));
    chain.tree.push_subtree(1, [0xaa; 32], |_, _| {});
    chain.seal = Some(SealMark { size: 2, revision: Revision(5), previous: 0 });
    state.chain = Some(chain);
    bytes.pop();
    bytes.extend(hex(&format!("02  08 04  02 01 {}  01 02 05 00", "aa".repeat(32))));
    let sum = crc32c::crc32c(&bytes[5..]);
    bytes[0] = 6;
    bytes[1..5].copy_from_slice(&sum.to_le_bytes());
    assert_eq!(state.encode(), bytes);
    assert_eq!(StateRecord::decode(&bytes).unwrap(), state);
    // Level 3, in BFT mode.
    (state.level, state.is_bft) = (3, true);
    state.keys_by_node.insert(NodeId(7), 1);
    let retained = Retained {
        prefix: Bytes::from_static(b"p"),
        history_ms: 300,
        id: Revision(2),
        oldest: Revision(3),
        marks: vec![(5, Revision(4))],
    };
    state.extension = Extension {
        changes_since: Revision(2),
        is_written: true,
        clock_ms: 3,
        due_pairs: 4,
        due_ms: 5,
        leases: 6,
        retained: vec![retained],
        restore: Some(Restore { backup: 8, records: 9, is_complete: true }),
    };
    let mut bytes = hex(&format!(
        "08 00000000  01 02 09  01 02 03 016d  05 06 07 01 00 0a 0b  00 01 02 03 04  00  01 06 04  02 01  \
         03  08 04  02 01 {}  01 02 05 00  01  01 07 01  02 01 03 04 05 06  01 0170 ac02 02 03 01 05 04  01 08 09 01",
        "aa".repeat(32)
    ));
    let sum = crc32c::crc32c(&bytes[5..]);
    bytes[1..5].copy_from_slice(&sum.to_le_bytes());
    assert_eq!(state.encode(), bytes);
    assert_eq!(StateRecord::decode(&bytes).unwrap(), state);
    // Level 4, in the middle of a split.
    let range =
        |start: &'static str, end: &'static str, epoch| KeyRange { start: start.into(), end: end.into(), epoch };
    state.level = 4;
    state.partition = Partitioning {
        range: Some(range("a", "m", 2)),
        last_split: Some((GroupId(2), None)),
        splitting: Some(Splitting {
            child: GroupId(2),
            range: range("m", "", 1),
            members: "x".into(),
            child_record: "f".into(),
        }),
        sweep_from: Some(Bytes::new()),
        has_on_expiry: true,
        since: Revision(7),
        has_abandoned_restore: true,
        lease_marks: LeaseMarks::default(),
        retained_as_of: Revision(0),
    };
    const LEVEL_AT: usize = 31;
    (bytes[0], bytes[LEVEL_AT]) = (9, 4);
    bytes.extend(hex("01 0161 016d 02  01 02 00  01 02 016d 00 01 0178 0166  01 00  01 07  01"));
    let sum = crc32c::crc32c(&bytes[5..]);
    bytes[1..5].copy_from_slice(&sum.to_le_bytes());
    assert_eq!(state.encode(), bytes);
    assert_eq!(StateRecord::decode(&bytes).unwrap(), state);

    let mut marked = StateRecord { level: 5, ..state.clone() };
    let unmarked = marked.encode();
    marked.partition.lease_marks = LeaseMarks {
        recoveries: vec![Revision(2), Revision(3)],
        resumed_at: Some(Revision(4)),
        unindexed_max: 1,
        unswept_from: 5,
    };
    assert_eq!(marked.encode()[5..], [&unmarked[5..], &hex("02 02 03  01 04  01  05")[..]].concat());
    assert_eq!(StateRecord::decode(&marked.encode()).unwrap(), marked);
    (marked.partition.lease_marks, marked.partition.retained_as_of) = (LeaseMarks::default(), Revision(6));
    assert_eq!(marked.encode()[5..], [&unmarked[5..], &hex("00 00 00 00  06")[..]].concat());
    assert_eq!(StateRecord::decode(&marked.encode()).unwrap(), marked);

    let compacted = Some(Revision(1));
    state.etcd = Some(crate::state::records::EtcdState { hybrid: Revision(300), compacted, ..Default::default() });
    let body = [hex("ac02 0101"), bytes].concat();
    let bytes = [&[10][..], &crc32c::crc32c(&body).to_le_bytes(), &body].concat();
    assert_eq!(state.encode(), bytes);
    assert_eq!(StateRecord::decode(&bytes).unwrap(), state);

    state.etcd.as_mut().unwrap().resumed_ms = 7;
    let body = [&body[..4], &[7], &body[4..]].concat();
    let bytes = [&[11][..], &crc32c::crc32c(&body).to_le_bytes(), &body].concat();
    assert_eq!(state.encode(), bytes);
    assert_eq!(StateRecord::decode(&bytes).unwrap(), state);

    state.etcd.as_mut().unwrap().imported = crate::state::records::ImportedKeys { count: 2, checksum: 300 };
    let body = [&body[..5], &hex("02 ac02")[..], &body[5..]].concat();
    let bytes = [&[12][..], &crc32c::crc32c(&body).to_le_bytes(), &body].concat();
    assert_eq!(state.encode(), bytes);
    assert_eq!(StateRecord::decode(&bytes).unwrap(), state);
}

#[test]
fn state_from_a_newer_version_is_not_reported_as_damage() {
    let mut state = StateRecord::initial(&Rules::default());
    let decoded = |state: &StateRecord| StateRecord::decode(&state.encode());
    state.level = 1;
    assert_eq!(decoded(&state).unwrap(), state);
    state.level = LEVEL + 1;
    state.chain = Some(Chain::begin(0, Revision(0)));
    assert!(matches!(decoded(&state), Err(StoreError::Newer(_))));
    let mut bytes = state.encode();
    bytes[0] = 13;
    assert!(matches!(StateRecord::decode(&bytes), Err(StoreError::Newer(_))));
    bytes[0] = 3;
    assert!(matches!(StateRecord::decode(&bytes), Err(StoreError::Damaged(_))));
}

/// Covers each kind of record: key versions, a session with an outcome, an idempotency key and an election.
#[test]
fn snapshot_encoding_is_stable() {
    let dir = TempDir::new().unwrap();
    let store = store(dir.path());
    let lead = Command::Lead { node: NodeId(3), cause: Cause::NoLeader, rules: options(dir.path()).initial_rules };
    let txn = |value: &[u8]| Txn { success: vec![put(b"k", value)], ..Txn::default() };
    let idempotency = IdempotencyKey { key: "i".to_owned(), fingerprint: 5 };
    outcome(&store, &entry(0, 1, &open_session()));
    outcome(&store, &entry(1, 2, &lead));
    outcome(&store, &entry(2, 3, &write(1, 1, None, txn(b"1"))));
    outcome(&store, &entry(3, 4, &write(2, 2, Some(idempotency), txn(b"2"))));
    let (id, _) = store.open_snapshot(GROUP).unwrap();
    let chunk = store.read_snapshot(id, &[], u32::MAX).unwrap();
    let [mut pairs, mut expected] = [Vec::new(), Vec::new()];
    for (key, value) in &chunk.entries {
        pairs.push((key.to_vec(), value.to_vec()));
    }
    for (prefix, key, value) in [
        ("d", "6b", "808030 808040 02 01 0132"),
        ("e", "0000000000000000 69", ""),
        ("g", "0000000000100000 68 6b 0001 fffffffffff3ffff", ""),
        ("h", "6b 0001 fffffffffff3ffff", "808030 808030 01 01 0131"),
        ("i", "69", "05 00 07 00 01 808040 01 00"),
        ("o", "00000000000000000000000000000007", "01 02 00"),
        ("r", "00000000000000000000000000000007 0000000000000002", "00 01 808040 01 00"),
        (
            "s-state",
            "",
            "04 c041ee4a  01 01 03  00  808040 00 02 01 00 00  88cf80efbcac93e28ec39adec49af6fdd0c902  \
             00 14 e807 808080808020 808080808020  00  01 00 808010  01 01",
        ),
        ("v", "0000000000080000", "01 03 00"),
    ] {
        expected.push(([prefix.as_bytes(), &hex(key)].concat(), hex(value)));
    }
    assert_eq!(pairs, expected);
}

/// Covers superseded versions above level 0: a large one, a small one, and the last version of a deleted key.
#[test]
fn snapshot_encoding_above_level_0_is_stable() {
    let dir = TempDir::new().unwrap();
    let store = store(dir.path());
    outcome(&store, &entry(0, 1, &open_session()));
    outcome(&store, &entry(1, 2, &Command::Raise { level: 1 }));
    let ops = [put(b"k", &[7; 20]), put(b"k", b"1"), put(b"k", b"2"), Op::Delete { key: Bytes::from_static(b"k") }];
    for (op, index) in ops.into_iter().zip(2..) {
        let success = vec![op];
        let txn = Txn { success, ..Txn::default() };
        outcome(&store, &entry(index, index + 1, &write(index, 1, None, txn)));
    }
    let (id, _) = store.open_snapshot(GROUP).unwrap();
    let chunk = store.read_snapshot(id, &[], u32::MAX).unwrap();
    let pairs = chunk.entries.into_iter();
    let pairs = pairs.filter(|(key, _)| matches!(key[0], b'L' | b'd' | b'g' | b'h'));
    let large = format!("808030 808030 01 01 14 {}", "07".repeat(20));
    let expected = [
        ("L", "", "01"),
        ("g", "0000000000100000 68 6b 0001 fffffffffff3ffff", ""),
        ("h", "6b 0001 ffffffffffebffff 0000000000180000", "808030 808050 03 01 0132"),
        ("h", "6b 0001 ffffffffffefffff 0000000000140000", "808030 808040 02 01 0131"),
        ("h", "6b 0001 fffffffffff3ffff", &large),
    ];
    let expected = expected.map(|(space, key, value)| {
        let key = [space.as_bytes(), &hex(key)].concat();
        (Bytes::from(key), Bytes::from(hex(value)))
    });
    assert_eq!(pairs.collect::<Vec<_>>(), expected);
}

/// Covers a retained prefix, a lease, a key whose TTL was replaced by that lease, and a key with a TTL.
#[test]
fn snapshot_encoding_at_level_3_is_stable() {
    let dir = TempDir::new().unwrap();
    let store = store(dir.path());
    outcome(&store, &entry(0, 1, &open_session()));
    outcome(&store, &entry(1, 2, &Command::Raise { level: WATCH_LEVEL }));
    let expiring = |key, life| Op::PutExpiring {
        key: Bytes::from_static(key),
        value: Bytes::from_static(b"v"),
        lifetime: life,
        on_expiry: None,
    };
    let ops = [
        Op::Retain { prefix: Bytes::from_static(b"k"), history_ms: 1_000 },
        Op::Grant { ttl_ms: 100 },
        expiring(b"k", KeyLifetime::Ttl(100)),
        expiring(b"k", KeyLifetime::Lease(Revision::from_unix_ms(4).0)),
        expiring(b"t", KeyLifetime::Ttl(101)),
    ];
    for (op, index) in ops.into_iter().zip(2..) {
        outcome(&store, &entry(index, index + 1, &write(index, 1, None, op.into())));
    }
    let (id, _) = store.open_snapshot(GROUP).unwrap();
    let chunk = store.read_snapshot(id, &[], u32::MAX).unwrap();
    let pairs = chunk.entries.into_iter();
    let pairs = pairs.filter(|(key, _)| b"Labcdklx".contains(&key[0]));
    let expected = [
        ("L", "", "03"),
        ("a", "6b 0001 ffffffffffebffff 0000000000180000", "808050 808050 01 01 0176  01 00 d804 69 00  00"),
        ("b", "00000000000c0000 0000000000140000 6b", "00 00 00 00"),
        ("b", "00000000000c0000 0000000000180000 6b", "00 00 01 808050 00"),
        ("c", "0000000000140000 00000000", "808050 00 00 00 016b"),
        ("c", "0000000000180000 00000000", "808060 00 00 00 016b"),
        ("c", "00000000001c0000 00000000", "808070 00 00 00 0174"),
        ("d", "6b", "808050 808060 02 01 0176  01 808040 00 00 00  00"),
        ("d", "74", "808070 808070 01 01 0176  01 00 d904 6c 00  00"),
        ("k", "0000000000100000 6b", ""),
        ("l", "0000000000100000", "64 d804 68 d804 00 00"),
        ("x", "0000000000000258 01 0000000000100000", ""),
        ("x", "0000000000000259 00 74", ""),
    ];
    let expected = expected.map(|(space, key, value)| {
        let key = [space.as_bytes(), &hex(key)].concat();
        (Bytes::from(key), Bytes::from(hex(value)))
    });
    assert_eq!(pairs.collect::<Vec<_>>(), expected);
}
