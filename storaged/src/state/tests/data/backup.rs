//! Tests that a backup captures a single point in time, and that a restore reproduces it completely.

use super::*;
use mareedb_ipc::wire::stable::command::TxnResult;
use mareedb_ipc::wire::stable::etcd::EtcdResult;
use mareedb_ipc::wire::stable::local_query::{BackupPoint, LocalQuery};
use mareedb_ipc::wire::stable::restore::{Record, RestoreStep};

/// A backup page, with the cursor that fetches it.
type Page = (Bytes, Vec<Record>);

fn start_backup(harness: &Harness) -> BackupPoint {
    match harness.query(LocalQueryKind::BeginBackup, usize::MAX) {
        Ok(LocalQueryResponse::BeginBackup(point)) => point,
        other => panic!("{other:?}"),
    }
}

/// Reads all backup pages, starting at `cursor`.
fn pages(harness: &Harness, point: BackupPoint, cursor: Bytes) -> Result<Vec<Page>, LocalQueryError> {
    let (mut pages, mut next) = (Vec::new(), Some(cursor));
    while let Some(cursor) = next {
        let query = LocalQueryKind::Backup { point, cursor: cursor.clone() };
        let LocalQueryResponse::Backup(records, after) = harness.query(query, 400)? else {
            panic!("unexpected response type");
        };
        pages.push((cursor, records));
        next = after;
    }
    Ok(pages)
}

fn step(first: usize, records: &[Record], is_last: bool) -> RestoreStep {
    RestoreStep { backup: 1, above_unix_ms: 0, first: first as u64, records: records.to_vec(), is_last }
}

fn apply(harness: &mut Harness, step: RestoreStep) -> Outcome {
    harness.run_unmodelled(0, None, Op::Restore(Box::new(step)))
}

fn has_restored(outcome: &Outcome, records: usize, is_complete: bool) -> bool {
    let records = records as u64;
    matches!(outcome, Outcome::Done(result) if result.results == [OpResult::Restore { records, is_complete }])
}

/// Sets the harness's model to the state of a group that has just been restored from `old`.
fn restore_model(harness: &mut Harness, old: Model) {
    let (revision, model) = (harness.status().revision, &mut harness.model);
    let end = |due_ms: u64| {
        let left_ms = due_ms.saturating_sub(old.clock_ms + GRACE_MS);
        (left_ms + GRACE_MS, harness.unix_ms + left_ms)
    };
    (model.current, model.leases, model.retained) = (old.current, old.leases, old.retained);
    (model.revision, model.clock_ms) = (revision, 0);
    model.timeline.last_mut().unwrap().0 = revision;
    model.discard_history();
    let expiries = model.current.values_mut().filter_map(|item| item.expiry.as_mut());
    for expiry in expiries.filter(|expiry| expiry.lease == 0) {
        (expiry.due_ms, expiry.unix_ms) = end(expiry.due_ms);
    }
    for lease in model.leases.values_mut() {
        (lease.due_ms, lease.unix_ms) = end(lease.has_expired.take().map_or(lease.due_ms, |_| 0));
        lease.check_ms = lease.due_ms;
    }
}

