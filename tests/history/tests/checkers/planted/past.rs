//! Tests stale reads, reads at a revision, and the order of revisions.

use super::assert_holds;
use crate::support::{assert_finds, failed, get, get_at, history, ok, put, unknown, value, with_outcome, written};
use mareedb_history::check::{Options, RevisionScope, committed, revisions};
use mareedb_history::{Call, Consistency, Operation, Outcome, Response};

#[test]
fn committed_stale_reads() {
    let check = |operations| committed::check(&history(operations));
    let stale = || get_at("k", Consistency::Stale);
    let with = |outcome, observed: Option<&str>| {
        vec![
            ok(1, 0, 10, put("k", "a"), written(1)),
            with_outcome(1, 20, 30, put("k", "b"), outcome),
            ok(2, 40, 50, stale(), value(observed, None)),
        ]
    };
    for observed in [None, Some("a"), Some("b")] {
        assert_holds(&check(with(unknown(), observed)));
    }
    assert_finds(&check(with(failed(), Some("b"))), "dirty read", 2);
    assert_finds(&check(with(failed(), Some("c"))), "value from nowhere", 1);
    assert_finds(
        &check(vec![ok(2, 0, 10, stale(), value(Some("a"), Some(1))), ok(1, 20, 30, put("k", "a"), written(1))]),
        "dirty read",
        2,
    );
}

#[test]
fn committed_reads_at_a_revision() {
    let check = |operations| committed::check(&history(operations));
    let past = |at, observed: Option<&str>, revision| {
        let delete = Call::Delete { key: "k".to_owned() };
        let deleted = Response::Deleted { deleted: true, revision: Some(30) };
        vec![
            ok(1, 0, 10, put("k", "a"), written(10)),
            ok(1, 20, 30, put("k", "b"), written(20)),
            ok(1, 40, 50, delete, deleted),
            ok(2, 60, 70, get_at("k", Consistency::At(at)), value(observed, revision)),
        ]
    };
    assert_holds(&check(past(5, None, None)));
    assert_holds(&check(past(19, Some("a"), Some(10))));
    assert_holds(&check(past(20, Some("b"), Some(20))));
    assert_holds(&check(past(30, None, None)));
    assert_finds(&check(past(19, Some("b"), Some(20))), "read of the future", 1);
    assert_finds(&check(past(25, Some("a"), Some(10))), "missed write", 2);
    assert_finds(&check(past(25, None, None)), "missed write", 2);
    assert_finds(&check(past(35, Some("b"), Some(20))), "missed write", 2);
    assert_finds(&check(past(35, Some("b"), Some(30))), "deleted value", 2);
}

/// LIN-3: all reads at the same revision return the same version.
#[test]
fn committed_reads_at_the_same_revision_agree() {
    let check = |operations| committed::check(&history(operations));
    let delete = || Call::Delete { key: "k".to_owned() };
    let past = |process, start, at, observed: Option<&str>, revision| {
        ok(process, start, start + 5, get_at("k", Consistency::At(at)), value(observed, revision))
    };
    // The revision of the write of v is known only from a read.
    let seen = |then: Vec<Operation>| {
        let mut operations = vec![
            ok(1, 0, 5, put("k", "u"), written(3)),
            with_outcome(1, 10, 15, put("k", "v"), unknown()),
            ok(2, 20, 25, get("k"), value(Some("v"), Some(5))),
        ];
        operations.extend(then);
        check(operations)
    };
    assert_holds(&seen(vec![past(3, 30, 5, Some("v"), Some(5))]));
    assert_holds(&seen(vec![past(3, 30, 4, Some("u"), Some(3))]));
    assert_holds(&seen(vec![past(3, 30, 9, Some("v"), Some(5))]));
    assert_finds(&seen(vec![past(3, 30, 5, Some("u"), Some(3))]), "missed write", 2);
    assert_finds(&seen(vec![past(3, 30, 5, None, None)]), "missed write", 2);
    assert_finds(&seen(vec![past(3, 30, 9, None, None)]), "missed write", 2);
    // A delete with an unknown outcome can explain an absent key, but not at the version's own revision, and not before
    // the delete started.
    let deleted = |start, then: Vec<Operation>| {
        let mut operations = vec![with_outcome(4, start, start + 1, delete(), unknown())];
        operations.extend(then);
        seen(operations)
    };
    assert_holds(&deleted(27, vec![past(3, 30, 9, None, None)]));
    assert_finds(&deleted(27, vec![past(3, 30, 5, None, None)]), "missed write", 2);
    assert_finds(&deleted(40, vec![past(3, 30, 9, None, None)]), "missed write", 2);
    // A read at revision 9 returned the version, so the key cannot have been deleted at revision 7.
    let later = |at| deleted(27, vec![past(3, 30, 9, Some("v"), Some(5)), past(3, 40, at, None, None)]);
    assert_holds(&later(10));
    assert_finds(&later(7), "missed write", 2);
    assert_finds(&later(9), "missed write", 2);
}

