//! Tests reads with `max_staleness_ms` (LIN-4).

use super::{add, add_to, assert_holds, count, elements, incremented, members, registers};
use crate::support::{assert_finds, get_at, history, ok, put, value, written};
use mareedb_history::check::{bank, counter, set};
use mareedb_history::{Call, Consistency, Operation, Response};
use std::collections::BTreeMap;

const MS: u64 = 1_000_000;
const RECENT: Consistency = Consistency::MaxStalenessMs(2);

/// Returns a write that is acknowledged at 1 ms, and a read that starts at `ms` milliseconds.
fn read_after(ms: u64, write: (Call, Response), read: (Call, Response)) -> Vec<Operation> {
    vec![ok(1, 0, MS, write.0, write.1), ok(2, ms * MS, ms * MS + 1, read.0, read.1)]
}

#[test]
fn reads_beyond_the_staleness_bound_are_detected() {
    let register = |ms| {
        let write = (put("k", "a"), written(1));
        registers(read_after(ms, write, (get_at("k", RECENT), value(None, None))))
    };
    assert_holds(&register(2));
    assert_finds(&register(4), "not linearizable", 2);
    let set = |ms| {
        let write = (add(1), written(1));
        let read = (members(RECENT), elements(&[]));
        set::check(&history(read_after(ms, write, read)))
    };
    assert_holds(&set(2));
    assert_finds(&set(4), "lost element", 2);
    let counter = |ms| {
        let write = (add_to(1), incremented(None));
        let read = (count(RECENT), Response::Count { value: 0 });
        counter::check(&history(read_after(ms, write, read)))
    };
    assert_holds(&counter(2));
    assert_finds(&counter(4), "lost increment", 1);
    let bank = |ms| {
        let bank = || "b".to_owned();
        let accounts = BTreeMap::from([("x".to_owned(), 1)]);
        let open = Call::BankOpen { bank: bank(), accounts };
        let read = Call::BankRead { bank: bank(), consistency: RECENT };
        let balances = BTreeMap::new();
        let read = (read, Response::Accounts { balances });
        bank::check(&history(read_after(ms, (open, written(1)), read)))
    };
    assert_holds(&bank(2));
    assert_finds(&bank(4), "wrong accounts", 2);
}

/// A read may also miss data that an earlier read returned, but only within its staleness bound.
#[test]
fn reads_may_regress_within_the_staleness_bound() {
    let reads = |ms| {
        let open = ok(1, 0, 90 * MS, add(1), written(1));
        let seen = ok(2, 0, MS, members(Consistency::Linearizable), elements(&[1]));
        let later = ok(3, ms * MS, ms * MS + 1, members(RECENT), elements(&[]));
        set::check(&history(vec![open, seen, later]))
    };
    assert_holds(&reads(2));
    assert_finds(&reads(4), "vanished element", 2);
}