#[test]
fn restored_group_matches_the_backup_and_accepts_writes() {
    for seed in 100..104 {
        let (mut old, rng) = (Harness::new(), &mut SeededRng(seed));
        // The source's clock is one hour ahead of the target's.
        old.unix_ms += 3_600_000;
        run_random_rounds(&mut old, rng, 2);
        let idempotency_key = || Some(IdempotencyKey { key: "once".into(), fingerprint: 5 });
        let first_outcome = old.run_unmodelled(0, idempotency_key(), Op::Get { key: "a/1".into() });
        let (point, model_at_backup) = (start_backup(&old), old.model.clone());
        for _ in 0..4 {
            old.propose(100, put(&rng.key(""), b"later"));
            old.run(100, Op::ExpireDue);
        }
        let all = pages(&old, point, Bytes::new()).unwrap();
        // Another replica does not have the pin, but can still read the keys as of the backup.
        old.move_by_snapshot();
        for (at, (cursor, _)) in all.iter().enumerate() {
            let rest = cursor.starts_with(b"d").then(|| all[at..].to_vec());
            assert_eq!(pages(&old, point, cursor.clone()), rest.ok_or(LocalQueryError::PinLost));
        }
        assert!(all.last().unwrap().0.starts_with(b"d"), "seed {seed} has too few keys");

        let mut new = Harness::new();
        let records: Vec<Record> = all.into_iter().flat_map(|(_, records)| records).collect();
        let mut restored = 0;
        while restored < records.len() {
            // Steps overlap and are retried. TTLs do not run during the restore.
            let first = restored.saturating_sub(rng.below(3) as usize);
            let end = records.len().min(first + rng.below(5) as usize);
            let step =
                RestoreStep { above_unix_ms: old.unix_ms, ..step(first, &records[first..end], end == records.len()) };
            let outcome = new.run_unmodelled(if restored > 0 { 700 } else { 0 }, None, Op::Restore(Box::new(step)));
            restored = restored.max(end);
            assert!(has_restored(&outcome, restored, restored == records.len()), "{outcome:?}");
            new.disturb(rng);
        }
        restore_model(&mut new, model_at_backup);
        let oldest = new.model.revision;
        for prefix in ["", "r/"] {
            let query = changes::query(old.model.revision, vec![steps::prefix_range(prefix)], None);
            assert_eq!(changes::page(&new, &query, 1 << 20), Err(ReadError::Compacted { oldest }), "WATCH-5");
        }
        reads::check(&new, rng);
        assert_eq!(new.run_unmodelled(0, idempotency_key(), put(b"a/1", b"again")), first_outcome, "ONCE-1");
        assert!(has_restored(&apply(&mut new, step(0, &records, true)), restored, true));
        run_random_rounds(&mut new, rng, 2);
        new.check_digest();
    }
}

#[test]
fn restore_test_detects_planted_fault() {
    assert_detects(Fault::RestoreKeepsClock, restored_group_matches_the_backup_and_accepts_writes);
}

#[test]
fn exceeding_the_backup_limit_evicts_the_idle_backup() {
    let harness = Harness::new();
    let points: Vec<_> = (0..=crate::state::store::backup::PINS_MAX).map(|_| start_backup(&harness)).collect();
    assert_eq!(pages(&harness, points[0], Bytes::new()), Err(LocalQueryError::PinLost));
    assert!(points[1..].iter().all(|point| pages(&harness, *point, Bytes::new()).is_ok()));
}

fn item(key: &'static str) -> Item {
    Item {
        key: key.into(),
        value: "v".into(),
        create_revision: Revision(1),
        mod_revision: Revision(2),
        version: 2,
        expiry: None,
        by: String::new(),
    }
}

#[test]
fn group_that_had_keys_or_has_a_lease_rejects_a_restore() {
    let had_key = vec![put(b"k", b"v"), Op::Delete { key: "k".into() }];
    for ops in [had_key, vec![Op::Grant { ttl_ms: 100 }]] {
        let mut harness = Harness::new();
        for op in ops {
            harness.run(0, op);
        }
        assert_eq!(apply(&mut harness, step(0, &[Record::Item(item("k"))], true)), Outcome::NotEmpty);
        assert_eq!(read_all(&harness.store, None).unwrap().items, []);
    }
}

#[test]
fn during_a_restore_nothing_else_is_served() {
    let mut harness = Harness::new();
    assert!(has_restored(&apply(&mut harness, step(0, &[Record::Item(item("k"))], false)), 1, false));
    assert_eq!(harness.run_unmodelled(0, None, put(b"other", b"v")), Outcome::Restoring);
    let other = || RestoreStep { backup: 2, ..step(0, &[Record::Item(item("other"))], true) };
    assert_eq!(apply(&mut harness, other()), Outcome::Restoring);
    assert_eq!(read_all(&harness.store, None), Err(ReadError::Restoring));
    assert_eq!(harness.query(LocalQueryKind::BeginBackup, 1 << 20), Err(ReadError::Restoring.into()));
    harness.run_unmodelled(0, None, Op::AbandonRestore);
    assert_eq!(apply(&mut harness, other()), Outcome::NotEmpty);
    assert_eq!(read_all(&harness.store, None).unwrap().items, [item("k")]);
}

