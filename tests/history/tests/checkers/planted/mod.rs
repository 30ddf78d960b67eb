//! Tests a minimal history for each anomaly, along with similar histories that are valid.

mod late;
mod lists;
mod past;
mod recent;

use crate::support::{assert_finds, failed, get, history, ok, put, swap, unknown, value, with_outcome, written};
use mareedb_history::check::{Options, bank, counter, register, set};
use mareedb_history::{Call, Consistency, Operation, Outcome, Report, Response, Verdict};
use std::collections::BTreeMap;

fn registers(operations: Vec<Operation>) -> Report {
    register::check(&history(operations), &Options::default())
}

fn assert_holds(report: &Report) {
    assert_eq!(report.verdict(), Verdict::Holds, "{report:#?}");
    assert!(report.operations > 0, "the checker saw no operations");
}

#[test]
fn register_a_read_of_an_old_value() {
    let write = |until| {
        vec![
            ok(1, 0, 10, put("k", "a"), written(1)),
            ok(1, 20, until, put("k", "b"), written(2)),
            ok(2, 40, 50, get("k"), value(Some("a"), Some(1))),
        ]
    };
    assert_finds(&registers(write(30)), "not linearizable", 3);
    // The old value may be read while the second write is still pending.
    assert_holds(&registers(write(45)));
}

#[test]
fn register_two_reads_in_the_wrong_order() {
    let reads = |first: &str, second: &str| {
        vec![
            ok(1, 0, 10, put("k", "a"), written(1)),
            ok(1, 20, 90, put("k", "b"), written(2)),
            ok(2, 30, 40, get("k"), value(Some(first), None)),
            ok(3, 50, 60, get("k"), value(Some(second), None)),
        ]
    };
    assert_finds(&registers(reads("b", "a")), "not linearizable", 4);
    assert_holds(&registers(reads("a", "b")));
    assert_holds(&registers(reads("b", "b")));
}

#[test]
fn register_a_write_of_unknown_outcome_happens_once_at_any_time() {
    let reads = |responses: &[Option<&str>]| {
        let mut operations =
            vec![with_outcome(1, 0, 10, put("k", "u"), unknown()), ok(2, 20, 30, put("k", "a"), written(2))];
        for (at, response) in (0_u64..).zip(responses) {
            operations.push(ok(3, 40 + at * 10, 45 + at * 10, get("k"), value(*response, None)));
        }
        operations
    };
    assert_holds(&registers(reads(&[Some("a"), Some("a"), Some("u"), Some("u")])));
    assert_holds(&registers(reads(&[Some("u")])));
    assert_finds(&registers(reads(&[Some("a"), Some("u"), Some("a")])), "not linearizable", 5);
    assert_finds(&registers(reads(&[None])), "not linearizable", 2);
}

#[test]
fn register_delete_reports_whether_the_key_existed() {
    let delete = |deleted| {
        let call = Call::Delete { key: "k".to_owned() };
        let response = Response::Deleted { deleted, revision: None };
        vec![
            ok(1, 0, 10, put("k", "a"), written(1)),
            ok(1, 20, 30, call, response),
            ok(1, 40, 50, get("k"), value(None, None)),
        ]
    };
    assert_holds(&registers(delete(true)));
    assert_finds(&registers(delete(false)), "not linearizable", 2);
}

#[test]
fn register_two_swaps_of_one_value() {
    let swaps = |second| {
        let response = |succeeded| Response::Swapped { succeeded, revision: None };
        vec![
            ok(1, 0, 10, put("k", "a"), written(1)),
            ok(2, 20, 40, swap("k", Some("a"), "b"), response(true)),
            ok(3, 20, 50, swap("k", Some("a"), "c"), response(second)),
        ]
    };
    assert_holds(&registers(swaps(false)));
    assert_finds(&registers(swaps(true)), "not linearizable", 3);
    let absent = vec![
        ok(1, 0, 10, swap("k", None, "a"), Response::Swapped { succeeded: true, revision: None }),
        ok(1, 20, 30, swap("k", None, "b"), Response::Swapped { succeeded: true, revision: None }),
    ];
    assert_finds(&registers(absent), "not linearizable", 2);
}

