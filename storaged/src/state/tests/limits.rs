//! Tests the size limits of requests and outcomes, and the retention of sessions and idempotency keys.

use super::*;
use crate::state::keys::{BOUND_BYTES_MAX, KEY_BYTES_MAX};

fn txn(ops: Vec<Op>) -> Txn {
    Txn { success: ops, ..Txn::default() }
}

fn keyed(name: &str, fingerprint: u128) -> Option<IdempotencyKey> {
    Some(IdempotencyKey { key: name.into(), fingerprint })
}

/// A store with counters for the index and the request number.
struct Writer {
    _dir: TempDir,
    store: Store,
    index: u64,
    ms: u64,
}

impl Writer {
    fn new() -> Writer {
        let dir = TempDir::new().unwrap();
        let store = store(dir.path());
        outcome(&store, &entry(0, 1, &open_session()));
        Writer { _dir: dir, store, index: 0, ms: 1 }
    }

    fn command(&mut self, ms: u64, command: &Command) -> Outcome {
        self.index += 1;
        let elapsed = u32::try_from(ms.saturating_sub(self.ms)).unwrap();
        self.ms = ms.max(self.ms);
        outcome(&self.store, &entry_after(self.index, ms, elapsed, command))
    }

    fn write(&mut self, ms: u64, idempotency: Option<IdempotencyKey>, txn: Txn) -> Outcome {
        let number = self.index + 1;
        self.command(ms, &write(number, number, idempotency, txn))
    }
}

#[test]
fn retry_in_another_session_returns_the_original_outcome() {
    // ONCE-1
    let mut writer = Writer::new();
    let other = RandomId(8);
    let first = writer.write(2, keyed("a", 1), txn(vec![put(b"k", b"1")]));
    assert!(matches!(first, Outcome::Done(_)));
    let open = Command::OpenSession { session: other, node: NodeId(2) };
    assert_eq!(writer.command(3, &open), Outcome::SessionOpen);
    let mut retry = |sequence, fingerprint| {
        let origin = SessionRef { session: other, sequence, low_water: 1 };
        let command =
            Command::Write { origin, epoch: 1, idempotency: keyed("a", fingerprint), txn: txn(vec![put(b"k", b"2")]) };
        writer.command(4, &command)
    };
    assert_eq!(retry(1, 1), first);
    assert_eq!(retry(2, 2), Outcome::IdempotencyKeyReused);
    assert_eq!(get(&writer.store, b"k", None), Some((Bytes::from_static(b"1"), 1)));
}

#[test]
fn idempotency_keys_never_expire_early_and_only_live_keys_exhaust_the_limit() {
    let mut writer = Writer::new();
    // Use all keys at the same time, so that they expire together. The limit is 20.
    for number in 0..20 {
        let name = format!("key-{number}");
        let result = writer.write(10, keyed(&name, 1), txn(vec![put(b"k", b"v")]));
        assert!(matches!(result, Outcome::Done(_)), "{result:?}");
    }
    let more = |writer: &mut Writer, ms: u64, name: &str| writer.write(ms, keyed(name, 1), txn(vec![put(b"k", b"v")]));
    assert_eq!(more(&mut writer, 10 + TTL_MS, "more"), Outcome::IdempotencyKeysExhausted);
    // The keys are still live in the last millisecond of their TTL.
    for number in 0..20 {
        let first = more(&mut writer, 10 + TTL_MS, &format!("key-{number}"));
        let Outcome::Done(result) = first else {
            panic!("{first:?}");
        };
        assert!(result.revision < Revision::from_unix_ms(11), "a retry should return the original outcome");
    }
    for number in 0..20 {
        let new = more(&mut writer, 11 + TTL_MS, &format!("key-{number}"));
        let Outcome::Done(result) = new else {
            panic!("{new:?}");
        };
        assert!(result.revision > Revision::from_unix_ms(10 + TTL_MS), "an expired key should be treated as new");
    }
    assert_eq!(more(&mut writer, 11 + TTL_MS, "more"), Outcome::IdempotencyKeysExhausted);
}

