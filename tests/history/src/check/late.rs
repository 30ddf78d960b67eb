//! Checks that a write abandoned by its client takes effect within [`ALLOWED_NS`] or never (ONCE-2).
//!
//! Writes to a key are applied in revision order. A write with an unknown outcome is therefore late if a read returns
//! it with a higher revision than a write that started long after it was abandoned. The time of the read is irrelevant:
//! without a quorum the write can wait in a log, and later writes are still ordered after it.

use super::check_each;
use super::source::{may_have_written, written};
use crate::{History, Object, Operation, Outcome, Report, Response};
use std::collections::HashMap;

/// The name of this checker.
pub const NAME: &str = "late";

/// How long a write may still take effect after its client abandoned it, in ns. The database guarantees 4 s.
pub const ALLOWED_NS: u64 = 5_000_000_000;

/// Checks that no write with an unknown outcome was applied late.
pub fn check(history: &History) -> Report {
    check_each(NAME, history, |object| matches!(object, Object::Register(_)), check_key)
}

fn check_key(object: Object<'_>, operations: &[&Operation], report: &mut Report) {
    let mut writers: HashMap<&str, Vec<&Operation>> = HashMap::new();
    for operation in operations {
        if let Some(value) = written(&operation.call).filter(|_| may_have_written(operation)) {
            writers.entry(value).or_default().push(operation);
        }
    }
    // Writes in reverse start order, each with the lowest revision among the writes that started no earlier.
    let mut later: Vec<(u64, u64, &Operation)> = Vec::new();
    for operation in operations.iter().rev() {
        let Some(revision) = operation.write_revision() else {
            continue;
        };
        match later.last() {
            Some(&(_, lowest, first)) if lowest <= revision => {
                later.push((operation.start_ns, lowest, first));
            }
            _ => later.push((operation.start_ns, revision, operation)),
        }
    }
    for read in operations {
        let Outcome::Ok(Response::Value { value: Some(value), revision: Some(revision) }) = &read.outcome else {
            continue;
        };
        // If several operations write the same value, the read cannot be attributed to one of them.
        let Some([write]) = writers.get(value.as_str()).map(Vec::as_slice) else {
            continue;
        };
        let (Outcome::Unknown(_), Some(end_ns)) = (&write.outcome, write.end_ns) else {
            continue;
        };
        let deadline_ns = end_ns.saturating_add(ALLOWED_NS);
        let after = later.partition_point(|(start_ns, ..)| *start_ns > deadline_ns);
        let Some((_, lowest, newer)) = after.checked_sub(1).map(|last| later[last]) else {
            continue;
        };
        if lowest < *revision {
            let explanation = format!(
                "the client abandoned the write at {end_ns} ns, but it took effect at revision {revision}, after \
                 the write at revision {lowest} that started at {} ns",
                newer.start_ns
            );
            report.add_violation("late write", object, explanation, &[write, newer, read]);
            // Report the write once, even if several reads return it.
            writers.remove(value.as_str());
        }
    }
}
