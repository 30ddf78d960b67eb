//! Tests of the list-append checker.

use super::assert_holds;
use crate::support::{append, assert_finds, failed, history, lists, ok, read, unknown, with_outcome};
use mareedb_history::check::lists as list_checker;
use mareedb_history::{Call, Operation, Report, Verdict};

fn txns(operations: Vec<Operation>) -> Report {
    list_checker::check(&history(operations))
}

/// Creates a list transaction that overlaps all others, so that only its reads and appends determine its order.
fn txn(process: u64, steps: Vec<mareedb_history::MicroOp>, results: Vec<Option<Vec<u64>>>) -> Operation {
    ok(process, 0, 100, Call::Lists(steps), lists(results))
}

/// Creates a final read of both lists.
fn last(x: &[u64], y: &[u64]) -> Operation {
    let steps = vec![read("x"), read("y")];
    ok(99, 200, 210, Call::Lists(steps), lists(vec![Some(x.to_vec()), Some(y.to_vec())]))
}

#[test]
fn lists_g0_writes_that_interleave() {
    let both = |process, element| txn(process, vec![append("x", element), append("y", element)], vec![None, None]);
    let with = |x: &[u64], y: &[u64]| txns(vec![both(1, 1), both(2, 2), last(x, y)]);
    assert_holds(&with(&[1, 2], &[1, 2]));
    assert_finds(&with(&[1, 2], &[2, 1]), "G0", 2);
}

#[test]
fn lin_5_a_get_misses_a_write_that_precedes_what_was_seen_of_another_key() {
    let at = |revision, results| mareedb_history::Response::Lists { results, revision: Some(revision) };
    let with = |written_at, got: &[u64]| {
        txns(vec![
            ok(1, 0, 100, Call::Lists(vec![append("x", 1)]), at(written_at, vec![None])),
            ok(2, 10, 20, Call::Lists(vec![read("y")]), at(50, vec![Some(Vec::new())])),
            ok(2, 30, 40, Call::Lists(vec![read("x")]), lists(vec![Some(got.to_vec())])),
        ])
    };
    assert_holds(&with(50, &[1]));
    assert_holds(&with(51, &[]));
    assert_finds(&with(50, &[]), "G-single-revision", 3);
}

#[test]
fn lists_g1a_and_g1b() {
    let append_twice = |outcome| with_outcome(1, 0, 10, Call::Lists(vec![append("x", 1), append("x", 2)]), outcome);
    let seen = |elements: &[u64]| ok(2, 20, 30, Call::Lists(vec![read("x")]), lists(vec![Some(elements.to_vec())]));
    assert_holds(&txns(vec![append_twice(unknown()), seen(&[1, 2])]));
    assert_holds(&txns(vec![append_twice(unknown()), seen(&[])]));
    assert_finds(&txns(vec![append_twice(unknown()), seen(&[1])]), "intermediate read (G1b)", 2);
    let report = txns(vec![append_twice(failed()), seen(&[1, 2])]);
    assert_eq!(report.violations_total, 2, "expected one violation per element: {report:#?}");
    assert_eq!(report.violations[0].anomaly, "dirty read (G1a)");
    assert_finds(&txns(vec![seen(&[7])]), "element from nowhere", 1);
    assert_finds(
        &txns(vec![with_outcome(1, 0, 10, Call::Lists(vec![append("x", 1)]), unknown()), seen(&[1, 1])]),
        "duplicate",
        1,
    );
}

#[test]
fn lists_g1c_circular_information_flow() {
    let one = txn(1, vec![append("x", 1), read("y")], vec![None, Some(vec![2])]);
    let other = |saw: Vec<u64>| txn(2, vec![append("y", 2), read("x")], vec![None, Some(saw)]);
    assert_holds(&txns(vec![one.clone(), other(vec![])]));
    assert_finds(&txns(vec![one, other(vec![1])]), "G1c", 2);
}

#[test]
fn lists_g_single_read_skew() {
    let writer = txn(1, vec![append("x", 1), append("y", 1)], vec![None, None]);
    let reader = |x: &[u64], y: &[u64]| txn(2, vec![read("x"), read("y")], vec![Some(x.to_vec()), Some(y.to_vec())]);
    assert_holds(&txns(vec![writer.clone(), reader(&[1], &[1])]));
    assert_holds(&txns(vec![writer.clone(), reader(&[], &[]), last(&[1], &[1])]));
    assert_finds(&txns(vec![writer, reader(&[], &[1]), last(&[1], &[1])]), "G-single", 2);
}

#[test]
fn lists_g2_write_skew() {
    let one = txn(1, vec![read("x"), append("y", 1)], vec![Some(vec![]), None]);
    let other = |saw: Vec<u64>| txn(2, vec![read("y"), append("x", 2)], vec![Some(saw), None]);
    assert_holds(&txns(vec![one.clone(), other(vec![1]), last(&[2], &[1])]));
    assert_finds(&txns(vec![one, other(vec![]), last(&[2], &[1])]), "G2", 2);
}

#[test]
fn lists_lost_update_and_incompatible_orders() {
    let update = |process, element| txn(process, vec![read("x"), append("x", element)], vec![Some(vec![]), None]);
    let report = txns(vec![update(1, 1), update(2, 2), last(&[2], &[])]);
    let names: Vec<&str> = report.violations.iter().map(|violation| violation.anomaly.as_str()).collect();
    assert_eq!(names[0], "lost update", "{report:#?}");
    let write = |process, element| txn(process, vec![append("x", element)], vec![None]);
    let reader = |process, elements: Vec<u64>| txn(process, vec![read("x")], vec![Some(elements)]);
    let report = txns(vec![write(1, 1), write(2, 2), reader(3, vec![1, 2]), reader(4, vec![2])]);
    assert_finds(&report, "incompatible order", 2);
}

#[test]
fn lists_internal_contradictions() {
    let report = txns(vec![txn(1, vec![append("x", 1), read("x")], vec![None, Some(vec![])])]);
    assert_finds(&report, "internal", 1);
    let report = txns(vec![
        txn(1, vec![append("x", 1)], vec![None]),
        txn(2, vec![read("x"), read("x")], vec![Some(vec![]), Some(vec![1])]),
    ]);
    assert_finds(&report, "internal", 1);
}

#[test]
fn lists_a_lost_append_needs_real_time() {
    let write = ok(1, 0, 10, Call::Lists(vec![append("x", 1)]), lists(vec![None]));
    let reader =
        |process, start| ok(process, start, start + 10, Call::Lists(vec![read("x")]), lists(vec![Some(vec![])]));
    assert_holds(&txns(vec![write.clone(), reader(2, 5)]));
    assert_finds(&txns(vec![write.clone(), reader(2, 20)]), "G-single-realtime", 2);
    assert_finds(&txns(vec![write, reader(1, 20)]), "G-single-process", 2);
}

#[test]
fn lists_duplicate_append_is_undecided() {
    let write = |process| txn(process, vec![append("x", 1)], vec![None]);
    assert_eq!(txns(vec![write(1), write(2)]).verdict(), Verdict::Undecided);
}
