//! A write whose client has given up takes effect within [`ALLOWED_NS`] or never (ONCE-2).
//!
//! Writes of a key are applied in the order of their revisions. So a write of unknown outcome took effect late if a read shows it with a higher
//! revision than that of a write that began long after the first one was given up. A read may show it at any time: while there is no quorum it can
//! wait in a log, and later writes come after it.

use super::source::{may_have_written, written};
use crate::{Answer, History, Object, Operation, Outcome, Report};
use std::collections::HashMap;

/// The name of this checker.
pub const NAME: &str = "late";

/// Time after its client has given up in which a write may still take effect, in ns. The database promises 4 s.
pub const ALLOWED_NS: u64 = 5_000_000_000;

/// Checks when writes of unknown outcome were carried out.
pub fn check(history: &History) -> Report {
    let mut report = Report::new(NAME);
    for (object, operations) in &history.by_object() {
        if matches!(object, Object::Register(_)) {
            report.objects += 1;
            report.operations += operations.len() as u64;
            check_key(*object, operations, &mut report);
        }
    }
    report
}

fn check_key(object: Object<'_>, operations: &[&Operation], report: &mut Report) {
    let mut writers: HashMap<&str, Vec<&Operation>> = HashMap::new();
    for operation in operations {
        if let Some(value) = written(&operation.call).filter(|_| may_have_written(operation)) {
            writers.entry(value).or_default().push(operation);
        }
    }
    // Later writes, the latest first, each with the lowest revision of all that began no earlier.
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
        let Outcome::Ok(Answer::Value { value: Some(value), revision: Some(revision) }) = &read.outcome else {
            continue;
        };
        // If several operations write the same value, it is unknown which one the read shows.
        let Some([write]) = writers.get(value.as_str()).map(Vec::as_slice) else {
            continue;
        };
        let (Outcome::Unknown(_), Some(end_ns)) = (&write.outcome, write.end_ns) else {
            continue;
        };
        let over_ns = end_ns.saturating_add(ALLOWED_NS);
        let after = later.partition_point(|(start_ns, ..)| *start_ns > over_ns);
        let Some((_, lowest, newer)) = after.checked_sub(1).map(|last| later[last]) else {
            continue;
        };
        if lowest < *revision {
            let why = format!(
                "its client had given up at {end_ns} ns, and it took effect at revision {revision}, over revision {lowest} that began at {} ns",
                newer.start_ns
            );
            report.violate("late write", object, why, &[write, newer, read]);
            // Reported once, however many reads show it.
            writers.remove(value.as_str());
        }
    }
}
