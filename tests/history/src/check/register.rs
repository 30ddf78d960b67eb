//! Register checker: the gets, puts, deletes and compare-and-swaps of a key are linearizable (LIN-1).
//!
//! For each key, there must be a total order of its operations that respects real time and explains every response. The
//! key is initially absent. Failed operations are omitted, so any effect that they have is a violation. An operation
//! with an unknown outcome may take effect at any time after its start, or never. A read with `max_staleness_ms` is
//! treated as if it had started that much earlier (LIN-4). [`committed`](super::committed) checks other stale reads and
//! reads at a revision.
//!
//! Keys are checked independently. This is sufficient, because a history is linearizable if and only if the history of
//! each object is.

use super::source::{Source, source};
use super::{Options, check_each};
use crate::linear::{Conflict, Linearization, Model, Timed, linearize};
use crate::{Call, History, Object, Operation, Outcome, Report, Response};
use std::collections::{HashMap, HashSet};

/// Number of operations from the end of the order that are included in a violation.
const ORDER_SHOWN: usize = 5;

/// The name of this checker.
pub const NAME: &str = "register";

/// The index of a value in the key's [`Values`].
type Value = u32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Step {
    Read(Option<Value>),
    Write(Value),
    /// A delete, with whether the key existed, if known.
    Delete(Option<bool>),
    /// A compare-and-swap: the expected value, the new value, and whether it succeeded, if known.
    Swap(Option<Value>, Value, Option<bool>),
}

#[derive(Default)]
struct Register {
    /// Values that are known to have only one writer.
    written_once: HashSet<Value>,
}

impl Register {
    fn with_single_writers(operations: &[Timed<Step>]) -> Register {
        let mut writers: HashMap<Value, usize> = HashMap::new();
        for operation in operations {
            if let Step::Write(value) | Step::Swap(_, value, None | Some(true)) = operation.step {
                *writers.entry(value).or_default() += 1;
            }
        }
        Register { written_once: writers.into_iter().filter(|(_, count)| *count == 1).map(|it| it.0).collect() }
    }
}

impl Model for Register {
    type State = Option<Value>;
    type Step = Step;

    fn initial(&self) -> Option<Value> {
        None
    }

    fn apply(&self, state: &Option<Value>, step: &Step) -> Option<Option<Value>> {
        match *step {
            Step::Read(value) => (value == *state).then_some(value),
            Step::Write(value) => Some(Some(value)),
            Step::Delete(None) => Some(None),
            Step::Delete(Some(deleted)) => (deleted == state.is_some()).then_some(None),
            Step::Swap(expected, new, succeeded) => {
                let holds = expected == *state;
                if succeeded.is_some_and(|succeeded| succeeded != holds) {
                    return None;
                }
                Some(if holds { Some(new) } else { *state })
            }
        }
    }

    fn is_read(&self, step: &Step) -> bool {
        matches!(step, Step::Read(_) | Step::Delete(Some(false)) | Step::Swap(_, _, Some(false)))
    }

    fn needed_state(&self, step: &Step) -> Option<Option<Value>> {
        value_read(*step).filter(|value| self.written_once.contains(value)).map(Some)
    }
}

/// Maps the values of one key to small integers. All unobserved values share one integer, which leaves the search fewer
/// orders to try.
struct Values<'a> {
    numbers: HashMap<&'a str, Value>,
    texts: Vec<&'a str>,
}

/// The placeholder for values that appear in no response.
const OTHER: &str = "(a value that was never read)";

