//! Checks that stale reads and reads at a revision return only committed state (LIN-2).
//!
//! The value that such a read returns must come from a write that did not fail and that started before the read ended.
//! A read at a revision must return the newest known version up to that revision, and never a later one. A version is
//! known from the response to its write or from any read that returned it, because a key's value at a revision never
//! changes (LIN-3). The read may instead find the key absent only if a delete with an unknown revision started before
//! the read ended and can be ordered after all reads that returned the version.
//!
//! [`revisions`](super::revisions) checks that two reads never return different values at the same revision. The set,
//! counter and bank checkers cover the stale reads of their own objects.
//!
//! A client's stale reads are not checked for monotonicity. The API does not guarantee it, because different nodes may
//! serve them.

use super::source::{Source, may_have_written, source, written};
use crate::{Call, Consistency, History, Object, Operation, Outcome, Report, Response};
use std::collections::HashMap;

/// The name of this checker.
pub const NAME: &str = "committed";

/// Checks all stale reads and reads at a revision of a history.
pub fn check(history: &History) -> Report {
    let mut report = Report::new(NAME);
    for (object, operations) in history.by_object() {
        if matches!(object, Object::Register(_)) {
            report.objects += 1;
            check_key(object, &operations, &mut report);
        }
    }
    report
}

/// A known version of a key, or a known deletion.
struct Version<'a> {
    revision: u64,
    /// The latest revision at which this version is known to have been current.
    until: u64,
    /// The operation that wrote or returned this version.
    operation: &'a Operation,
}

impl Version<'_> {
    /// Returns the version that an operation wrote or read, if its response included the revision.
    fn of(operation: &Operation) -> Option<Version<'_>> {
        let (revision, until) = match (&operation.call, &operation.outcome) {
            (Call::Get { consistency, .. }, Outcome::Ok(Response::Value { revision: Some(revision), .. })) => {
                match consistency {
                    // A read that returns a version newer than the requested revision is a violation, so it is not used
                    // as evidence.
                    Consistency::At(at) if at < revision => return None,
                    Consistency::At(at) => (*revision, *at),
                    _ => (*revision, *revision),
                }
            }
            _ if has_changed(operation) => {
                let revision = operation.write_revision()?;
                (revision, revision)
            }
            _ => return None,
        };
        Some(Version { revision, until, operation })
    }
}

/// Returns the known versions of a key, sorted by revision and deduplicated. A version refers to its write if that is
/// known, and otherwise to a read.
fn versions<'a>(operations: &[&'a Operation]) -> Vec<Version<'a>> {
    let mut known: Vec<Version<'_>> = operations.iter().filter_map(|operation| Version::of(operation)).collect();
    known.sort_by_key(|known| (known.revision, known.operation.call.is_read()));
    known.dedup_by(|later, kept| {
        let same = later.revision == kept.revision;
        if same {
            kept.until = kept.until.max(later.until);
        }
        same
    });
    known
}

/// Returns the start time of the first delete whose revision is unknown.
fn unnumbered_deletion(operations: &[&Operation]) -> Option<u64> {
    let unnumbered = operations.iter().filter(|operation| {
        matches!(operation.call, Call::Delete { .. })
            && (matches!(operation.outcome, Outcome::Unknown(_))
                || matches!(operation.outcome, Outcome::Ok(Response::Deleted { deleted: true, revision: None })))
    });
    unnumbered.map(|operation| operation.start_ns).min()
}

fn check_key(object: Object<'_>, operations: &[&Operation], report: &mut Report) {
    let mut writers: HashMap<&str, Vec<&Operation>> = HashMap::new();
    for operation in operations {
        if let Some(value) = written(&operation.call) {
            writers.entry(value).or_default().push(operation);
        }
    }
    let versions = versions(operations);
    let unnumbered_deletion = unnumbered_deletion(operations);
    for operation in operations {
        let (Call::Get { consistency, .. }, Outcome::Ok(Response::Value { value, revision })) =
            (&operation.call, &operation.outcome)
        else {
            continue;
        };
        if *consistency == Consistency::Linearizable {
            continue;
        }
        report.operations += 1;
        if let Some(text) = value {
            let found = source(text, operation, writers.get(text.as_str()).map_or(&[][..], Vec::as_slice));
            if !matches!(found, Source::Possible(_)) {
                found.report_if_impossible(object, text, operation, report);
                continue;
            }
        }
        if let Consistency::At(at) = consistency {
            check_read_at(object, (operation, *at, *revision), &versions, unnumbered_deletion, report);
        }
    }
}

/// Returns whether the operation was acknowledged and definitely changed the key.
fn has_changed(operation: &Operation) -> bool {
    match &operation.outcome {
        Outcome::Ok(Response::Deleted { deleted, .. }) => *deleted,
        Outcome::Ok(_) => !operation.call.is_read() && may_have_written(operation),
        Outcome::Failed(_) | Outcome::Unknown(_) => false,
    }
}

/// Checks that a read at a revision returns the newest version up to that revision.
fn check_read_at(
    object: Object<'_>,
    (read, at, observed): (&Operation, u64, Option<u64>),
    versions: &[Version<'_>],
    unnumbered_deletion: Option<u64>,
    report: &mut Report,
) {
    if let Some(observed) = observed
        && observed > at
    {
        let explanation = format!("a read at revision {at} returned revision {observed}");
        return report.add_violation("read of the future", object, explanation, &[read]);
    }
    let until = versions.partition_point(|known| known.revision <= at);
    let Some(newest) = until.checked_sub(1).and_then(|last| versions.get(last)) else {
        return;
    };
    let deleted = matches!(newest.operation.call, Call::Delete { .. });
    let missed = match observed {
        Some(observed) => observed < newest.revision,
        None => {
            let gone = newest.until < at
                && unnumbered_deletion.is_some_and(|start| read.end_ns.is_none_or(|end| start <= end));
            !deleted && !gone
        }
    };
    if missed {
        let returned = observed.map_or("nothing".to_owned(), |observed| format!("revision {observed}"));
        let explanation =
            format!("a read at revision {at} returned {returned} and missed the write at revision {}", newest.revision);
        report.add_violation("missed write", object, explanation, &[read, newest.operation]);
    } else if deleted && observed == Some(newest.revision) {
        let explanation = format!("the read returned a value at revision {}, which is a deletion", newest.revision);
        report.add_violation("deleted value", object, explanation, &[read, newest.operation]);
    }
}
