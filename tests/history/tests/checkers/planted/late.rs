//! Tests the detection of writes that take effect long after their client abandoned them.

use super::assert_holds;
use crate::support::{assert_finds, get, history, ok, put, unknown, value, with_outcome, written};
use mareedb_history::check::late::{ALLOWED_NS, check};
use mareedb_history::{Operation, Report};

/// Checks a history with a write that is abandoned at time 10, a second write that starts `pause` later, and a read
/// that returns `observed` at `revision`.
fn checked(pause: u64, second: u64, observed: &str, revision: u64) -> Report {
    let start = 10 + pause;
    let operations: Vec<Operation> = vec![
        with_outcome(1, 0, 10, put("k", "old"), unknown()),
        ok(2, start, start + 5, put("k", "new"), written(second)),
        ok(3, start + 10, start + 20, get("k"), value(Some(observed), Some(revision))),
    ];
    check(&history(operations))
}

#[test]
fn late_abandoned_write_overwrites_a_much_later_write() {
    assert_finds(&checked(ALLOWED_NS + 1, 5, "old", 6), "late write", 3);
    // The second write started within the allowed time.
    assert_holds(&checked(ALLOWED_NS, 5, "old", 6));
    // The abandoned write has the lower revision, so it is not late, regardless of when it is read.
    assert_holds(&checked(ALLOWED_NS + 1, 5, "old", 4));
    assert_holds(&checked(ALLOWED_NS + 1, 5, "new", 5));
}

#[test]
fn late_compares_with_the_lowest_later_revision() {
    let after = ALLOWED_NS + 20;
    let operations = vec![
        with_outcome(1, 0, 10, put("k", "old"), unknown()),
        ok(2, after, after + 5, put("k", "a"), written(5)),
        ok(2, after + 10, after + 15, put("k", "b"), written(8)),
        ok(2, after + 20, after + 25, get("k"), value(Some("old"), Some(6))),
        ok(2, after + 30, after + 35, get("k"), value(Some("old"), Some(6))),
    ];
    let report = check(&history(operations));
    assert_finds(&report, "late write", 3);
    assert_eq!(report.violations_total, 1, "the write should be reported once");
}
