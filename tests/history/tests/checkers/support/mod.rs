//! Test helpers: short constructors for operations, and an exhaustive search for linearizations of small histories.

// Each test uses only some of these helpers.
#![allow(dead_code)]

use mareedb_history::{Call, Consistency, History, MicroOp, Operation, Outcome, Report, Response};
use std::collections::BTreeMap;

/// Creates an acknowledged operation.
pub fn ok(process: u64, start_ns: u64, end_ns: u64, call: Call, response: Response) -> Operation {
    with_outcome(process, start_ns, end_ns, call, Outcome::Ok(response))
}

/// Creates an operation with the given outcome.
pub fn with_outcome(process: u64, start_ns: u64, end_ns: u64, call: Call, outcome: Outcome) -> Operation {
    Operation { process, node: "node-1".to_owned(), start_ns, end_ns: Some(end_ns), call, outcome }
}

pub fn failed() -> Outcome {
    Outcome::Failed("NO_QUORUM".to_owned())
}

pub fn unknown() -> Outcome {
    Outcome::Unknown("OUTCOME_UNKNOWN".to_owned())
}

pub fn history(operations: Vec<Operation>) -> History {
    History::new(operations).expect("the history should be valid")
}

pub fn get(key: &str) -> Call {
    Call::Get { key: key.to_owned(), consistency: Consistency::Linearizable }
}

pub fn get_at(key: &str, consistency: Consistency) -> Call {
    Call::Get { key: key.to_owned(), consistency }
}

pub fn put(key: &str, value: &str) -> Call {
    Call::Put { key: key.to_owned(), value: value.to_owned() }
}

pub fn swap(key: &str, expected: Option<&str>, new: &str) -> Call {
    Call::CompareAndSwap { key: key.to_owned(), expected: expected.map(str::to_owned), new: new.to_owned() }
}

pub fn value(value: Option<&str>, revision: Option<u64>) -> Response {
    Response::Value { value: value.map(str::to_owned), revision }
}

pub fn written(revision: u64) -> Response {
    Response::Written { revision: Some(revision) }
}

pub fn append(key: &str, element: u64) -> MicroOp {
    MicroOp::Append { key: key.to_owned(), element }
}

pub fn read(key: &str) -> MicroOp {
    MicroOp::Read { key: key.to_owned() }
}

pub fn lists(results: Vec<Option<Vec<u64>>>) -> Response {
    Response::Lists { results, revision: None }
}

/// Asserts that the report contains this anomaly with `count` operations.
pub fn assert_finds(report: &Report, anomaly: &str, count: usize) {
    let found: Vec<_> = report.violations.iter().map(|v| (v.anomaly.as_str(), v.operations.len())).collect();
    assert!(
        found.contains(&(anomaly, count)),
        "expected {anomaly} with {count} operations from checker {}, found {found:?}: {report:#?}",
        report.checker
    );
    assert_eq!(report.violations_total, report.violations.len() as u64);
}

/// A sequential model of the database.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Sequential {
    registers: BTreeMap<String, String>,
    lists: BTreeMap<String, Vec<u64>>,
    sets: BTreeMap<String, Vec<u64>>,
    counters: BTreeMap<String, u64>,
    banks: BTreeMap<String, BTreeMap<String, i64>>,
}

impl Sequential {
    /// Applies a call. Returns `None` if a transfer fails because of insufficient funds.
    pub fn apply(&mut self, call: &Call) -> Option<Response> {
        let revision = None;
        Some(match call {
            Call::Get { key, .. } => value(self.registers.get(key).map(String::as_str), None),
            Call::Put { key, value } => {
                self.registers.insert(key.clone(), value.clone());
                Response::Written { revision }
            }
            Call::Delete { key } => Response::Deleted { deleted: self.registers.remove(key).is_some(), revision },
            Call::CompareAndSwap { key, expected, new } => {
                let succeeded = self.registers.get(key) == expected.as_ref();
                if succeeded {
                    self.registers.insert(key.clone(), new.clone());
                }
                Response::Swapped { succeeded, revision }
            }
            Call::Lists(steps) => {
                let mut results = Vec::new();
                for step in steps {
                    results.push(match step {
                        MicroOp::Append { key, element } => {
                            self.lists.entry(key.clone()).or_default().push(*element);
                            None
                        }
                        MicroOp::Read { key } => Some(self.lists.get(key).cloned().unwrap_or_default()),
                    });
                }
                Response::Lists { results, revision }
            }
            Call::SetAdd { set, element } => {
                let elements = self.sets.entry(set.clone()).or_default();
                elements.push(*element);
                elements.sort_unstable();
                Response::Written { revision }
            }
            Call::SetRead { set, .. } => Response::Set { elements: self.sets.get(set).cloned().unwrap_or_default() },
            Call::Increment { counter, amount } => {
                let value = self.counters.entry(counter.clone()).or_default();
                *value += amount;
                Response::Incremented { value: Some(*value), revision }
            }
            Call::CounterRead { counter, .. } => {
                Response::Count { value: self.counters.get(counter).copied().unwrap_or_default() }
            }
            Call::BankOpen { bank, accounts } => {
                self.banks.insert(bank.clone(), accounts.clone());
                Response::Written { revision }
            }
            Call::Transfer { bank, from, to, amount } => {
                let accounts = self.banks.get_mut(bank)?;
                let payer = accounts.get_mut(from).filter(|balance| **balance >= *amount)?;
                *payer -= amount;
                *accounts.get_mut(to)? += amount;
                Response::Written { revision }
            }
            Call::BankRead { bank, .. } => {
                Response::Accounts { balances: self.banks.get(bank).cloned().unwrap_or_default() }
            }
        })
    }
}

/// Returns whether some order of the operations respects real time and explains every response, by trying all orders.
pub fn is_linearizable(operations: &[Operation]) -> bool {
    let left: Vec<&Operation> =
        operations.iter().filter(|operation| !matches!(operation.outcome, Outcome::Failed(_))).collect();
    search(&left, &Sequential::default())
}

fn search(left: &[&Operation], state: &Sequential) -> bool {
    let required = |operation: &&Operation| matches!(operation.outcome, Outcome::Ok(_));
    if !left.iter().any(required) {
        return true;
    }
    (0..left.len()).any(|at| {
        let next = left[at];
        let too_early = left.iter().any(|other| other.done_ns().is_some_and(|end| end < next.start_ns));
        if too_early {
            return false;
        }
        let mut after = state.clone();
        let response = after.apply(&next.call);
        let fits = match &next.outcome {
            Outcome::Ok(expected) => response.as_ref() == Some(expected),
            Outcome::Failed(_) | Outcome::Unknown(_) => true,
        };
        let mut rest = left.to_vec();
        rest.remove(at);
        fits && search(&rest, &after)
    })
}
