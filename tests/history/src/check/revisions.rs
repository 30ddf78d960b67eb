//! Checks that revisions increase in real-time order and that each identifies one version (LIN-3).
//!
//! - A write has a larger revision than any that a write or read returned before it started. This holds for each key,
//!   and across all keys of a replication group or a cluster. [`Options::revision_scope`] selects which is checked.
//! - No two acknowledged writes in a group have the same revision.
//! - A linearizable read that finds a key returns at least the revision of every previously acknowledged write to it.
//! - Writes, linearizable reads and stale reads all agree on the value of a key at a revision.
//! - The revision that a read returns belongs to a write of that value. A write whose revision is unknown can account
//!   for any one revision, so two unexplained revisions require two such writes.

use super::source::{may_have_written, written};
use super::{Options, RevisionScope};
use crate::{Call, Consistency, History, Object, Operation, Outcome, Report, Response};
use std::collections::HashMap;

/// The name of this checker.
pub const NAME: &str = "revisions";

/// Checks the revisions of a history.
pub fn check(history: &History, options: &Options) -> Report {
    let mut report = Report::new(NAME);
    let objects = history.by_object();
    for (object, operations) in &objects {
        if matches!(object, Object::Register(_)) {
            report.objects += 1;
            check_versions(*object, operations, &mut report);
            check_freshness(*object, operations, &mut report);
        }
        // Only registers and counters are known to map to a single key.
        if matches!(options.revision_scope, RevisionScope::Key | RevisionScope::Cluster)
            && matches!(object, Object::Register(_) | Object::Counter(_))
        {
            let observations = operations.iter().copied().filter_map(Observation::of);
            check_order(&object.to_string(), observations.collect(), RevisionScope::Key, &mut report);
        }
    }
    report.operations = history.operations().len() as u64;
    if options.revision_scope.spans_keys() {
        let observations = history.operations().iter().filter_map(Observation::of);
        check_order("all keys", observations.collect(), options.revision_scope, &mut report);
    }
    report
}

/// A revision from a response, with only the fields needed to check its order, so that very long histories fit in
/// memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Observation {
    revision: u64,
    start_ns: u64,
    end_ns: u64,
    process: u64,
    write: bool,
}

impl Observation {
    /// Returns the revision in an operation's response, if there is one.
    pub(crate) fn of(operation: &Operation) -> Option<Observation> {
        let write = operation.write_revision();
        let read = match &operation.outcome {
            Outcome::Ok(Response::Value { revision, .. }) => *revision,
            _ => None,
        };
        Some(Observation {
            revision: write.or(read)?,
            start_ns: operation.start_ns,
            end_ns: operation.end_ns?,
            process: operation.process,
            write: write.is_some(),
        })
    }

    fn describe(&self) -> String {
        let kind = if self.write { "write" } else { "read" };
        format!(
            "the {kind} of process {} from {} to {} ns (revision {})",
            self.process, self.start_ns, self.end_ns, self.revision
        )
    }
}

/// Checks that revisions increase in real-time order and, if the scope demands it, that no two writes share one.
pub(crate) fn check_order(group: &str, mut observations: Vec<Observation>, scope: RevisionScope, report: &mut Report) {
    observations.sort_unstable_by_key(|observation| observation.end_ns);
    let mut writes: Vec<Observation> = observations.iter().filter(|observation| observation.write).copied().collect();
    writes.sort_unstable_by_key(|observation| observation.start_ns);
    let mut ended = observations.iter().peekable();
    let mut highest: Option<&Observation> = None;
    for write in &writes {
        while let Some(earlier) = ended.next_if(|earlier| earlier.end_ns < write.start_ns) {
            if highest.is_none_or(|highest| highest.revision < earlier.revision) {
                highest = Some(earlier);
            }
        }
        if let Some(earlier) = highest
            && earlier.revision >= write.revision
        {
            let explanation = format!("{} ended before {} started", earlier.describe(), write.describe());
            report.add_violation("revision went back", group, explanation, &[]);
        }
    }
    if scope == RevisionScope::Cluster {
        return;
    }
    writes.sort_unstable_by_key(|observation| observation.revision);
    for pair in writes.windows(2) {
        if pair[0].revision == pair[1].revision {
            let explanation = format!("{} and {} have the same revision", pair[0].describe(), pair[1].describe());
            report.add_violation("revision used twice", group, explanation, &[]);
        }
    }
}