#[test]
fn wall_clock_jumps_do_not_break_deduplication() {
    // ONCE-1
    let mut writer = Writer::new();
    let first = writer.write(2, keyed("a", 1), txn(vec![put(b"k", b"1")]));
    // Alternate between leaders whose wall clocks are far ahead and correct. Revisions follow the wall clock, but
    // logged time does not.
    for ms in [9 * TTL_MS, 2, 1 << 40, 3] {
        writer.ms = ms;
        let retry = writer.write(ms, keyed("a", 1), txn(vec![put(b"k", b"2")]));
        assert_eq!(retry, first);
    }
    // The key expires by logged time, regardless of the wall clock.
    writer.ms = 3;
    writer.command(4 + TTL_MS, &Command::Tick);
    let new = writer.write(4 + TTL_MS, keyed("a", 1), txn(vec![put(b"k", b"3")]));
    assert!(matches!(&new, Outcome::Done(_)) && new != first, "{new:?}");
}

#[test]
fn inconsistent_request_numbers_are_rejected() {
    let mut writer = Writer::new();
    let request = txn(vec![put(b"k", b"v")]);
    let mut submit = |sequence, low_water| writer.command(5, &write(sequence, low_water, None, request.clone()));
    assert_eq!(submit(0, 0), Outcome::BelowLowWater);
    assert_eq!(submit(3, 7), Outcome::BelowLowWater);
    assert!(matches!(submit(3, 3), Outcome::Done(_)), "the invalid low-water mark 7 should have been ignored");
    assert_eq!(submit(u64::MAX - 1, u64::MAX), Outcome::BelowLowWater);
    assert!(matches!(submit(u64::MAX, u64::MAX), Outcome::Done(_)));
    assert_eq!(submit(3, 3), Outcome::BelowLowWater);
}

#[test]
fn expired_session_rejects_writes_but_returns_stored_outcomes() {
    let dir = TempDir::new().unwrap();
    let store = store_with_rules(dir.path(), |rules| rules.session_ttl_ms = 100);
    outcome(&store, &entry(0, 1, &open_session()));
    let first = outcome(&store, &entry(1, 2, &write(1, 1, None, txn(vec![put(b"k", b"1")]))));
    let late = write(2, 1, None, txn(vec![put(b"k", b"2")]));
    assert_eq!(outcome(&store, &entry_after(2, 103, 101, &late)), Outcome::SessionUnknown);
    assert_eq!(outcome(&store, &entry(3, 104, &write(1, 1, None, txn(vec![put(b"k", b"1")])))), first);
    assert_eq!(outcome(&store, &entry(4, 105, &open_session())), Outcome::SessionOpen);
    assert!(matches!(outcome(&store, &entry(5, 106, &late)), Outcome::Done(_)));
    assert_eq!(get(&store, b"k", None), Some((Bytes::from_static(b"2"), 2)));
}

#[test]
fn small_entries_with_large_outcomes_are_flushed_while_they_are_applied() {
    let mut writer = Writer::new();
    writer.write(2, None, txn(vec![put(b"large", &vec![7; 1 << 20])]));
    let (first, last) = (writer.index + 1, writer.index + 80);
    let ops = || txn(vec![put(b"k", b"v"), Op::Get { key: Bytes::from_static(b"large") }]);
    let entries: Vec<_> = (first..=last).map(|index| entry(index, 3, &write(index, first, None, ops()))).collect();
    let mut next = first;
    while next <= last {
        let outcomes = writer.store.apply(GROUP, &entries, next).unwrap();
        assert!(!outcomes.is_empty() && writer.store.unflushed_bytes() < 72 << 20);
        for (index, outcome) in outcomes {
            assert!(index == next && outcome.len() > 1 << 20, "entry {index}");
            next += 1;
        }
    }
    assert_eq!(get(&writer.store, b"k", None), Some((Bytes::from_static(b"v"), 80)));
}