#[test]
fn register_values_that_were_never_written() {
    let report = registers(vec![ok(1, 0, 10, get("k"), value(Some("x"), None))]);
    assert_finds(&report, "value from nowhere", 1);
    let report = registers(vec![
        with_outcome(1, 0, 10, put("k", "x"), failed()),
        ok(1, 20, 30, get("k"), value(Some("x"), None)),
    ]);
    assert_finds(&report, "dirty read", 2);
}

#[test]
fn register_a_search_that_reaches_its_limit_is_undecided() {
    let mut operations: Vec<Operation> =
        (0..20).map(|process| ok(process, 0, 100, put("k", &format!("v{}", process % 10)), written(process))).collect();
    operations.push(ok(50, 200, 210, get("k"), value(Some("v0"), None)));
    operations.push(ok(50, 220, 230, get("k"), value(Some("v1"), None)));
    let options = Options { positions_max: 1000, ..Options::default() };
    let report = register::check(&history(operations), &options);
    assert_eq!(report.verdict(), Verdict::Undecided, "{report:#?}");
    assert_eq!(report.undecided[0].object, "register k");
}

fn add(element: u64) -> Call {
    Call::SetAdd { set: "s".to_owned(), element }
}

fn members(consistency: Consistency) -> Call {
    Call::SetRead { set: "s".to_owned(), consistency }
}

fn elements(elements: &[u64]) -> Response {
    Response::Set { elements: elements.to_vec() }
}

#[test]
fn set_anomalies() {
    let fresh = || members(Consistency::Linearizable);
    let check = |operations| set::check(&history(operations));
    let lost = |observed: &[u64]| {
        vec![
            ok(1, 0, 10, add(1), written(1)),
            ok(1, 20, 30, add(2), written(2)),
            ok(2, 40, 50, fresh(), elements(observed)),
        ]
    };
    assert_holds(&check(lost(&[2, 1])));
    assert_finds(&check(lost(&[1])), "lost element", 2);
    assert_finds(&check(lost(&[2])), "lost element", 2);
    assert_finds(&check(lost(&[1, 2, 3])), "element from nowhere", 1);
    assert_finds(&check(lost(&[1, 2, 2])), "duplicate", 1);
    assert_finds(
        &check(vec![with_outcome(1, 0, 10, add(1), failed()), ok(2, 20, 30, fresh(), elements(&[1]))]),
        "dirty read",
        2,
    );
    assert_finds(
        &check(vec![ok(2, 0, 10, fresh(), elements(&[1])), ok(1, 20, 30, add(1), written(1))]),
        "read of the future",
        2,
    );
}

#[test]
fn set_one_of_two_reads_contains_the_other() {
    let check = |operations| set::check(&history(operations));
    let stale = || members(Consistency::Stale);
    let fresh = || members(Consistency::Linearizable);
    let open = vec![
        with_outcome(1, 0, 90, add(1), unknown()),
        with_outcome(2, 0, 90, add(2), unknown()),
        ok(3, 10, 20, stale(), elements(&[1])),
    ];
    let with = |call, observed: &[u64]| {
        let mut operations = open.clone();
        operations.push(ok(4, 30, 40, call, elements(observed)));
        operations
    };
    assert_holds(&check(with(fresh(), &[1, 2])));
    assert_holds(&check(with(stale(), &[])));
    assert_finds(&check(with(fresh(), &[])), "vanished element", 2);
    assert_finds(&check(with(stale(), &[2])), "fork", 2);
    // A stale read may be old, but if it contains an element, it must also contain all earlier ones.
    assert_finds(
        &check(vec![
            ok(1, 0, 10, add(1), written(1)),
            ok(1, 20, 30, add(2), written(2)),
            ok(2, 40, 50, stale(), elements(&[2])),
        ]),
        "lost element",
        3,
    );
}

fn add_to(amount: u64) -> Call {
    Call::Increment { counter: "c".to_owned(), amount }
}

fn count(consistency: Consistency) -> Call {
    Call::CounterRead { counter: "c".to_owned(), consistency }
}

fn incremented(value: Option<u64>) -> Response {
    Response::Incremented { value, revision: None }
}

