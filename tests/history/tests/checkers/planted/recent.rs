//! Tests reads with `max_staleness_ms` (LIN-4).

use super::{add, add_to, count, elements, holds, incremented, members, registers};
use crate::support::{finds, get_at, history, ok, put, value, written};
use mareedb_history::check::{bank, counter, set};
use mareedb_history::{Answer, Call, Consistency, Operation};
use std::collections::BTreeMap;

const MS: u64 = 1_000_000;
const RECENT: Consistency = Consistency::MaxStalenessMs(2);

/// Returns a write that is acknowledged at 1 ms, and a read that starts at `ms` milliseconds.
fn read_after(ms: u64, write: (Call, Answer), read: (Call, Answer)) -> Vec<Operation> {
    vec![ok(1, 0, MS, write.0, write.1), ok(2, ms * MS, ms * MS + 1, read.0, read.1)]
}

#[test]
fn what_is_older_than_allowed_is_found() {
    let register = |ms| {
        let write = (put("k", "a"), written(1));
        registers(read_after(ms, write, (get_at("k", RECENT), value(None, None))))
    };
    holds(&register(2));
    finds(&register(4), "not linearizable", 2);
    let set = |ms| {
        let write = (add(1), written(1));
        let read = (members(RECENT), elements(&[]));
        set::check(&history(read_after(ms, write, read)))
    };
    holds(&set(2));
    finds(&set(4), "lost element", 2);
    let counter = |ms| {
        let write = (add_to(1), incremented(None));
        let read = (count(RECENT), Answer::Count { value: 0 });
        counter::check(&history(read_after(ms, write, read)))
    };
    holds(&counter(2));
    finds(&counter(4), "lost increment", 1);
    let bank = |ms| {
        let bank = || "b".to_owned();
        let accounts = BTreeMap::from([("x".to_owned(), 1)]);
        let open = Call::BankOpen { bank: bank(), accounts };
        let read = Call::BankRead { bank: bank(), consistency: RECENT };
        let balances = BTreeMap::new();
        let read = (read, Answer::Accounts { balances });
        bank::check(&history(read_after(ms, (open, written(1)), read)))
    };
    holds(&bank(2));
    finds(&bank(4), "wrong accounts", 2);
}

/// A read may also miss data that an earlier read returned, but only within its staleness bound.
#[test]
fn a_read_with_a_limit_goes_back_so_far() {
    let reads = |ms| {
        let open = ok(1, 0, 90 * MS, add(1), written(1));
        let seen = ok(2, 0, MS, members(Consistency::Linearizable), elements(&[1]));
        let later = ok(3, ms * MS, ms * MS + 1, members(RECENT), elements(&[]));
        set::check(&history(vec![open, seen, later]))
    };
    holds(&reads(2));
    finds(&reads(4), "vanished element", 2);
}