impl<'a> Values<'a> {
    /// Numbers the values that reads return or that compare-and-swaps expect.
    fn new(operations: &[&'a Operation]) -> Values<'a> {
        let mut values = Values { numbers: HashMap::new(), texts: vec![OTHER] };
        for operation in operations {
            let found = match (&operation.call, &operation.outcome) {
                (Call::CompareAndSwap { expected, .. }, _) => expected.as_deref(),
                (_, Outcome::Ok(Response::Value { value, .. })) => value.as_deref(),
                _ => None,
            };
            if let Some(text) = found {
                let texts = &mut values.texts;
                values.numbers.entry(text).or_insert_with(|| {
                    texts.push(text);
                    Value::try_from(texts.len() - 1).expect("a key should have fewer than 2^32 values")
                });
            }
        }
        values
    }

    fn number(&self, text: &str) -> Value {
        self.numbers.get(text).copied().unwrap_or(0)
    }

    fn describe(&self, value: Option<Value>) -> String {
        match value {
            Some(number) => format!("'{}'", self.texts[number as usize]),
            None => "absent".to_owned(),
        }
    }
}

/// Checks all registers of a history.
pub fn check(history: &History, options: &Options) -> Report {
    check_each(
        NAME,
        history,
        |object| matches!(object, Object::Register(_)),
        |object, operations, report| check_key(object, operations, options, report),
    )
}

fn check_key(object: Object<'_>, operations: &[&Operation], options: &Options, report: &mut Report) {
    let values = Values::new(operations);
    let mut timed: Vec<Timed<Step>> = Vec::with_capacity(operations.len());
    let mut included: Vec<&Operation> = Vec::with_capacity(operations.len());
    for operation in operations {
        let start = match &operation.call {
            Call::Get { consistency, .. } => consistency.freshness_cutoff(operation.start_ns),
            _ => Some(operation.start_ns),
        };
        if let (Some(start), Some(step)) = (start, step(operation, &values)) {
            timed.push(Timed { start, end: operation.done_ns(), step });
            included.push(operation);
        }
    }
    let mut result = linearize(&Register::default(), &timed, options.positions_max);
    // This search copes with far more concurrent writes. It comes second because it blames a stale read on the write
    // that the read has missed, which makes the report harder to understand.
    if matches!(result, Linearization::LimitReached(_)) {
        result = linearize(&Register::with_single_writers(&timed), &timed, options.positions_max);
    }
    match result {
        Linearization::Exists => {}
        Linearization::LimitReached(positions) => {
            report.undecided(object, format!("the search found no valid order within {positions} positions"))
        }
        Linearization::Impossible(conflict) => {
            explain(object, operations, &included, &timed, &values, &conflict, report);
        }
    }
}

/// Converts an operation to a step of the model, or returns `None` if the search omits it.
fn step(operation: &Operation, values: &Values<'_>) -> Option<Step> {
    let response = match &operation.outcome {
        Outcome::Ok(response) => Some(response),
        Outcome::Unknown(_) => None,
        Outcome::Failed(_) => return None,
    };
    match (&operation.call, response) {
        (Call::Get { .. }, Some(Response::Value { value, .. })) => {
            Some(Step::Read(value.as_deref().map(|text| values.number(text))))
        }
        (Call::Put { value, .. }, _) => Some(Step::Write(values.number(value))),
        (Call::Delete { .. }, Some(Response::Deleted { deleted, .. })) => Some(Step::Delete(Some(*deleted))),
        (Call::Delete { .. }, None) => Some(Step::Delete(None)),
        (Call::CompareAndSwap { expected, new, .. }, response) => {
            let succeeded = match response {
                Some(Response::Swapped { succeeded, .. }) => Some(*succeeded),
                _ => None,
            };
            let expected = expected.as_deref().map(|text| values.number(text));
            Some(Step::Swap(expected, values.number(new), succeeded))
        }
        _ => None,
    }
}

/// Returns the value that the key must have had according to the response, if any.
fn value_read(step: Step) -> Option<Value> {
    match step {
        Step::Read(value) => value,
        Step::Swap(expected, _, Some(true)) => expected,
        _ => None,
    }
}

/// Reports that no valid order exists, with the operations that demonstrate it.
fn explain(
    object: Object<'_>,
    all: &[&Operation],
    included: &[&Operation],
    timed: &[Timed<Step>],
    values: &Values<'_>,
    conflict: &Conflict<Option<Value>>,
    report: &mut Report,
) {
    let stuck = conflict.stuck;
    let operation = included[stuck];
    let mut operations = vec![operation];
    let end_of_order = conflict.order.len().saturating_sub(ORDER_SHOWN);
    let order = conflict.order[end_of_order..].iter();
    operations.extend(order.map(|&index| included[index]));
    let mut explanation = format!(
        "no order that respects real time explains T1: an order that explains all operations that returned earlier \
         ends with T2 to T{} and leaves the key {}",
        operations.len(),
        values.describe(conflict.state)
    );
    if operations.len() == 1 {
        explanation = "no order explains T1, the first operation to return".to_owned();
    }
    if let Some(number) = value_read(timed[stuck].step) {
        let text = values.texts[number as usize];
        match source(text, operation, all) {
            Source::Possible(writers) => {
                let known = operations.len();
                operations.extend(writers.into_iter().take(2));
                let mut at = known;
                while at < operations.len() {
                    if operations[..known].iter().any(|other| std::ptr::eq(*other, operations[at])) {
                        operations.remove(at);
                    } else {
                        at += 1;
                    }
                }
                if operations.len() > known {
                    explanation += &format!("; the value that T1 observed was written by T{}", known + 1);
                }
            }
            impossible => return impossible.report_if_impossible(object, text, operation, report),
        }
    }
    let open = timed.iter().enumerate().filter(|&(index, other)| {
        index != stuck
            && other.end.is_none_or(|end| end >= timed[stuck].start)
            && timed[stuck].end.is_none_or(|end| other.start <= end)
    });
    explanation += &format!("; none of the {} concurrent operations explains it", open.count());
    report.add_violation("not linearizable", object, explanation, &operations);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Random;

    fn timed(start: u64, end: u64, step: Step) -> Timed<Step> {
        Timed { start, end: Some(end), step }
    }

    #[test]
    fn single_writers_decide_a_burst_of_writes() {
        // The write that returns first took effect after the second.
        let mut burst: Vec<_> = (1..=40).map(|value| timed(0, 10 * u64::from(value), Step::Write(value))).collect();
        burst.push(timed(25, 26, Step::Read(Some(1))));
        assert_eq!(linearize(&Register::default(), &burst, 1000), Linearization::LimitReached(1000));
        assert_eq!(linearize(&Register::with_single_writers(&burst), &burst, 1000), Linearization::Exists);
    }

    #[test]
    fn single_writers_do_not_change_a_verdict() {
        let mut verdicts = [0, 0];
        for seed in 0..3000 {
            let mut random = Random::new(seed);
            let mut operation = |_| {
                let [value, new] = [(); 2].map(|()| *random.pick(&[1, 2, 3]));
                let (start, duration) = (random.below(20), random.below(15));
                match random.below(8) {
                    0 => Timed { start, end: None, step: Step::Write(value) },
                    1 => Timed { start, end: None, step: Step::Swap(Some(value), new, None) },
                    2 => timed(start, start + duration, Step::Swap(Some(value), new, Some(true))),
                    3..6 => timed(start, start + duration, Step::Write(value)),
                    _ => timed(start, start + duration, Step::Read(Some(value))),
                }
            };
            let history: Vec<_> = (0..7).map(&mut operation).collect();
            let exists = |model| linearize(&model, &history, usize::MAX) == Linearization::Exists;
            let expected = exists(Register::default());
            assert_eq!(exists(Register::with_single_writers(&history)), expected, "seed {seed}: {history:?}");
            verdicts[usize::from(expected)] += 1;
        }
        assert!(verdicts.iter().all(|count| *count > 300), "{verdicts:?}");
    }
}