#[test]
fn counter_anomalies() {
    let check = |operations| counter::check(&history(operations));
    let reads = |observed: u64, consistency| {
        vec![
            ok(1, 0, 10, add_to(2), incremented(None)),
            with_outcome(2, 0, 10, add_to(3), unknown()),
            with_outcome(3, 0, 10, add_to(10), failed()),
            ok(1, 20, 30, count(consistency), Response::Count { value: observed }),
        ]
    };
    for valid in [2, 5] {
        assert_holds(&check(reads(valid, Consistency::Linearizable)));
    }
    assert_holds(&check(reads(0, Consistency::Stale)));
    assert_finds(&check(reads(0, Consistency::Linearizable)), "lost increment", 1);
    assert_finds(&check(reads(6, Consistency::Linearizable)), "counted too often", 1);
    assert_finds(&check(reads(6, Consistency::Stale)), "counted too often", 1);
    assert_finds(
        &check(vec![
            ok(1, 0, 90, add_to(1), incremented(None)),
            ok(2, 10, 20, count(Consistency::Linearizable), Response::Count { value: 1 }),
            ok(2, 30, 40, count(Consistency::Linearizable), Response::Count { value: 0 }),
        ]),
        "went backwards",
        2,
    );
    assert_finds(
        &check(vec![ok(1, 0, 90, add_to(1), incremented(Some(1))), ok(2, 0, 90, add_to(1), incremented(Some(1)))]),
        "lost update",
        2,
    );
}

fn balances(x: i64, y: i64) -> BTreeMap<String, i64> {
    BTreeMap::from([("x".to_owned(), x), ("y".to_owned(), y)])
}

fn bank_with(transfer: Outcome, consistency: Consistency, observed: BTreeMap<String, i64>) -> Report {
    let bank = || "b".to_owned();
    let open = Call::BankOpen { bank: bank(), accounts: balances(10, 10) };
    let pay = Call::Transfer { bank: bank(), from: "x".to_owned(), to: "y".to_owned(), amount: 5 };
    let reader = Call::BankRead { bank: bank(), consistency };
    bank::check(&history(vec![
        ok(1, 0, 10, open, written(1)),
        with_outcome(1, 20, 30, pay, transfer),
        ok(2, 40, 50, reader, Response::Accounts { balances: observed }),
    ]))
}

#[test]
fn bank_anomalies() {
    let paid = || Outcome::Ok(written(2));
    let fresh = Consistency::Linearizable;
    let stale = Consistency::Stale;
    assert_holds(&bank_with(paid(), fresh, balances(5, 15)));
    assert_holds(&bank_with(paid(), stale, balances(10, 10)));
    assert_holds(&bank_with(unknown(), fresh, balances(10, 10)));
    assert_holds(&bank_with(unknown(), fresh, balances(5, 15)));
    assert_holds(&bank_with(paid(), stale, BTreeMap::new()));
    assert_finds(&bank_with(paid(), fresh, balances(5, 10)), "wrong total", 2);
    assert_finds(&bank_with(paid(), stale, balances(5, 10)), "wrong total", 2);
    assert_finds(&bank_with(paid(), stale, balances(-5, 25)), "negative balance", 1);
    assert_finds(&bank_with(paid(), fresh, BTreeMap::new()), "wrong accounts", 2);
    let report = bank_with(paid(), fresh, balances(10, 10));
    assert!(report.violations.iter().all(|violation| violation.anomaly == "wrong balance"), "{report:#?}");
    assert_eq!(report.violations_total, 2, "a lost transfer should affect both accounts");
    assert_eq!(bank_with(paid(), fresh, balances(0, 20)).violations_total, 2, "transfer applied twice");
    assert_eq!(bank_with(failed(), fresh, balances(5, 15)).violations_total, 2, "failed transfer applied");
}

#[test]
fn bank_that_failed_to_open() {
    let bank = || "b".to_owned();
    let with = |observed, attempted: bool| {
        let open = Call::BankOpen { bank: bank(), accounts: balances(10, 10) };
        let reader = Call::BankRead { bank: bank(), consistency: Consistency::Linearizable };
        let mut operations = vec![ok(2, 40, 50, reader, Response::Accounts { balances: observed })];
        if attempted {
            operations.push(with_outcome(1, 0, 10, open, failed()));
        }
        bank::check(&history(operations))
    };
    assert_holds(&with(BTreeMap::new(), true));
    assert_finds(&with(balances(10, 10), true), "dirty read", 2);
    assert_eq!(with(balances(10, 10), false).verdict(), Verdict::Undecided);
}