#[test]
fn invalid_restore_step_changes_nothing() {
    let lease = |id, ttl_ms, left_ms| Record::Lease { id, ttl_ms, remaining_ms: left_ms, by: String::new() };
    let retention = |prefix: &'static str, history_ms| Record::Retention { prefix: prefix.into(), history_ms };
    let expiring = |expiry| Item { expiry: Some(Box::new(expiry)), ..item("x") };
    let good = [retention("r/", 1_000), lease(1, 100, 100), Record::Item(item("k"))];
    let items = [
        item("k"),
        item(""),
        Item { version: 0, ..item("x") },
        Item { version: u64::MAX - 1, ..item("x") },
        Item { create_revision: Revision(3), ..item("x") },
        Item { mod_revision: Revision(u64::MAX), ..item("x") },
        expiring(Expiry { lease: 2, ..Expiry::default() }),
        expiring(Expiry { due_ms: u64::MAX, ..Expiry::default() }),
        expiring(Expiry {
            on_expiry: Some(OnExpiry { key: Bytes::new(), value: ExpiryValue::Own }),
            ..Expiry::default()
        }),
    ];
    let results = vec![OpResult::Etcd(EtcdResult::Done)];
    let etcd = mareedb_ipc::wire::encode(&Outcome::Done(TxnResult { succeeded: true, revision: Revision(1), results }));
    let others = [
        lease(1, 100, 100),
        lease(0, 100, 100),
        lease(2, 100, 101),
        lease(2, 0, 0),
        retention("r/1", 1_000),
        retention("q/", 0),
        Record::IdempotencyKey { key: "i".into(), fingerprint: 0, outcome: "no outcome".into() },
        Record::IdempotencyKey { key: "etcd".into(), fingerprint: 0, outcome: etcd.into() },
    ];
    let records = items.map(Record::Item).into_iter().chain(others);
    let steps = records.map(|bad| step(0, &[&good[..], &[bad]].concat(), true));
    let ahead = RestoreStep { above_unix_ms: u64::MAX, ..step(0, &good, true) };
    let mut harness = Harness::new();
    for step in steps.chain([step(1, &good, true), ahead]) {
        let outcome = apply(&mut harness, step.clone());
        assert!(matches!(outcome, Outcome::Invalid { .. }), "{step:?}: {outcome:?}");
        expiry::check(&harness);
        assert_eq!(harness.status().retained, []);
        assert_eq!(read_all(&harness.store, None).unwrap().items, []);
    }
    assert!(has_restored(&apply(&mut harness, step(0, &good, true)), 3, true));
}

#[test]
fn a_restore_that_begins_after_a_backup_was_validated_is_not_pinned() {
    let mut harness = Harness::new();
    assert!(has_restored(&apply(&mut harness, step(0, &[Record::Item(item("k"))], false)), 1, false));
    assert!(harness.store.begin_backup(GROUP, 0).is_err());
    let (backup, revision) = (RandomId(1), harness.status().revision);
    let query =
        LocalQuery { group: GROUP, epoch: 1, min_index: 0, kind: LocalQueryKind::PinBackup { backup, revision } };
    assert!(matches!(harness.store.pin_backup(&query, backup, revision), Ok(Err(ReadError::Restoring))));
}

#[test]
fn a_state_that_is_older_than_the_read_index_is_not_pinned() {
    let harness = Harness::new();
    let (backup, revision) = (RandomId(1), harness.status().revision);
    for (min_index, is_pinned) in [(0, true), (u64::MAX, false)] {
        let query =
            LocalQuery { group: GROUP, epoch: 1, min_index, kind: LocalQueryKind::PinBackup { backup, revision } };
        assert_eq!(harness.store.begin_backup(GROUP, min_index).is_ok(), is_pinned);
        assert_eq!(harness.store.pin_backup(&query, backup, revision).unwrap().is_ok(), is_pinned);
    }
}

/// Creates a group at format level 4 with an abandoned restore. The restored key `timed` has since expired.
fn abandoned() -> Harness {
    let mut harness = Harness::new();
    harness.raise(mareedb_ipc::wire::stable::command::PARTITION_LEVEL);
    let expiring = |key, lease| Item { expiry: Some(Box::new(Expiry { lease, ..Expiry::default() })), ..item(key) };
    let outcome = mareedb_ipc::wire::encode(&harness.run_unmodelled(0, None, Op::ExpireDue)).into();
    let mut records = vec![
        Record::Retention { prefix: "t".into(), history_ms: 60_000 },
        Record::Lease { id: 1, ttl_ms: 60_000, remaining_ms: 60_000, by: String::new() },
        Record::IdempotencyKey { key: "once".into(), fingerprint: 5, outcome },
    ];
    let large = Item { value: vec![7; 100].into(), ..item("large") };
    records.extend([item("a"), item("b"), large, expiring("leased", 1), expiring("timed", 0)].map(Record::Item));
    assert!(has_restored(&apply(&mut harness, step(0, &records, false)), 8, false));
    harness.run_unmodelled(0, None, Op::AbandonRestore);
    harness.run_unmodelled(1_000, None, Op::ExpireDue);
    assert_eq!(read_all(&harness.store, None).unwrap().items.len(), 4);
    harness
}