#[test]
fn an_outcome_that_is_too_large_rolls_back_the_whole_transaction() {
    // TXN-1
    let mut writer = Writer::new();
    let large = vec![7u8; 900 << 10];
    for key in [b"a", b"b"] {
        let result = writer.write(2, None, txn(vec![put(key, &large)]));
        assert!(matches!(result, Outcome::Done(_)));
    }
    let key = |key: &'static [u8]| Bytes::from_static(key);
    let quota = |writer: &Writer| writer.store.replica(GROUP).unwrap().data_bytes();
    let before = quota(&writer);
    let rejected = writer.write(
        3,
        keyed("key", 1),
        txn(vec![
            put(b"new", b"value"),
            Op::Delete { key: key(b"a") },
            Op::Get { key: key(b"b") },
            put(b"a2", b"value"),
            Op::Range { start: Bytes::new(), end: Bytes::new(), limit: 10 },
        ]),
    );
    // DET-1: this text is part of the digest, so it must never change.
    let message = "the transaction reads more than 1638400 bytes: nothing of it was done";
    assert_eq!(rejected, Outcome::Invalid { message: message.to_owned() });
    assert_eq!(quota(&writer), before, "SM-5");
    assert_eq!(get(&writer.store, b"new", None), None);
    assert_eq!(get(&writer.store, b"a2", None), None);
    assert_eq!(get(&writer.store, b"a", None), Some((Bytes::from(large.clone()), 1)));
    // The transaction had no effect, so its idempotency key can be reused.
    let result = writer.write(4, keyed("key", 2), txn(vec![Op::Get { key: key(b"a") }]));
    assert!(matches!(result, Outcome::Done(_)), "{result:?}");
    // A single range read is truncated instead of rejected.
    let range = Op::Range { start: Bytes::new(), end: Bytes::new(), limit: u32::MAX };
    let writes: Vec<Op> = (0..5u8).map(|number| put(&[b'c', number], &large[..300 << 10])).collect();
    writer.write(5, None, txn(writes));
    let start = |start: &'static [u8]| match range.clone() {
        Op::Range { end, limit, .. } => Op::Range { start: key(start), end, limit },
        other => other,
    };
    let Outcome::Done(result) = writer.write(6, None, txn(vec![start(b"c")])) else {
        panic!("the range should be truncated, not rejected");
    };
    let [OpResult::Range { items, more }] = &result.results[..] else {
        panic!("{:?}", result.results.len());
    };
    assert!(*more && items.len() < 5, "{}", items.len());
}

/// TXN-1, DET-1
#[test]
fn a_rollback_keeps_the_changes_of_earlier_entries_in_the_batch() {
    let mut writer = Writer::new();
    let large = vec![7u8; 900 << 10];
    for key in [b"a", b"b"] {
        writer.write(2, None, txn(vec![put(key, &large)]));
    }
    let read = |key: &'static [u8]| Op::Get { key: Bytes::from_static(key) };
    let delete = |key: &'static [u8]| Op::Delete { key: Bytes::from_static(key) };
    let accepted = vec![put(b"k", b"1"), put(b"gone", b"1")];
    let rejected = vec![put(b"k", b"22"), delete(b"gone"), put(b"new", b"value"), read(b"a"), read(b"b")];
    let entries: Vec<LogEntry> = [accepted, rejected]
        .into_iter()
        .zip(writer.index + 1..)
        .map(|(ops, number)| entry(number, 3, &write(number, number, None, txn(ops))))
        .collect();
    let outcomes = writer.store.apply(GROUP, &entries, 0).unwrap();
    let outcomes: Vec<Outcome> = outcomes.iter().map(|(_, outcome)| decode(outcome).unwrap()).collect();
    assert!(matches!(&outcomes[..], [Outcome::Done(_), Outcome::Invalid { .. }]), "{outcomes:?}");
    let one = Some((Bytes::from_static(b"1"), 1));
    assert_eq!(get(&writer.store, b"k", None), one);
    assert_eq!(get(&writer.store, b"gone", None), one);
    assert_eq!(get(&writer.store, b"new", None), None);
    // The snapshot's receiver recomputes the digest and the byte count.
    let dir = TempDir::new().unwrap();
    copy(&writer.store, &store(dir.path()));
}

/// A write-only transaction runs without a savepoint, so its outcome must always fit.
#[test]
fn the_outcome_of_the_largest_transaction_that_only_writes_is_small_enough() {
    let mut writer = Writer::new();
    let writes = (0..4096u32).map(|number| put(&number.to_be_bytes(), b"v"));
    let result = writer.write(2, None, txn(writes.collect()));
    assert!(matches!(&result, Outcome::Done(result) if result.results.len() == 4096), "{result:?}");
}