/// ONCE-1: a write with an unknown outcome accounts for only one revision.
#[test]
fn revisions_a_write_that_took_effect_twice() {
    let check = |operations| revisions::check(&history(operations), &Options::default());
    let reads = |writes: u64, revisions: &[u64]| {
        let mut operations: Vec<Operation> =
            (0..writes).map(|process| with_outcome(process, 0, 10, put("k", "v"), unknown())).collect();
        for (at, revision) in (0_u64..).zip(revisions) {
            let start = 20 + at * 20;
            operations.push(ok(9, start, start + 10, get("k"), value(Some("v"), Some(*revision))));
        }
        operations
    };
    assert_finds(&check(reads(1, &[5, 9])), "written twice", 2);
    assert_finds(&check(reads(2, &[5, 9, 12])), "written twice", 3);
    // The history is valid if a revision is read repeatedly, or if there are as many writes as revisions.
    assert_holds(&check(reads(1, &[5, 5, 5])));
    assert_holds(&check(reads(2, &[5, 9, 9])));
    // A write with a known revision accounts for only that revision, regardless of the order of the reads.
    let mut numbered = reads(1, &[5, 9]);
    numbered.push(ok(5, 0, 60, put("k", "v"), written(9)));
    assert_holds(&check(numbered.clone()));
    numbered.push(ok(8, 70, 80, get_at("k", Consistency::Stale), value(Some("v"), Some(7))));
    assert_finds(&check(numbered), "written twice", 3);
}

#[test]
fn revisions_anomalies() {
    let check = |within, operations| {
        let options = Options { revision_scope: within, ..Options::default() };
        revisions::check(&history(operations), &options)
    };
    let two = |key: &str, first, second| {
        vec![ok(1, 0, 10, put("k", "a"), written(first)), ok(2, 20, 30, put(key, "b"), written(second))]
    };
    assert_holds(&check(RevisionScope::Group, two("k", 5, 6)));
    assert_finds(&check(RevisionScope::Group, two("k", 6, 5)), "revision went back", 0);
    assert_finds(&check(RevisionScope::Key, two("k", 6, 5)), "revision went back", 0);
    assert_finds(&check(RevisionScope::Group, two("other", 6, 5)), "revision went back", 0);
    assert_holds(&check(RevisionScope::Key, two("other", 6, 5)));
    let concurrent = vec![ok(1, 0, 100, put("k", "a"), written(5)), ok(2, 0, 100, put("l", "b"), written(5))];
    assert_finds(&check(RevisionScope::Cluster, two("other", 6, 5)), "revision went back", 0);
    assert_holds(&check(RevisionScope::Cluster, concurrent.clone()));
    assert_finds(&check(RevisionScope::Group, concurrent), "revision used twice", 0);
    let reads = |observed: &str, revision, second: Outcome| {
        vec![
            ok(1, 0, 10, put("k", "a"), written(5)),
            with_outcome(2, 20, 30, put("k", "b"), second),
            ok(3, 40, 50, get("k"), value(Some(observed), Some(revision))),
            ok(4, 40, 50, get_at("k", Consistency::Stale), value(Some("a"), Some(5))),
        ]
    };
    let acknowledged = || Outcome::Ok(written(8));
    assert_holds(&check(RevisionScope::Group, reads("b", 8, acknowledged())));
    assert_holds(&check(RevisionScope::Group, reads("b", 7, unknown())));
    assert_finds(&check(RevisionScope::Group, reads("b", 7, acknowledged())), "revision of no write", 1);
    assert_finds(&check(RevisionScope::Group, reads("b", 5, acknowledged())), "two values at one revision", 2);
    assert_finds(&check(RevisionScope::Group, reads("a", 5, acknowledged())), "stale read", 2);
}
