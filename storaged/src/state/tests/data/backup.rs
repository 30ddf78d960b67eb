//! Tests that a backup captures a single point in time, and that a restore reproduces it completely.

use super::*;
use mareedb_ipc::wire::lasting::inquiry::BackupMoment;
use mareedb_ipc::wire::lasting::restore::{Record, RestoreStep};

/// A backup page, with the cursor that fetches it.
type Page = (Bytes, Vec<Record>);

fn begin(rig: &Rig) -> BackupMoment {
    match rig.ask(Question::BeginBackup, usize::MAX) {
        Ok(Answer::BeginBackup(moment)) => moment,
        other => panic!("{other:?}"),
    }
}

/// Reads all backup pages, starting at `cursor`.
fn pages(rig: &Rig, moment: BackupMoment, cursor: Bytes) -> Result<Vec<Page>, InquiryError> {
    let (mut pages, mut next) = (Vec::new(), Some(cursor));
    while let Some(cursor) = next {
        let question = Question::Backup { moment, cursor: cursor.clone() };
        let Answer::Backup(records, after) = rig.ask(question, 400)? else {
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

fn apply(rig: &mut Rig, step: RestoreStep) -> Outcome {
    rig.run_unmodelled(0, None, Op::Restore(Box::new(step)))
}

fn has(outcome: &Outcome, records: usize, is_whole: bool) -> bool {
    let records = records as u64;
    matches!(outcome, Outcome::Done(done) if done.results == [OpResult::Restore { records, is_whole }])
}

/// Sets the harness's model to the state of a group that has just been restored from `old`.
fn take_over(rig: &mut Rig, old: Model) {
    let (revision, model) = (rig.status().revision, &mut rig.model);
    let end = |due_ms: u64| {
        let left_ms = due_ms.saturating_sub(old.clock_ms + GRACE_MS);
        (left_ms + GRACE_MS, rig.unix_ms + left_ms)
    };
    (model.now, model.leases, model.retained) = (old.now, old.leases, old.retained);
    (model.revision, model.clock_ms) = (revision, 0);
    model.moments.last_mut().unwrap().0 = revision;
    model.forget_the_past();
    let expiries = model.now.values_mut().filter_map(|item| item.expiry.as_mut());
    for expiry in expiries.filter(|expiry| expiry.lease == 0) {
        (expiry.due_ms, expiry.unix_ms) = end(expiry.due_ms);
    }
    for lease in model.leases.values_mut() {
        (lease.due_ms, lease.unix_ms) = end(lease.ended.take().map_or(lease.due_ms, |_| 0));
        lease.look_ms = lease.due_ms;
    }
}

#[test]
fn a_backup_comes_back_as_it_was_and_goes_on_from_there() {
    for seed in 100..104 {
        let (mut old, dice) = (Rig::new(), &mut Dice(seed));
        // The source's clock is one hour ahead of the target's.
        old.unix_ms += 3_600_000;
        wander(&mut old, dice, 2);
        let named = || Some(IdempotencyKey { key: "once".into(), fingerprint: 5 });
        let first_outcome = old.run_unmodelled(0, named(), Op::Get { key: "a/1".into() });
        let (moment, then) = (begin(&old), old.model.clone());
        for _ in 0..4 {
            old.propose(100, put(&dice.key(""), b"later"));
            old.run(100, Op::EndDue);
        }
        let all = pages(&old, moment, Bytes::new()).unwrap();
        // Another replica does not have the pin, but can still read the keys as of the backup.
        old.move_by_snapshot();
        for (at, (cursor, _)) in all.iter().enumerate() {
            let rest = cursor.starts_with(b"d").then(|| all[at..].to_vec());
            assert_eq!(pages(&old, moment, cursor.clone()), rest.ok_or(InquiryError::PinLost));
        }
        assert!(all.last().unwrap().0.starts_with(b"d"), "seed {seed} has too few keys");

        let mut new = Rig::new();
        let records: Vec<Record> = all.into_iter().flat_map(|(_, records)| records).collect();
        let mut done = 0;
        while done < records.len() {
            // Steps overlap and are retried. TTLs do not run during the restore.
            let first = done.saturating_sub(dice.below(3) as usize);
            let end = records.len().min(first + dice.below(5) as usize);
            let step =
                RestoreStep { above_unix_ms: old.unix_ms, ..step(first, &records[first..end], end == records.len()) };
            let outcome = new.run_unmodelled(if done > 0 { 700 } else { 0 }, None, Op::Restore(Box::new(step)));
            done = done.max(end);
            assert!(has(&outcome, done, done == records.len()), "{outcome:?}");
            new.disturb(dice);
        }
        take_over(&mut new, then);
        let oldest = new.model.revision;
        for prefix in ["", "r/"] {
            let question = changes::question(old.model.revision, vec![steps::whole(prefix)], None);
            assert_eq!(changes::page(&new, &question, 1 << 20), Err(ReadError::Compacted { oldest }), "WATCH-5");
        }
        reads::check(&new, dice);
        assert_eq!(new.run_unmodelled(0, named(), put(b"a/1", b"again")), first_outcome, "ONCE-1");
        assert!(has(&apply(&mut new, step(0, &records, true)), done, true));
        wander(&mut new, dice, 2);
        new.check_digest();
    }
}

#[test]
fn the_test_of_restores_finds_what_is_planted() {
    finds(Failpoint::RestoreKeepsClock, a_backup_comes_back_as_it_was_and_goes_on_from_there);
}

#[test]
fn one_backup_too_many_ends_the_one_that_is_idle() {
    let rig = Rig::new();
    let moments: Vec<_> = (0..=crate::state::store::backup::PINS_MAX).map(|_| begin(&rig)).collect();
    assert_eq!(pages(&rig, moments[0], Bytes::new()), Err(InquiryError::PinLost));
    assert!(moments[1..].iter().all(|moment| pages(&rig, *moment, Bytes::new()).is_ok()));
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
fn a_group_that_had_keys_or_has_a_lease_takes_no_restore() {
    let had_key = vec![put(b"k", b"v"), Op::Delete { key: "k".into() }];
    for ops in [had_key, vec![Op::Grant { ttl_ms: 100 }]] {
        let mut rig = Rig::new();
        for op in ops {
            rig.run(0, op);
        }
        assert_eq!(apply(&mut rig, step(0, &[Record::Item(item("k"))], true)), Outcome::NotEmpty);
        assert_eq!(read_all(&rig.store, None).unwrap().items, []);
    }
}

#[test]
fn during_a_restore_nothing_else_is_served() {
    let mut rig = Rig::new();
    assert!(has(&apply(&mut rig, step(0, &[Record::Item(item("k"))], false)), 1, false));
    assert_eq!(rig.run_unmodelled(0, None, put(b"other", b"v")), Outcome::Restoring);
    let other = || RestoreStep { backup: 2, ..step(0, &[Record::Item(item("other"))], true) };
    assert_eq!(apply(&mut rig, other()), Outcome::Restoring);
    assert_eq!(read_all(&rig.store, None), Err(ReadError::Restoring));
    assert_eq!(rig.ask(Question::BeginBackup, 1 << 20), Err(ReadError::Restoring.into()));
    rig.run_unmodelled(0, None, Op::AbandonRestore);
    assert_eq!(apply(&mut rig, other()), Outcome::NotEmpty);
    assert_eq!(read_all(&rig.store, None).unwrap().items, [item("k")]);
}

#[test]
fn a_step_with_a_record_that_no_backup_has_changes_nothing() {
    let lease = |id, ttl_ms, left_ms| Record::Lease { id, ttl_ms, left_ms, by: String::new() };
    let retention = |prefix: &'static str, history_ms| Record::Retention { prefix: prefix.into(), history_ms };
    let ending = |expiry| Item { expiry: Some(Box::new(expiry)), ..item("x") };
    let good = [retention("r/", 1_000), lease(1, 100, 100), Record::Item(item("k"))];
    let items = [
        item("k"),
        item(""),
        Item { version: 0, ..item("x") },
        Item { version: u64::MAX - 1, ..item("x") },
        Item { create_revision: Revision(3), ..item("x") },
        Item { mod_revision: Revision(u64::MAX), ..item("x") },
        ending(Expiry { lease: 2, ..Expiry::default() }),
        ending(Expiry { due_ms: u64::MAX, ..Expiry::default() }),
        ending(Expiry { on_expiry: Some(OnExpiry { key: Bytes::new(), value: None }), ..Expiry::default() }),
    ];
    let others = [
        lease(1, 100, 100),
        lease(0, 100, 100),
        lease(2, 100, 101),
        lease(2, 0, 0),
        retention("r/1", 1_000),
        retention("q/", 0),
        Record::IdempotencyKey { key: "i".into(), fingerprint: 0, outcome: "no outcome".into() },
    ];
    let records = items.map(Record::Item).into_iter().chain(others);
    let steps = records.map(|bad| step(0, &[&good[..], &[bad]].concat(), true));
    let ahead = RestoreStep { above_unix_ms: u64::MAX, ..step(0, &good, true) };
    let mut rig = Rig::new();
    for step in steps.chain([step(1, &good, true), ahead]) {
        let outcome = apply(&mut rig, step.clone());
        assert!(matches!(outcome, Outcome::Invalid { .. }), "{step:?}: {outcome:?}");
        expiry::check(&rig);
        assert_eq!(rig.status().retained, []);
        assert_eq!(read_all(&rig.store, None).unwrap().items, []);
    }
    assert!(has(&apply(&mut rig, step(0, &good, true)), 3, true));
}

/// Creates a group at format level 4 with an abandoned restore. The restored key `timed` has since expired.
fn abandoned() -> Rig {
    let mut rig = Rig::new();
    rig.raise(mareedb_ipc::wire::lasting::command::PARTITION_LEVEL);
    let expiring = |key, lease| Item { expiry: Some(Box::new(Expiry { lease, ..Expiry::default() })), ..item(key) };
    let outcome = mareedb_ipc::wire::encode(&rig.run_unmodelled(0, None, Op::EndDue)).into();
    let mut records = vec![
        Record::Retention { prefix: "t".into(), history_ms: 60_000 },
        Record::Lease { id: 1, ttl_ms: 60_000, left_ms: 60_000, by: String::new() },
        Record::IdempotencyKey { key: "once".into(), fingerprint: 5, outcome },
    ];
    let large = Item { value: vec![7; 100].into(), ..item("large") };
    records.extend([item("a"), item("b"), large, expiring("leased", 1), expiring("timed", 0)].map(Record::Item));
    assert!(has(&apply(&mut rig, step(0, &records, false)), 8, false));
    rig.run_unmodelled(0, None, Op::AbandonRestore);
    rig.run_unmodelled(1_000, None, Op::EndDue);
    assert_eq!(read_all(&rig.store, None).unwrap().items.len(), 4);
    rig
}

#[test]
fn a_restore_replaces_all_that_an_abandoned_one_has_left() {
    for seed in 0..4 {
        let (mut rig, dice) = (abandoned(), &mut Dice(seed));
        assert_eq!(apply(&mut rig, step(8, &[], true)), Outcome::NotEmpty, "a late step of the abandoned restore");
        let next = RestoreStep { backup: (1 + seed % 2).into(), ..step(0, &[Record::Item(item("timed"))], true) };
        let entries = (0..10).position(|_| {
            if seed > 0 {
                rig.disturb(dice);
            }
            has(&apply(&mut rig, next.clone()), 1, true)
        });
        assert_eq!(entries, Some(3));
        let restored = rig.status();
        assert_eq!((restored.leases, restored.due_ms, restored.retained), (0, None, Vec::new()));
        let once = Some(IdempotencyKey { key: "once".into(), fingerprint: 5 });
        rig.run_unmodelled(0, once, put(b"timed", b"new"));
        assert_eq!(read_all(&rig.store, None).unwrap().items[0].value, "new");
        assert_eq!(read_all(&rig.store, Some(restored.revision)).unwrap().items, [item("timed")]);
        rig.check_digest();
        // The snapshot's receiver recounts all key-value pairs.
        rig.move_by_snapshot();
    }
}

#[test]
fn a_restore_does_not_replace_what_clients_wrote_after_an_abandoned_one() {
    for op in [put(b"k", b"v"), Op::Grant { ttl_ms: 100 }] {
        let mut rig = abandoned();
        rig.run_unmodelled(0, None, op);
        assert_eq!(apply(&mut rig, step(0, &[], false)), Outcome::NotEmpty);
    }
}
