//! The results of checkers.

use crate::Operation;
use serde::Serialize;

/// Violations, and undecided objects, that a report keeps; the others are only counted, since one cause often affects thousands.
pub const KEPT_MAX: usize = 50;

/// Largest number of operations that a violation contains.
pub const SHOWN_MAX: usize = 12;

/// A violation of a promise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Violation {
    /// The usual name of the anomaly: `lost update`, `G1a`, ...
    pub anomaly: String,
    /// The object, such as `register a`.
    pub object: String,
    /// Why these operations contradict a promise.
    pub explanation: String,
    /// The operations T1, T2, ... of the explanation; at most [`SHOWN_MAX`].
    pub operations: Vec<Operation>,
}

/// An object for which a checker came to no result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Undecided {
    /// The object.
    pub object: String,
    /// The reason: a limit was reached, or the clients used the object in a way that cannot be checked.
    pub why: String,
}

/// The overall result; worse ones are greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// Everything was checked, without a violation.
    Holds,
    /// There is no violation, but not everything could be checked.
    Undecided,
    /// There is a violation.
    Violated,
}

/// The result of one checker for a history, or for all its pieces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Report {
    /// Name of the checker.
    pub checker: &'static str,
    /// Number of objects that it checked.
    pub objects: u64,
    /// Number of operations that it checked.
    pub operations: u64,
    /// The first [`KEPT_MAX`] violations.
    pub violations: Vec<Violation>,
    /// Number of all violations.
    pub violations_total: u64,
    /// The first [`KEPT_MAX`] objects without a result.
    pub undecided: Vec<Undecided>,
    /// Number of all objects without a result.
    pub undecided_total: u64,
}

impl Report {
    /// An empty report.
    pub fn new(checker: &'static str) -> Report {
        Report {
            checker,
            objects: 0,
            operations: 0,
            violations: Vec::new(),
            violations_total: 0,
            undecided: Vec::new(),
            undecided_total: 0,
        }
    }

    /// The overall result.
    pub fn verdict(&self) -> Verdict {
        if self.violations_total > 0 {
            Verdict::Violated
        } else if self.undecided_total > 0 {
            Verdict::Undecided
        } else {
            Verdict::Holds
        }
    }

    /// Adds the results of the same checker for another piece of the history.
    ///
    /// # Panics
    /// The other report is another checker's.
    pub fn merge(&mut self, other: Report) {
        assert_eq!(self.checker, other.checker, "reports of one checker");
        self.objects += other.objects;
        self.operations += other.operations;
        self.violations_total += other.violations_total;
        self.undecided_total += other.undecided_total;
        self.violations.extend(other.violations);
        self.violations.truncate(KEPT_MAX);
        self.undecided.extend(other.undecided);
        self.undecided.truncate(KEPT_MAX);
    }

    pub(crate) fn violate(
        &mut self,
        anomaly: impl Into<String>,
        object: impl ToString,
        explanation: impl Into<String>,
        operations: &[&Operation],
    ) {
        self.violations_total += 1;
        if self.violations.len() < KEPT_MAX {
            self.violations.push(Violation {
                anomaly: anomaly.into(),
                object: object.to_string(),
                explanation: explanation.into(),
                operations: operations.iter().take(SHOWN_MAX).map(|operation| (*operation).clone()).collect(),
            });
        }
    }

    pub(crate) fn undecided(&mut self, object: impl ToString, why: impl Into<String>) {
        self.undecided_total += 1;
        if self.undecided.len() < KEPT_MAX {
            self.undecided.push(Undecided { object: object.to_string(), why: why.into() });
        }
    }
}
