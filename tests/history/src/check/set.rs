//! Set checker: no acknowledged element is lost (DUR-1), only added elements appear, and all reads agree on the order
//! of additions.
//!
//! Elements are never removed, so each state of a set contains the previous one. The rules for each set are:
//! - A read contains no duplicates, and no element whose add is missing, failed, or started after the read ended.
//! - A linearizable read contains every element that was acknowledged or read before it started. `max_staleness_ms`
//!   moves that cutoff back by the given time (LIN-4).
//! - A read that contains an element also contains every element that was acknowledged before the add of that element
//!   started. Even a stale read observes a single revision.
//! - For any two reads, one is a subset of the other.

use super::check_each;
use crate::{Call, History, Object, Operation, Outcome, Report, Response};
use std::collections::HashMap;

/// The name of this checker.
pub const NAME: &str = "set";

/// A successful read.
struct Read<'a> {
    operation: &'a Operation,
    /// The elements, sorted and deduplicated.
    elements: Vec<u64>,
    /// The read must reflect all writes acknowledged before this time. It may be arbitrarily stale if this is `None`.
    freshness_cutoff: Option<u64>,
}

/// Checks all sets of a history.
pub fn check(history: &History) -> Report {
    check_each(NAME, history, |object| matches!(object, Object::Set(_)), check_set)
}

fn check_set(object: Object<'_>, operations: &[&Operation], report: &mut Report) {
    let mut adds: HashMap<u64, &Operation> = HashMap::new();
    let mut acknowledged: Vec<(u64, u64)> = Vec::new();
    let mut reads: Vec<Read<'_>> = Vec::new();
    for operation in operations {
        match (&operation.call, &operation.outcome) {
            (Call::SetAdd { element, .. }, outcome) => {
                if adds.insert(*element, operation).is_some() {
                    return report.undecided(object, format!("clients added {element} twice"));
                }
                if let (Outcome::Ok(_), Some(end)) = (outcome, operation.end_ns) {
                    acknowledged.push((end, *element));
                }
            }
            (Call::SetRead { consistency, .. }, Outcome::Ok(Response::Set { elements: unordered })) => {
                let mut elements = unordered.clone();
                elements.sort_unstable();
                if let Some(pair) = elements.windows(2).find(|pair| pair[0] == pair[1]) {
                    let explanation = format!("{} is in the set twice", pair[0]);
                    report.add_violation("duplicate", object, explanation, &[operation]);
                    elements.dedup();
                }
                reads.push(Read {
                    operation,
                    elements,
                    freshness_cutoff: consistency.freshness_cutoff(operation.start_ns),
                });
            }
            _ => {}
        }
    }
    acknowledged.sort_unstable();
    for read in &reads {
        check_sources(object, read, &adds, report);
        check_losses(object, read, &adds, &acknowledged, report);
    }
    check_forks(object, &mut reads, report);
    check_order(object, &reads, report);
}

/// Checks that each element of a read was added by an operation that may have taken effect.
fn check_sources(object: Object<'_>, read: &Read<'_>, adds: &HashMap<u64, &Operation>, report: &mut Report) {
    for element in &read.elements {
        let Some(add) = adds.get(element) else {
            let explanation = format!("{element} is in the set but was never added");
            report.add_violation("element from nowhere", object, explanation, &[read.operation]);
            continue;
        };
        if matches!(add.outcome, Outcome::Failed(_)) {
            let explanation = format!("{element} is in the set although its add failed");
            report.add_violation("dirty read", object, explanation, &[read.operation, add]);
        } else if read.operation.end_ns.is_some_and(|end| add.start_ns > end) {
            let explanation = format!("{element} was in the set before its add started");
            report.add_violation("read of the future", object, explanation, &[read.operation, add]);
        }
    }
}

/// Checks that a read contains all elements that were acknowledged before its freshness cutoff, or before the add of
/// any element that it contains.
fn check_losses(
    object: Object<'_>,
    read: &Read<'_>,
    adds: &HashMap<u64, &Operation>,
    acknowledged: &[(u64, u64)],
    report: &mut Report,
) {
    let newest = read.elements.iter().filter_map(|element| adds.get(element)).max_by_key(|add| add.start_ns);
    let time = read.freshness_cutoff.max(newest.map(|add| add.start_ns));
    let Some(time) = time else {
        return;
    };
    let due = &acknowledged[..acknowledged.partition_point(|&(end, _)| end < time)];
    let missing = |element: &u64| read.elements.binary_search(element).is_err();
    let mut lost = due.iter().filter(|(_, element)| missing(element));
    let Some((_, element)) = lost.next() else {
        return;
    };
    let more = match lost.count() {
        0 => String::new(),
        more => format!(" (and {more} more)"),
    };
    let mut operations = vec![read.operation, adds[element]];
    let explanation = match newest {
        Some(newest) if read.freshness_cutoff < Some(time) => {
            operations.push(newest);
            format!(
                "{element}{more} is missing from the set, although it was acknowledged before the add of an element \
                 that is present started"
            )
        }
        _ => format!(
            "{element}{more} is missing from the set, although it was acknowledged early enough to be visible to \
             this read"
        ),
    };
    report.add_violation("lost element", object, explanation, &operations);
}

/// Checks that for any two reads, one is a subset of the other.
fn check_forks(object: Object<'_>, reads: &mut [Read<'_>], report: &mut Report) {
    reads.sort_by_key(|read| (read.elements.len(), read.operation.start_ns));
    for pair in reads.windows(2) {
        let [small, large] = pair else { continue };
        if let Some(element) = first_missing(&small.elements, &large.elements) {
            let other = first_missing(&large.elements, &small.elements);
            let explanation = match other {
                Some(other) => {
                    format!("one read has {element} but not {other}, and the other has {other} but not {element}")
                }
                None => format!("{element} is in one read but missing from another of the same size"),
            };
            report.add_violation("fork", object, explanation, &[small.operation, large.operation]);
        }
    }
}

/// Checks that each read with a freshness cutoff contains the largest read that ended before the cutoff. That read
/// contains all other earlier reads.
fn check_order(object: Object<'_>, reads: &[Read<'_>], report: &mut Report) {
    let mut by_end: Vec<&Read<'_>> = reads.iter().collect();
    by_end.sort_by_key(|read| read.operation.end_ns);
    let mut by_start: Vec<&Read<'_>> = reads.iter().filter(|read| read.freshness_cutoff.is_some()).collect();
    by_start.sort_by_key(|read| read.freshness_cutoff);
    let mut ended = by_end.into_iter().peekable();
    let mut largest: Option<&Read<'_>> = None;
    for read in by_start {
        while let Some(earlier) = ended.next_if(|earlier| earlier.operation.end_ns < read.freshness_cutoff) {
            if largest.is_none_or(|largest| largest.elements.len() < earlier.elements.len()) {
                largest = Some(earlier);
            }
        }
        if let Some(earlier) = largest
            && let Some(element) = first_missing(&earlier.elements, &read.elements)
        {
            let explanation = format!("{element} is in an earlier read but missing from a later one");
            let operations = [earlier.operation, read.operation];
            report.add_violation("vanished element", object, explanation, &operations);
        }
    }
}

/// Returns the first element of `of` that is missing from `from`. Both slices must be sorted.
fn first_missing(of: &[u64], from: &[u64]) -> Option<u64> {
    let mut rest = from.iter().peekable();
    of.iter()
        .find(|&element| {
            while rest.next_if(|&other| other < element).is_some() {}
            rest.next_if_eq(&element).is_none()
        })
        .copied()
}
