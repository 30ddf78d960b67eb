//! Bank checker: money is neither created nor lost, and no account is overdrawn (TXN-1).
//!
//! A read of a bank must return exactly the accounts that were opened, with the opening total and no negative balance.
//! This also applies to stale reads, because each read observes a single revision. A read that started before the
//! opening was acknowledged may return no accounts.
//!
//! The transfers also give each balance a lower and an upper bound. A linearizable read must reflect every transfer
//! that was acknowledged before the read started, and `max_staleness_ms` moves that cutoff back by the given time
//! (LIN-4). No read may reflect a transfer that failed or that started after the read ended.

use super::check_each;
use super::sums::Sums;
use crate::{Call, History, Object, Operation, Outcome, Report, Response};
use std::collections::{BTreeMap, HashMap};

/// The name of this checker.
pub const NAME: &str = "bank";

/// Transfers into and out of an account, as (time, amount) pairs. A `must_*` transfer has definitely been applied by
/// that time, and a `can_*` transfer may have been.
#[derive(Default)]
struct Flows {
    must_in: Vec<(u64, i128)>,
    must_out: Vec<(u64, i128)>,
    can_in: Vec<(u64, i128)>,
    can_out: Vec<(u64, i128)>,
}

/// The opening balance of an account, and the sums of its transfers over time.
struct Account {
    opening_balance: i128,
    must_in: Sums,
    must_out: Sums,
    can_in: Sums,
    can_out: Sums,
}

/// Checks all banks of a history.
pub fn check(history: &History) -> Report {
    check_each(NAME, history, |object| matches!(object, Object::Bank(_)), check_bank)
}

fn check_bank(object: Object<'_>, operations: &[&Operation], report: &mut Report) {
    let mut opened: Option<(&Operation, &BTreeMap<String, i64>)> = None;
    let mut opened_twice = false;
    let mut flows: HashMap<&str, Flows> = HashMap::new();
    for operation in operations {
        match (&operation.call, &operation.outcome) {
            (_, Outcome::Failed(_)) => {}
            (Call::BankOpen { accounts, .. }, _) => {
                opened_twice |= opened.is_some();
                opened = Some((operation, accounts));
            }
            (Call::Transfer { from, to, amount, .. }, outcome) => {
                let amount = i128::from(*amount);
                let (started, acked_at) = (operation.start_ns, operation.end_ns);
                let acked_at = acked_at.filter(|_| matches!(outcome, Outcome::Ok(_)));
                let payer = flows.entry(from).or_default();
                payer.can_out.push((started, amount));
                payer.must_out.extend(acked_at.map(|acked_at| (acked_at, amount)));
                let payee = flows.entry(to).or_default();
                payee.can_in.push((started, amount));
                payee.must_in.extend(acked_at.map(|acked_at| (acked_at, amount)));
            }
            _ => {}
        }
    }
    if opened_twice {
        return report.undecided(object, "the bank was opened more than once");
    }
    let Some((open, accounts)) = opened else {
        return never_opened(object, operations, report);
    };
    let accounts: BTreeMap<&str, Account> = accounts
        .iter()
        .map(|(name, opening_balance)| {
            let flows = flows.remove(name.as_str()).unwrap_or_default();
            let account = Account {
                opening_balance: i128::from(*opening_balance),
                must_in: Sums::new(flows.must_in),
                must_out: Sums::new(flows.must_out),
                can_in: Sums::new(flows.can_in),
                can_out: Sums::new(flows.can_out),
            };
            (name.as_str(), account)
        })
        .collect();
    if let Some(name) = flows.keys().next() {
        return report.undecided(object, format!("a transfer uses account '{name}', which was never opened"));
    }
    for operation in operations {
        if let (Call::BankRead { consistency, .. }, Outcome::Ok(Response::Accounts { balances })) =
            (&operation.call, &operation.outcome)
        {
            let freshness_cutoff = consistency.freshness_cutoff(operation.start_ns);
            check_read(object, (operation, balances, freshness_cutoff), open, &accounts, report);
        }
    }
}

/// Checks that a bank without a successful opening has no accounts.
fn never_opened(object: Object<'_>, operations: &[&Operation], report: &mut Report) {
    let attempt = operations.iter().find(|operation| matches!(operation.call, Call::BankOpen { .. }));
    let found = operations.iter().find(|operation| match &operation.outcome {
        Outcome::Ok(Response::Accounts { balances }) => !balances.is_empty(),
        Outcome::Ok(_) => true,
        Outcome::Failed(_) | Outcome::Unknown(_) => false,
    });
    match (attempt, found) {
        (Some(attempt), Some(found)) => {
            let explanation = "accounts exist although opening the bank failed";
            report.add_violation("dirty read", object, explanation, &[found, attempt]);
        }
        (None, Some(_)) => report.undecided(object, "the bank is never opened in this history"),
        (_, None) => {}
    }
}

/// Checks the set of accounts, their total, and the bounds of each balance.
fn check_read(
    object: Object<'_>,
    (operation, balances, freshness_cutoff): (&Operation, &BTreeMap<String, i64>, Option<u64>),
    open: &Operation,
    accounts: &BTreeMap<&str, Account>,
    report: &mut Report,
) {
    let definitely_open = open.done_ns().is_some_and(|end| Some(end) < freshness_cutoff);
    if balances.is_empty() && !definitely_open {
        return;
    }
    if !balances.keys().map(String::as_str).eq(accounts.keys().copied()) {
        let explanation = "the accounts read differ from the accounts opened";
        return report.add_violation("wrong accounts", object, explanation, &[operation, open]);
    }
    let expected: i128 = accounts.values().map(|account| account.opening_balance).sum();
    let total: i128 = balances.values().map(|balance| i128::from(*balance)).sum();
    if total != expected {
        let explanation = format!("the balances add up to {total}, but the opening total was {expected}");
        return report.add_violation("wrong total", object, explanation, &[operation, open]);
    }
    for (name, balance) in balances {
        if *balance < 0 {
            let explanation = format!("'{name}' has a balance of {balance}");
            report.add_violation("negative balance", object, explanation, &[operation]);
        }
        let account = &accounts[name.as_str()];
        let balance = i128::from(*balance);
        let end = operation.end_ns.unwrap_or(u64::MAX);
        let started = freshness_cutoff.unwrap_or(0);
        let min = account.opening_balance + account.must_in.before(started) - account.can_out.until(end);
        let max = account.opening_balance + account.can_in.until(end) - account.must_out.before(started);
        if balance < min || balance > max {
            let explanation = format!(
                "'{name}' has a balance of {balance}, but the acknowledged and started transfers allow only {min} \
                 to {max}: a transfer was lost, applied twice, or applied although it failed"
            );
            report.add_violation("wrong balance", object, explanation, &[operation]);
        }
    }
}