#[test]
fn a_transaction_beyond_the_limits_is_invalid_and_changes_nothing() {
    let mut writer = Writer::new();
    let get_of = |key: Bytes| Op::Get { key };
    let long = Bytes::from(vec![0u8; 40_000]);
    let too_long = "a key of 40000 bytes, 1 to 32000";
    // DET-1: these texts are part of the digest, so they must never change.
    let bad = [
        (txn(vec![put(b"", b"v")]), "a key of 0 bytes, 1 to 32000"),
        (txn(vec![put(&long, b"v")]), too_long),
        (txn(vec![get_of(long.clone())]), too_long),
        (txn(vec![put(b"k", &vec![0; (8 << 20) + 1])]), "a value of 8388609 bytes, at most 8388608"),
        (
            txn((0..3u8).map(|key| put(&[key], &vec![0; 6 << 20])).collect()),
            "18874371 bytes of keys and values, at most 16777216",
        ),
        (txn((0..4097).map(|_| get_of(Bytes::from_static(b"k"))).collect()), "4097 operations, at most 4096"),
        (txn(vec![put(b"k", b"v"), Op::Delete { key: Bytes::from_static(b"k") }]), "a key is written twice"),
        (
            Txn {
                compare: vec![Compare { key: long, target: CompareTarget::Version(0), op: CompareOp::Equal }],
                ..Txn::default()
            },
            too_long,
        ),
    ];
    let invalid = |message: &str| Outcome::Invalid { message: message.to_owned() };
    for (txn, message) in bad {
        assert_eq!(writer.write(2, None, txn), invalid(message));
    }
    for (name, message) in [
        (String::new(), "an idempotency key of 0 bytes, 1 to 255 are allowed"),
        ("x".repeat(256), "an idempotency key of 256 bytes, 1 to 255 are allowed"),
    ] {
        let outcome = writer.write(3, keyed(&name, 1), txn(vec![put(b"k", b"v")]));
        assert_eq!(outcome, invalid(message));
    }
    assert_eq!(get(&writer.store, b"k", None), None);
    // Write, overwrite, delete and garbage-collect a maximum-length key whose bytes all need escaping, which doubles
    // its size.
    let longest = vec![0u8; 32_000];
    for value in [b"1", b"2"] {
        writer.write(4, None, txn(vec![put(&longest, value)]));
    }
    let delete = Op::Delete { key: longest.clone().into() };
    assert!(matches!(writer.write(5, None, txn(vec![delete])), Outcome::Done(_)));
    writer.store.flush(GROUP).unwrap();
    writer.store.maintain().unwrap();
    assert_eq!(get(&writer.store, &longest, None), None);
}

/// An oversized key would make the engine panic, and panic again when the read is redelivered after the restart.
#[test]
fn read_with_an_oversized_key_or_bound_is_rejected() {
    let mut writer = Writer::new();
    let longest = vec![0u8; KEY_BYTES_MAX];
    let Outcome::Done(written) = writer.write(1, None, txn(vec![put(&longest, b"v")])) else {
        panic!("the write should succeed");
    };
    writer.write(2, None, txn(vec![put(&longest, b"w")]));
    let read = |query| writer.store.read(&ReadRequest { group: GROUP, epoch: 1, min_index: 0, query });
    for revision in [None, Some(written.revision)] {
        let get = |key: &[u8]| Query::Get { key: Bytes::copy_from_slice(key), revision };
        let range = |start: &[u8], end: &[u8]| Query::Range {
            start: Bytes::copy_from_slice(start),
            end: Bytes::copy_from_slice(end),
            limit: 10,
            max_bytes: 1 << 20,
            revision,
            keys_only: false,
        };
        assert_eq!(read(get(&longest)).unwrap().items.len(), 1);
        // The cursor after the longest key.
        let next = [&longest[..], &[0]].concat();
        assert_eq!(read(range(&longest, &next)).unwrap().items.len(), 1);
        assert_eq!(read(range(&next, b"")).unwrap().items.len(), 0);
        for bytes in [BOUND_BYTES_MAX + 1, 1 << 16, 1 << 20] {
            let long = vec![b'z'; bytes];
            for query in [get(&long), range(b"a", &long), range(&long, b"")] {
                let result = read(query);
                assert!(matches!(result, Err(ReadError::KeyTooLarge { .. })), "{result:?}");
            }
        }
    }
    let (snapshot, _) = writer.store.open_snapshot(GROUP).unwrap();
    let result = writer.store.read_snapshot(snapshot, &vec![b'z'; 1 << 16], 10);
    assert!(matches!(result, Err(StoreError::Rejected(_))));
}

