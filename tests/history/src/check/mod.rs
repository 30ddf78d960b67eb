//! The checkers. Each is a function from a [`History`] to a [`Report`], and its module describes what it checks.
//! [`events`] and [`locks`] have their own input types.

pub mod bank;
pub mod committed;
pub mod counter;
pub mod events;
pub mod late;
pub mod lists;
pub mod locks;
pub mod register;
pub mod revisions;
pub mod set;

mod source;
mod sums;

use crate::{History, Object, Operation, Report, Verdict};

/// Settings of the checkers.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Maximum number of positions that the linearization search may visit for one register. A register that needs more
    /// is reported as undecided.
    pub positions_max: usize,
    /// The scope in which revisions must increase in real-time order.
    pub revision_scope: RevisionScope,
}

/// The scope in which the order of revisions is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RevisionScope {
    /// All operations. Use this if all keys are in the same replication group.
    Group,
    /// All operations, but concurrent writes may share a revision. Use this for the partitions of one cluster (PART-6).
    Cluster,
    /// The operations on each key. Use this if keys may be in groups whose revisions are unrelated.
    Key,
    /// No operations. Use this if the order is checked elsewhere.
    Nothing,
}

impl RevisionScope {
    /// Returns whether the revisions of different keys are compared.
    pub(crate) fn spans_keys(self) -> bool {
        matches!(self, RevisionScope::Group | RevisionScope::Cluster)
    }
}

impl Default for Options {
    fn default() -> Self {
        Options { positions_max: 2_000_000, revision_scope: RevisionScope::Group }
    }
}

/// Runs all checkers.
pub fn all(history: &History, options: &Options) -> Vec<Report> {
    vec![
        register::check(history, options),
        set::check(history),
        lists::check(history),
        counter::check(history),
        bank::check(history),
        committed::check(history),
        revisions::check(history, options),
        late::check(history),
    ]
}

/// Returns the worst verdict of the reports.
pub fn verdict(reports: &[Report]) -> Verdict {
    reports.iter().map(Report::verdict).max().unwrap_or(Verdict::Holds)
}

/// Runs `check` on the operations of each selected object, and counts both in a report of the checker `name`.
fn check_each(
    name: &'static str,
    history: &History,
    is_selected: impl Fn(Object<'_>) -> bool,
    check: impl Fn(Object<'_>, &[&Operation], &mut Report),
) -> Report {
    let mut report = Report::new(name);
    for (object, operations) in history.by_object().into_iter().filter(|(object, _)| is_selected(*object)) {
        report.objects += 1;
        report.operations += operations.len() as u64;
        check(object, &operations, &mut report);
    }
    report
}