/// Checks that a key has one value at each revision, and that each revision belongs to a write.
fn check_versions(object: Object<'_>, operations: &[&Operation], report: &mut Report) {
    let mut at: HashMap<u64, (Option<&str>, &Operation)> = HashMap::new();
    // The number of writes of each value whose revision is unknown. Each accounts for one revision (ONCE-1).
    let mut unnumbered: HashMap<&str, u64> = HashMap::new();
    for operation in operations {
        let deleted = matches!(operation.outcome, Outcome::Ok(Response::Deleted { deleted: true, .. }));
        let value = written(&operation.call).filter(|_| may_have_written(operation));
        match (operation.write_revision(), value) {
            (Some(revision), Some(value)) => {
                at.insert(revision, (Some(value), operation));
            }
            (Some(revision), None) if deleted => {
                at.insert(revision, (None, operation));
            }
            (None, Some(value)) => *unnumbered.entry(value).or_default() += 1,
            _ => {}
        }
    }
    for operation in operations {
        let Outcome::Ok(Response::Value { value: Some(value), revision: Some(revision) }) = &operation.outcome else {
            continue;
        };
        match at.get(revision) {
            Some((found, _)) if *found == Some(value.as_str()) => {}
            Some((found, other)) => {
                let found = found.map_or("no value".to_owned(), |found| format!("'{found}'"));
                let explanation =
                    format!("at revision {revision}, one operation has '{value}' and the other has {found}");
                report.add_violation("two values at one revision", object, explanation, &[operation, other]);
            }
            None => {
                match unnumbered.get_mut(value.as_str()) {
                    Some(left) if *left > 0 => {
                        *left -= 1;
                        at.insert(*revision, (Some(value), operation));
                    }
                    Some(_) => {
                        let explanation = format!(
                            "the read returned '{value}' at revision {revision}, but every write of '{value}' is \
                             known to have another revision: a write took effect twice"
                        );
                        let mut involved = vec![*operation];
                        involved.extend(operations.iter().copied().filter(|operation| {
                            written(&operation.call) == Some(value) && may_have_written(operation)
                        }));
                        report.add_violation("written twice", object, explanation, &involved);
                    }
                    None => {
                        let explanation = format!(
                            "the read returned '{value}' at revision {revision}, but no write of '{value}' can have \
                             that revision"
                        );
                        report.add_violation("revision of no write", object, explanation, &[operation]);
                    }
                }
            }
        }
    }
}

/// Checks that no linearizable read returns an older revision than a previously acknowledged write.
fn check_freshness(object: Object<'_>, operations: &[&Operation], report: &mut Report) {
    let mut writes: Vec<(u64, u64, &Operation)> = operations
        .iter()
        .filter(|operation| may_have_written(operation))
        .filter_map(|operation| Some((operation.end_ns?, operation.write_revision()?, *operation)))
        .collect();
    writes.sort_by_key(|&(end, ..)| end);
    let mut writes = writes.into_iter().peekable();
    let mut newest: Option<(u64, &Operation)> = None;
    for operation in operations {
        while let Some((_, revision, write)) = writes.next_if(|&(end, ..)| end < operation.start_ns) {
            if newest.is_none_or(|(newest, _)| newest < revision) {
                newest = Some((revision, write));
            }
        }
        if let Call::Get { consistency: Consistency::Linearizable, .. } = operation.call
            && let Outcome::Ok(Response::Value { revision: Some(revision), .. }) = operation.outcome
            && let Some((acknowledged, write)) = newest
            && revision < acknowledged
        {
            let explanation = format!(
                "the read returned revision {revision}, although a write at revision {acknowledged} was \
                 acknowledged before the read started"
            );
            report.add_violation("stale read", object, explanation, &[operation, write]);
        }
    }
}
