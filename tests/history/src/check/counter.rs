//! Counter checker: every increment is applied exactly once (ONCE-1).
//!
//! A read must include all increments that were acknowledged before it started, and must not return less than any read
//! that ended before it started. It may include only increments that started before it ended and did not fail. The
//! value in the response to an increment has the same bounds, and two acknowledged increments never cover the same
//! range of values. Once all clients have finished, acknowledged ≤ value ≤ acknowledged + unknown. For a read with
//! `max_staleness_ms`, the cutoff of the lower bound moves back by that time (LIN-4). A stale read has no lower bound.
//!
//! The checker can miss a failed increment that was applied anyway, if other increments have an unknown outcome.

use super::check_each;
use super::sums::Sums;
use crate::{Call, History, Object, Operation, Outcome, Report, Response};

/// The name of this checker.
pub const NAME: &str = "counter";

/// A counter value in the response to an operation.
struct Observation<'a> {
    operation: &'a Operation,
    value: u64,
    /// The amount that the operation itself added to `value`.
    own: u64,
    /// The value must reflect all writes acknowledged before this time. It may be arbitrarily stale if this is `None`.
    freshness_cutoff: Option<u64>,
}

/// Checks all counters of a history.
pub fn check(history: &History) -> Report {
    check_each(NAME, history, |object| matches!(object, Object::Counter(_)), check_counter)
}

fn check_counter(object: Object<'_>, operations: &[&Operation], report: &mut Report) {
    let mut must = Vec::new();
    let mut can = Vec::new();
    let mut observations: Vec<Observation<'_>> = Vec::new();
    for operation in operations {
        match (&operation.call, &operation.outcome) {
            (Call::Increment { amount, .. }, outcome) => {
                if !matches!(outcome, Outcome::Failed(_)) {
                    can.push((operation.start_ns, i128::from(*amount)));
                }
                if let (Outcome::Ok(response), Some(end)) = (outcome, operation.end_ns) {
                    must.push((end, i128::from(*amount)));
                    if let Response::Incremented { value: Some(value), .. } = response {
                        observations.push(Observation {
                            operation,
                            value: *value,
                            own: *amount,
                            freshness_cutoff: Some(operation.start_ns),
                        });
                    }
                }
            }
            (Call::CounterRead { consistency, .. }, Outcome::Ok(Response::Count { value })) => {
                observations.push(Observation {
                    operation,
                    value: *value,
                    own: 0,
                    freshness_cutoff: consistency.freshness_cutoff(operation.start_ns),
                })
            }
            _ => {}
        }
    }
    let (must, can) = (Sums::new(must), Sums::new(can));
    for observation in &observations {
        check_bounds(object, observation, &must, &can, report);
    }
    check_order(object, &observations, report);
    check_steps(object, &mut observations, report);
}

/// Checks a value against the increments that must have been applied and those that may have been.
fn check_bounds(object: Object<'_>, observation: &Observation<'_>, must: &Sums, can: &Sums, report: &mut Report) {
    let operation = observation.operation;
    let value = i128::from(observation.value);
    let min = observation.freshness_cutoff.map_or(0, |time| must.before(time) + i128::from(observation.own));
    let max = can.until(operation.end_ns.unwrap_or(u64::MAX));
    if value < min {
        let explanation = format!("the counter was at {value}, but the acknowledged increments add up to {min}");
        report.add_violation("lost increment", object, explanation, &[operation]);
    } else if value > max {
        let explanation = format!(
            "the counter was at {value}, but the increments that may have been applied add up to {max}: an \
             increment was applied twice, or applied although it failed"
        );
        report.add_violation("counted too often", object, explanation, &[operation]);
    }
}

/// Checks that no operation observes a smaller value than an operation that ended before its freshness cutoff.
fn check_order(object: Object<'_>, observations: &[Observation<'_>], report: &mut Report) {
    let mut by_end: Vec<&Observation<'_>> = observations.iter().collect();
    by_end.sort_by_key(|observation| observation.operation.end_ns);
    let mut by_start: Vec<&Observation<'_>> =
        observations.iter().filter(|observation| observation.freshness_cutoff.is_some()).collect();
    by_start.sort_by_key(|observation| observation.freshness_cutoff);
    let mut ended = by_end.into_iter().peekable();
    let mut highest: Option<&Observation<'_>> = None;
    for observation in by_start {
        while let Some(earlier) = ended.next_if(|earlier| earlier.operation.end_ns < observation.freshness_cutoff) {
            if highest.is_none_or(|highest| highest.value < earlier.value) {
                highest = Some(earlier);
            }
        }
        if let Some(earlier) = highest
            && observation.value < earlier.value + observation.own
        {
            let explanation = format!(
                "the counter was at {} and later at {}{}",
                earlier.value,
                observation.value,
                if observation.own > 0 {
                    format!(", after a further increment of {}", observation.own)
                } else {
                    String::new()
                }
            );
            report.add_violation("went backwards", object, explanation, &[earlier.operation, observation.operation]);
        }
    }
}

/// Checks that no two increments cover overlapping ranges of values.
fn check_steps(object: Object<'_>, observations: &mut Vec<Observation<'_>>, report: &mut Report) {
    observations.retain(|observation| observation.own > 0);
    observations.sort_by_key(|observation| observation.value);
    for pair in observations.windows(2) {
        let [low, high] = pair else { continue };
        if high.value.saturating_sub(high.own) < low.value {
            let explanation = format!(
                "one increment moved the counter from {} to {}, another from {} to {}",
                low.value.saturating_sub(low.own),
                low.value,
                high.value.saturating_sub(high.own),
                high.value
            );
            report.add_violation("lost update", object, explanation, &[low.operation, high.operation]);
        }
    }
}
