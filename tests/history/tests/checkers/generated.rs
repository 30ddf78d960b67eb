//! Tests with long generated histories. A correct store must pass, even with unknown outcomes, and each anomaly must be
//! detected.

use crate::support::{get_at, ok, put, value, written};
use mareedb_history::check::{self, Options};
use mareedb_history::generate::{Anomaly, Generator, Kind, Plan};
use mareedb_history::{Consistency, History, Outcome, Verdict, chunks, json};

fn plan(seed: u64) -> Plan {
    Plan { unknown_per_mille: 60, ..Plan::new(seed, 4000) }
}

#[test]
fn a_correct_store_has_no_violations() {
    let mut unknown = 0;
    for seed in 0..60 {
        let history = crate::support::history(Generator::new(plan(seed)).collect());
        assert_eq!(history.operations().len(), 4000);
        unknown +=
            history.operations().iter().filter(|operation| matches!(operation.outcome, Outcome::Unknown(_))).count();
        let reports = check::all(&history, &Options::default());
        assert_eq!(check::verdict(&reports), Verdict::Holds, "seed {seed}: {reports:#?}");
        for report in &reports {
            assert!(report.operations > 50, "seed {seed}: {} checked too few operations", report.checker);
        }
    }
    assert!(unknown > 10_000, "too few unknown outcomes: {unknown}");
}

#[test]
fn generation_is_deterministic() {
    let one: Vec<_> = Generator::new(plan(7)).collect();
    let other: Vec<_> = Generator::new(plan(7)).collect();
    assert!(one == other);
    let third: Vec<_> = Generator::new(plan(8)).collect();
    assert!(one != third);
}

#[test]
fn many_clients_on_few_objects() {
    for seed in 0..10 {
        let crowded = Plan { clients: 24, objects: 1, ..plan(seed) };
        let history = crate::support::history(Generator::new(crowded).collect());
        let reports = check::all(&history, &Options::default());
        assert_eq!(check::verdict(&reports), Verdict::Holds, "seed {seed}: {reports:#?}");
    }
}

/// A checker that is quadratic in the operations on one object would exceed the time limit of this test.
#[test]
fn one_key_with_hundreds_of_thousands_of_operations() {
    let pair = |number: u64| {
        let (text, at) = (number.to_string(), number * 10);
        let read = value(Some(&text), Some(number));
        [
            ok(0, at, at + 1, put("k", &text), written(number)),
            ok(1, at + 2, at + 3, get_at("k", Consistency::Stale), read),
        ]
    };
    let history = crate::support::history((1..=200_000).flat_map(pair).collect());
    assert_eq!(check::verdict(&check::all(&history, &Options::default())), Verdict::Holds);
}

/// Generates 20 histories with the anomaly, and returns the number in which `checkers[0]` finds a violation. Only the
/// listed checkers may report violations.
fn caught(kind: Kind, anomaly: Anomaly, checkers: &[&str]) -> usize {
    (0..20)
        .filter(|seed| {
            let faulty = Plan { kinds: vec![kind], anomaly: Some(anomaly), ..plan(*seed) };
            let mut generator = Generator::new(faulty);
            let operations: Vec<_> = generator.by_ref().collect();
            assert!(generator.planted() > 0, "the anomaly was never injected");
            let reports = check::all(&crate::support::history(operations), &Options::default());
            let reporting: Vec<&str> = reports
                .iter()
                .filter(|report| report.verdict() == Verdict::Violated)
                .map(|report| report.checker)
                .collect();
            for checker in &reporting {
                assert!(
                    checkers.contains(checker),
                    "{checker} unexpectedly reported a violation for {anomaly:?}: {reports:#?}"
                );
            }
            reporting.contains(&checkers[0])
        })
        .count()
}

#[test]
fn each_planted_fault_is_caught() {
    let register = ["register", "revisions", "committed"];
    let revisions = ["revisions", "committed", "register"];
    let committed = ["committed", "revisions"];
    for (kind, anomaly, checkers) in [
        (Kind::Register, Anomaly::LostWrite, &register[..]),
        (Kind::Register, Anomaly::FailedWrite, &register),
        (Kind::Register, Anomaly::StaleRead, &register),
        (Kind::Register, Anomaly::BlindSwap, &register),
        (Kind::Register, Anomaly::Twice, &register),
        (Kind::Register, Anomaly::OldRevision, &revisions),
        (Kind::Register, Anomaly::Uncommitted, &committed),
        (Kind::Set, Anomaly::LostWrite, &["set"]),
        (Kind::Set, Anomaly::FailedWrite, &["set"]),
        (Kind::Set, Anomaly::StaleRead, &["set"]),
        (Kind::Lists, Anomaly::LostWrite, &["lists"]),
        (Kind::Lists, Anomaly::FailedWrite, &["lists"]),
        (Kind::Lists, Anomaly::StaleRead, &["lists"]),
        (Kind::Lists, Anomaly::LostUpdate, &["lists"]),
        (Kind::Lists, Anomaly::Twice, &["lists"]),
        (Kind::Counter, Anomaly::LostWrite, &["counter"]),
        (Kind::Counter, Anomaly::FailedWrite, &["counter"]),
        (Kind::Counter, Anomaly::StaleRead, &["counter"]),
        (Kind::Counter, Anomaly::Twice, &["counter"]),
        (Kind::Bank, Anomaly::LostWrite, &["bank"]),
        (Kind::Bank, Anomaly::FailedWrite, &["bank"]),
        (Kind::Bank, Anomaly::StaleRead, &["bank"]),
        (Kind::Bank, Anomaly::Twice, &["bank"]),
        (Kind::Bank, Anomaly::HalfTransfer, &["bank"]),
    ] {
        let times = caught(kind, anomaly, checkers);
        eprintln!("{kind:?} with {anomaly:?}: found in {times} of 20 histories");
        assert!(times >= 15, "{kind:?} with {anomaly:?}: found in {times} of 20 histories");
    }
}

#[test]
fn chunked_check_gives_the_same_results() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let path = dir.path().join("history.jsonl");
    for anomaly in [None, Some(Anomaly::OldRevision), Some(Anomaly::LostWrite)] {
        let operations: Vec<_> = Generator::new(Plan { anomaly, ..plan(3) }).collect();
        let mut bytes = Vec::new();
        for operation in &operations {
            json::write(&mut bytes, operation).expect("write failed");
        }
        std::fs::write(&path, &bytes).expect("write failed");
        let options = Options::default();
        let whole = check::all(&History::new(operations).expect("the history should be valid"), &options);
        let chunked = chunks::check(&path, 5, &options).expect("the history should be valid");
        for (one, other) in whole.iter().zip(&chunked) {
            assert_eq!(one.checker, other.checker);
            assert_eq!(one.objects, other.objects, "{}", one.checker);
            assert_eq!(one.operations, other.operations, "{}", one.checker);
            assert_eq!(one.violations_total, other.violations_total, "{}", one.checker);
        }
        assert_eq!(anomaly.is_some(), check::verdict(&chunked) == Verdict::Violated);
    }
}
