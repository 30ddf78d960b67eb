//! Stale reads, and reads at a revision, show committed state only (LIN-2).
//!
//! For each key, the value of such a read was written by an operation that did not fail and had begun before the read ended. A read at a revision
//! shows no newer version, and the newest known one up to that revision. A version is known from the answer to its write, or from any read that
//! showed it, since a key has the same value at a revision for ever (LIN-3). The read may show nothing instead only after a deletion whose answer
//! had no revision, if that began before the read ended and can be later than all reads that showed the version. That two reads never show
//! different values at one revision is checked by [`revisions`](super::revisions); stale reads of sets, counters and banks are checked with these.
//!
//! Not checked, because the API does not promise it: that the stale reads of one client never go back. They may be answered by different nodes.

use super::source::{may_have_written, source};
use crate::{Answer, Call, Consistency, History, Object, Operation, Outcome, Report};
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
    /// The latest revision at which it is known to have been the newest version.
    until: u64,
    /// The operation that it is known from.
    operation: &'a Operation,
}

impl Version<'_> {
    /// The version that an operation wrote or showed, if its answer had the revision.
    fn of(operation: &Operation) -> Option<Version<'_>> {
        let (revision, until) = match (&operation.call, &operation.outcome) {
            (Call::Get { consistency, .. }, Outcome::Ok(Answer::Value { revision: Some(revision), .. })) => {
                match consistency {
                    // A read that shows a newer version than it asked for is a violation, and no evidence.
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

/// All known versions of a key, by revision, each once: from its write if that is known, otherwise from a read.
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

/// When the first deletion without a known revision began.
fn unnumbered_deletion(operations: &[&Operation]) -> Option<u64> {
    let unnumbered = operations.iter().filter(|operation| {
        matches!(operation.call, Call::Delete { .. })
            && (matches!(operation.outcome, Outcome::Unknown(_))
                || matches!(operation.outcome, Outcome::Ok(Answer::Deleted { deleted: true, revision: None })))
    });
    unnumbered.map(|operation| operation.start_ns).min()
}

fn check_key(object: Object<'_>, operations: &[&Operation], report: &mut Report) {
    let mut known: HashMap<&str, u64> = HashMap::new();
    let versions = versions(operations);
    let unnumbered_deletion = unnumbered_deletion(operations);
    for operation in operations {
        let (Call::Get { consistency, .. }, Outcome::Ok(Answer::Value { value, revision })) =
            (&operation.call, &operation.outcome)
        else {
            continue;
        };
        if *consistency == Consistency::Linearizable {
            continue;
        }
        report.operations += 1;
        if let Some(text) = value {
            // A value that can have been written by some time can have been by any later one.
            let end = operation.end_ns.unwrap_or(u64::MAX);
            if known.get(text.as_str()).is_none_or(|&since| since > end) {
                match source(text, operation, operations) {
                    super::source::Source::Possible(writers) => {
                        let since = writers.iter().map(|writer| writer.start_ns).min();
                        known.insert(text, since.unwrap_or(end));
                    }
                    impossible => {
                        impossible.violate(object, text, operation, report);
                        continue;
                    }
                }
            }
        }
        if let Consistency::At(at) = consistency {
            check_read_at(object, (operation, *at, *revision), &versions, unnumbered_deletion, report);
        }
    }
}

/// Whether an acknowledged operation certainly changed the key.
fn has_changed(operation: &Operation) -> bool {
    match &operation.outcome {
        Outcome::Ok(Answer::Deleted { deleted, .. }) => *deleted,
        Outcome::Ok(_) => !operation.call.is_read() && may_have_written(operation),
        Outcome::Failed(_) | Outcome::Unknown(_) => false,
    }
}

/// Checks that a read at a revision shows the newest version up to it.
fn check_read_at(
    object: Object<'_>,
    (read, at, shown): (&Operation, u64, Option<u64>),
    versions: &[Version<'_>],
    unnumbered_deletion: Option<u64>,
    report: &mut Report,
) {
    if let Some(shown) = shown
        && shown > at
    {
        let why = format!("read at revision {at}, it shows revision {shown}");
        return report.violate("read of the future", object, why, &[read]);
    }
    let until = versions.partition_point(|known| known.revision <= at);
    let Some(newest) = until.checked_sub(1).and_then(|last| versions.get(last)) else {
        return;
    };
    let deleted = matches!(newest.operation.call, Call::Delete { .. });
    let missed = match shown {
        Some(shown) => shown < newest.revision,
        None => {
            let gone = newest.until < at
                && unnumbered_deletion.is_some_and(|start| read.end_ns.is_none_or(|end| start <= end));
            !deleted && !gone
        }
    };
    if missed {
        let what = shown.map_or("nothing".to_owned(), |shown| format!("revision {shown}"));
        let why = format!(
            "read at revision {at}, it shows {what} and misses what was written at revision {}",
            newest.revision
        );
        report.violate("missed write", object, why, &[read, newest.operation]);
    } else if deleted && shown == Some(newest.revision) {
        let why = format!("it shows a value at revision {}, which is a deletion", newest.revision);
        report.violate("deleted value", object, why, &[read, newest.operation]);
    }
}
