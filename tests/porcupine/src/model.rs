//! The sequential specification of the objects, in the form that porcupine-rs needs.

use crate::operation::{Call, MicroOp, Operation, Outcome, Response};
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The result of the search for one object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Confirmed,
    Undecided,
    Rejected,
}

/// Returns the response to an operation, or `None` if its outcome is unknown.
pub fn response(operation: &Operation) -> Option<&Response> {
    if let Outcome::Ok(response) = &operation.outcome { Some(response) } else { None }
}

/// Searches for a linearization of the operations on one object.
pub fn check(operations: &[&Operation], budget_bytes: usize) -> Verdict {
    let budget = Budget { left: AtomicUsize::new(budget_bytes), bitmap_bytes: operations.len() / 8 };
    let time = |ns: u64| i64::try_from(ns).unwrap_or(i64::MAX);
    let history: Vec<porcupine_rs::Operation<Store<'_>>> = operations
        .iter()
        .map(|operation| porcupine_rs::Operation {
            client_id: None,
            call_time: time(operation.start_ns),
            // An operation with an unknown outcome never returns. It may then be ordered after all others, where no
            // response depends on it, which is the same as never taking effect.
            return_time: response(operation).and(operation.end_ns).map_or(i64::MAX, time),
            op: (*operation, &budget),
            metadata: None,
        })
        .collect();
    match (porcupine_rs::check_operations(&history), budget.left.load(Relaxed)) {
        (true, _) => Verdict::Confirmed,
        (false, 0) => Verdict::Undecided,
        (false, _) => Verdict::Rejected,
    }
}

/// Ends a search by refusing all further steps. Unlike a timeout, this bounds the memory, and gives the same result on
/// every machine.
#[derive(Debug)]
struct Budget {
    left: AtomicUsize,
    /// The search stores each state with one bit per operation.
    bitmap_bytes: usize,
}

#[derive(Clone)]
struct Store<'a>(PhantomData<&'a ()>);

impl<'a> porcupine_rs::Model for Store<'a> {
    type State = State<'a>;
    type Op = (&'a Operation, &'a Budget);
    type Metadata = ();

    fn init() -> State<'a> {
        State::default()
    }

    fn step(state: &State<'a>, (operation, budget): &Self::Op) -> (bool, State<'a>) {
        let left = budget.left.load(Relaxed);
        if left == 0 {
            return (false, State::default());
        }
        budget.left.store(left.saturating_sub(state.bytes() + budget.bitmap_bytes), Relaxed);
        let mut next = state.clone();
        (next.apply(&operation.call, response(operation)), next)
    }
}

/// The state of one object. Only the field for its kind is used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State<'a> {
    register: Option<&'a str>,
    counter: u64,
    /// The elements in ascending order.
    set: Vec<u64>,
    lists: BTreeMap<&'a str, Vec<u64>>,
    balances: BTreeMap<&'a str, i64>,
}

impl<'a> State<'a> {
    /// Estimates the memory of a stored state.
    fn bytes(&self) -> usize {
        let elements = self.set.len() + self.lists.values().map(Vec::len).sum::<usize>();
        256 + 64 * (self.lists.len() + self.balances.len()) + 8 * elements
    }

    /// Performs a call, and returns whether it would have this response. An unknown response always matches.
    fn apply(&mut self, call: &'a Call, response: Option<&Response>) -> bool {
        match call {
            Call::Get { .. } => {
                matches!(response, Some(Response::Value { value, .. }) if value.as_deref() == self.register)
            }
            Call::Put { value, .. } => {
                self.register = Some(value);
                true
            }
            Call::Delete { .. } => {
                let existed = self.register.take().is_some();
                response.is_none_or(|it| matches!(it, Response::Deleted { deleted, .. } if *deleted == existed))
            }
            Call::CompareAndSwap { expected, new, .. } => {
                let holds = expected.as_deref() == self.register;
                if holds {
                    self.register = Some(new);
                }
                response.is_none_or(|it| matches!(it, Response::Swapped { succeeded, .. } if *succeeded == holds))
            }
            Call::Lists(steps) => self.transact(steps, response),
            Call::SetAdd { element, .. } => {
                if let Err(index) = self.set.binary_search(element) {
                    self.set.insert(index, *element);
                }
                true
            }
            Call::SetRead { .. } => matches!(response, Some(Response::Set { elements }) if self.has_exactly(elements)),
            Call::Increment { amount, .. } => {
                self.counter += amount;
                !matches!(response, Some(Response::Incremented { value: Some(value), .. }) if *value != self.counter)
            }
            Call::CounterRead { .. } => response == Some(&Response::Count { value: self.counter }),
            Call::BankOpen { accounts, .. } => {
                self.balances = balances(accounts).collect();
                true
            }
            // Without funds, a transfer fails and changes nothing, so it cannot have been acknowledged.
            Call::Transfer { from, to, amount, .. } => self.transfer(from, to, *amount) || response.is_none(),
            Call::BankRead { .. } => {
                let own = self.balances.iter().map(|(name, balance)| (*name, *balance));
                matches!(response, Some(Response::Accounts { balances: read }) if balances(read).eq(own))
            }
        }
    }

    fn has_exactly(&self, elements: &[u64]) -> bool {
        elements.len() == self.set.len() && {
            let mut sorted = elements.to_vec();
            sorted.sort_unstable();
            sorted == self.set
        }
    }

    fn transact(&mut self, steps: &'a [MicroOp], response: Option<&Response>) -> bool {
        let perform = |step: &'a MicroOp| match step {
            MicroOp::Append { key, element } => {
                self.lists.entry(key).or_default().push(*element);
                None
            }
            MicroOp::Read { key } => Some(self.lists.get(key.as_str()).cloned().unwrap_or_default()),
        };
        let read: Vec<Option<Vec<u64>>> = steps.iter().map(perform).collect();
        response.is_none_or(|it| matches!(it, Response::Lists { results, .. } if *results == read))
    }

    /// Returns whether the money was moved.
    fn transfer(&mut self, from: &'a str, to: &'a str, amount: i64) -> bool {
        let is_covered = self.balances.get(from).is_some_and(|balance| *balance >= amount);
        if is_covered {
            *self.balances.entry(from).or_default() -= amount;
            *self.balances.entry(to).or_default() += amount;
        }
        is_covered
    }
}

fn balances(accounts: &BTreeMap<String, i64>) -> impl Iterator<Item = (&str, i64)> {
    accounts.iter().map(|(name, balance)| (name.as_str(), *balance))
}
