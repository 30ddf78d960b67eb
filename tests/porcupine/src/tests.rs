//! Tests the translation with small histories, each of which differs from a valid one in a single response.

use crate::operation::Operation;
use crate::{BUDGET_BYTES, Summary};
use serde_json::{Value, json};

/// A call and its outcome.
type Step = (Value, Value);

/// Returns a history in which each operation ends before the next one starts.
fn sequence(steps: &[Step]) -> Vec<Operation> {
    let operation = |(at, (call, outcome)): (usize, &Step)| {
        let (start, end) = (10 * at, 10 * at + 5);
        json!({"process": at, "node": "n", "start_ns": start, "end_ns": end, "call": call, "outcome": outcome})
    };
    steps.iter().enumerate().map(operation).map(|line| serde_json::from_value(line).unwrap()).collect()
}

fn exit_code(steps: &[Step]) -> u8 {
    Summary::of(&sequence(steps), BUDGET_BYTES).exit_code()
}

/// Asserts that `valid` may follow the steps `before`, and that `invalid` may not.
#[track_caller]
fn assert_only(before: &[Step], valid: Step, invalid: Step) {
    assert_eq!(exit_code(&[before, &[valid]].concat()), 0);
    assert_eq!(exit_code(&[before, &[invalid]].concat()), 1);
}

fn written(call: Value) -> Step {
    (call, json!({"ok": {"written": {}}}))
}

fn unknown((call, _): Step) -> Step {
    (call, json!({"unknown": "OUTCOME_UNKNOWN"}))
}

fn put(value: &str) -> Step {
    written(json!({"put": {"key": "k", "value": value}}))
}

fn get(value: &str) -> Step {
    (json!({"get": {"key": "k", "consistency": "linearizable"}}), json!({"ok": {"value": {"value": value}}}))
}

#[test]
fn registers() {
    let delete = |deleted| (json!({"delete": {"key": "k"}}), json!({"ok": {"deleted": {"deleted": deleted}}}));
    let swap = |succeeded| {
        let call = json!({"compare_and_swap": {"key": "k", "expected": "a", "new": "b"}});
        (call, json!({"ok": {"swapped": {"succeeded": succeeded}}}))
    };
    assert_only(&[put("a"), put("b")], get("b"), get("a"));
    assert_only(&[put("a"), delete(true)], delete(false), delete(true));
    assert_only(&[put("a"), swap(true)], swap(false), swap(true));
    assert_only(&[put("c"), unknown(swap(true))], get("c"), get("b"));
}

#[test]
fn concurrent_operations_may_take_either_order() {
    let mut history = sequence(&[put("a"), put("b"), get("a")]);
    history[0].end_ns = Some(history[1].start_ns);
    assert_eq!(Summary::of(&history, BUDGET_BYTES).exit_code(), 0);
}

#[test]
fn an_unknown_write_takes_effect_late_or_never_but_only_once() {
    assert_eq!(exit_code(&[put("a"), unknown(put("b")), get("a")]), 0);
    assert_only(&[unknown(put("b")), put("a"), get("a"), get("b"), put("c")], get("c"), get("b"));
    assert_eq!(exit_code(&[get("b"), unknown(put("b"))]), 1);
}

#[test]
fn failed_writes_and_stale_reads_are_omitted() {
    let failed = (put("b").0, json!({"failed": "NO_QUORUM"}));
    let stale = (json!({"get": {"key": "k", "consistency": "stale"}}), get("old").1);
    let steps = [put("a"), failed, stale, unknown(get("a"))];
    assert_eq!(Summary::of(&sequence(&steps), BUDGET_BYTES).omitted, 3);
    assert_only(&steps, get("a"), get("b"));
}

#[test]
fn sets_and_counters() {
    let add = |element: u64| written(json!({"set_add": {"set": "s", "element": element}}));
    let read = |elements: &[u64]| {
        let call = json!({"set_read": {"set": "s", "consistency": "linearizable"}});
        (call, json!({"ok": {"set": {"elements": elements}}}))
    };
    assert_only(&[add(2), add(1), unknown(add(3))], read(&[2, 1]), read(&[1, 3]));
    let increment = |value: u64| {
        (json!({"increment": {"counter": "c", "amount": 2}}), json!({"ok": {"incremented": {"value": value}}}))
    };
    let count = |value: u64| {
        let call = json!({"counter_read": {"counter": "c", "consistency": "linearizable"}});
        (call, json!({"ok": {"count": {"value": value}}}))
    };
    assert_only(&[increment(2)], increment(4), increment(2));
    assert_only(&[increment(2), unknown(increment(0))], count(4), count(6));
}

#[test]
fn a_transaction_on_several_lists_is_atomic() {
    let lists =
        |steps: Value, results: Value| (json!({"lists": steps}), json!({"ok": {"lists": {"results": results}}}));
    let appends = json!([{"append": {"key": "y", "element": 1}}, {"append": {"key": "x", "element": 1}}]);
    let read = |key: &str, list: &[u64]| lists(json!([{"read": {"key": key}}]), json!([list]));
    assert_only(&[unknown(lists(appends, json!([]))), read("y", &[1])], read("x", &[1]), read("x", &[]));
}

#[test]
fn banks() {
    let open = written(json!({"bank_open": {"bank": "b", "accounts": {"x": 5, "y": 0}}}));
    let transfer = |amount: i64| written(json!({"transfer": {"bank": "b", "from": "x", "to": "y", "amount": amount}}));
    let read = |x: i64, y: i64| {
        let call = json!({"bank_read": {"bank": "b", "consistency": "linearizable"}});
        (call, json!({"ok": {"accounts": {"balances": {"x": x, "y": y}}}}))
    };
    let before = [open, transfer(3), unknown(transfer(4))];
    assert_only(&before, read(2, 3), read(5, 0));
    assert_only(&before, transfer(2), transfer(3));
}

#[test]
fn an_exhausted_search_is_undecided_and_an_empty_history_confirms_nothing() {
    for last in ["a", "b"] {
        let summary = Summary::of(&sequence(&[put("a"), put("b"), get(last)]), 300);
        assert_eq!((summary.total.undecided.operations, summary.exit_code()), (3, 3));
    }
    assert_eq!(exit_code(&[]), 3);
}