#[test]
fn restore_replaces_the_data_of_an_abandoned_restore() {
    for seed in 0..4 {
        let (mut harness, rng) = (abandoned(), &mut SeededRng(seed));
        assert_eq!(apply(&mut harness, step(8, &[], true)), Outcome::NotEmpty, "a late step of the abandoned restore");
        let next = RestoreStep { backup: (1 + seed % 2).into(), ..step(0, &[Record::Item(item("timed"))], true) };
        let entries = (0..10).position(|_| {
            if seed > 0 {
                harness.disturb(rng);
            }
            has_restored(&apply(&mut harness, next.clone()), 1, true)
        });
        assert_eq!(entries, Some(3));
        let restored = harness.status();
        assert_eq!((restored.leases, restored.due_ms, restored.retained), (0, None, Vec::new()));
        let once = Some(IdempotencyKey { key: "once".into(), fingerprint: 5 });
        harness.run_unmodelled(0, once, put(b"timed", b"new"));
        assert_eq!(read_all(&harness.store, None).unwrap().items[0].value, "new");
        assert_eq!(read_all(&harness.store, Some(restored.revision)).unwrap().items, [item("timed")]);
        harness.check_digest();
        // The snapshot's receiver recounts all key-value pairs.
        harness.move_by_snapshot();
    }
}

#[test]
fn a_restore_does_not_replace_what_clients_wrote_after_an_abandoned_one() {
    for op in [put(b"k", b"v"), Op::Grant { ttl_ms: 100 }] {
        let mut harness = abandoned();
        harness.run_unmodelled(0, None, op);
        assert_eq!(apply(&mut harness, step(0, &[], false)), Outcome::NotEmpty);
    }
}

#[test]
fn sorted_step_is_rejected_only_if_one_of_its_keys_exists() {
    let records = |keys: &[&'static str]| Vec::from_iter(keys.iter().copied().map(item).map(Record::Item));
    let mut harness = Harness::new();
    assert!(has_restored(&apply(&mut harness, step(0, &records(&["k", "m"]), false)), 2, false));
    for keys in [&["a", "k"][..], &["m", "z"], &["a", "m", "z"], &["a", "a"], &["a", "z", "b", "a", "c"]] {
        let outcome = apply(&mut harness, step(2, &records(keys), false));
        assert!(matches!(outcome, Outcome::Invalid { .. }), "{keys:?}: {outcome:?}");
    }
    assert!(has_restored(&apply(&mut harness, step(2, &records(&["a", "l", "z"]), true)), 5, true));
}

#[test]
fn restore_8_a_lease_without_time_left_is_not_revived() {
    let mut harness = Harness::new();
    harness.raise(mareedb_ipc::wire::stable::command::SCALE_LEVEL);
    let lease = |id, remaining_ms| Record::Lease { id, ttl_ms: 60_000, remaining_ms, by: String::new() };
    let leased =
        |key, lease| Record::Item(Item { expiry: Some(Box::new(Expiry { lease, ..Expiry::default() })), ..item(key) });
    let records = [lease(1, 0), lease(2, 1), leased("ended", 1), leased("live", 2)];
    assert!(has_restored(&apply(&mut harness, step(0, &records, true)), 4, true));
    let Outcome::Done(renewed) = harness.run_unmodelled(0, None, Op::Renew { leases: vec![1, 2] }) else { panic!() };
    assert_eq!(renewed.results, [OpResult::Renew { ttls_ms: vec![0, 60_000] }], "RESTORE-8");
    let attach = expiry::expiring("new", KeyLifetime::Lease(1));
    assert_eq!(harness.run_unmodelled(0, None, attach), Outcome::LeaseUnknown { lease: 1 }, "RESTORE-8");
    harness.run_unmodelled(0, None, Op::ExpireDue);
    assert_eq!(Vec::from_iter(read_all(&harness.store, None).unwrap().items.into_iter().map(|it| it.key)), ["live"]);
    assert_eq!(harness.status().leases, 1);
}

#[test]
fn restore_8_test_detects_planted_fault() {
    assert_detects(Fault::RestoreRevivesLease, restore_8_a_lease_without_time_left_is_not_revived);
}