/// A replica accepts every key that a gateway can be configured to accept.
#[test]
fn no_configuration_allows_a_longer_key_than_the_state_machine() {
    let text = |bytes: usize| format!("[limits]\nkey_bytes_max = {bytes}\n");
    assert!(mareedb_config::parse(&text(KEY_BYTES_MAX), "x").is_ok());
    assert!(mareedb_config::parse(&text(KEY_BYTES_MAX + 1), "x").is_err());
}

#[test]
fn revisions_never_decrease_or_overflow() {
    // LIN-3
    let mut writer = Writer::new();
    let mut last = Revision(0);
    for ms in [100, 5, 5, 200, 1] {
        let Outcome::Done(result) = writer.write(ms, None, txn(vec![put(b"k", b"v")])) else {
            panic!("the write should succeed");
        };
        assert!(result.revision > last && result.revision >= Revision::from_unix_ms(ms));
        last = result.revision;
    }
    let at = |index, revision| LogEntry {
        position: LogPosition { term: 1, index },
        body: EntryBody::Normal(Stamp::at(revision).prepend_to(&encode_command(&Command::Tick))),
    };
    let next = writer.index + 1;
    writer.store.apply(GROUP, &[at(next, Revision(u64::MAX))], 0).unwrap();
    let before = writer.store.digest(GROUP);
    let error = writer.store.apply(GROUP, &[at(next + 1, Revision(1))], 0);
    assert!(matches!(error, Err(StoreError::Damaged(_))));
    assert_eq!(writer.store.digest(GROUP), before);
}

#[test]
fn an_entry_that_cannot_be_read_is_damage_and_changes_nothing() {
    let writer = Writer::new();
    let before = writer.store.digest(GROUP);
    let entries = [
        entry(1, 2, &write(1, 1, None, txn(vec![put(b"k", b"v")]))),
        LogEntry {
            position: LogPosition { term: 1, index: 2 },
            body: EntryBody::Normal(Bytes::from_static(b"12345678\xff")),
        },
    ];
    assert!(matches!(writer.store.apply(GROUP, &entries, 0), Err(StoreError::Damaged(_))));
    assert_eq!(writer.store.digest(GROUP), before);
    assert_eq!(get(&writer.store, b"k", None), None);
}

#[test]
fn splitting_a_batch_of_large_deletions_yields_the_same_state() {
    let value = vec![b'v'; 1 << 20];
    let key = |number: u64| format!("key-{number}").into_bytes();
    let mut log = vec![entry(0, 1, &open_session())];
    for number in 1..=40 {
        let put = put(&key(number), &value);
        log.push(entry(number, 1, &write(number, 1, None, txn(vec![put]))));
    }
    for number in 41..=80 {
        let delete = Op::Delete { key: key(number - 40).into() };
        log.push(entry(number, 2, &write(number, 1, None, txn(vec![delete]))));
    }
    let (dir, other_dir) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let (batched, single) = (store(dir.path()), store(other_dir.path()));
    batched.apply(GROUP, &log[..41], u64::MAX).unwrap();
    let outcomes = batched.apply(GROUP, &log[41..], 0).unwrap();
    assert_eq!(outcomes.len(), 40);
    for entry in log.chunks(1) {
        single.apply(GROUP, entry, u64::MAX).unwrap();
    }
    assert_eq!(batched.digest(GROUP), single.digest(GROUP), "DET-1");
    assert_eq!(batched.applied(GROUP), single.applied(GROUP));
    assert_eq!(get(&batched, b"key-7", None), None);
}
