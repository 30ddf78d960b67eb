//! The results of checkers.

use crate::Operation;
use serde::Serialize;

/// Maximum number of violations, and of undecided objects, that a report stores. The rest are only counted, because one
/// cause often produces thousands.
pub const KEPT_MAX: usize = 50;

/// Maximum number of operations included in a violation.
pub const SHOWN_MAX: usize = 12;

/// A violation of a guarantee.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Violation {
    /// The conventional name of the anomaly, such as `lost update` or `G1a`.
    pub anomaly: String,
    /// The object, such as `register a`.
    pub object: String,
    /// An explanation of how the operations violate the guarantee.
    pub explanation: String,
    /// The operations that the explanation calls T1, T2 and so on, up to [`SHOWN_MAX`].
    pub operations: Vec<Operation>,
}

/// An object for which a check was inconclusive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Undecided {
    /// The object.
    pub object: String,
    /// The reason: a limit was reached, or the clients used the object in a way that cannot be checked.
    pub why: String,
}

/// The overall result, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// All checks passed.
    Holds,
    /// No violation was found, but some checks were inconclusive.
    Undecided,
    /// A violation was found.
    Violated,
}

/// The result of one checker for a history, or for all its chunks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Report {
    /// Name of the checker.
    pub checker: &'static str,
    /// Number of objects checked.
    pub objects: u64,
    /// Number of operations checked.
    pub operations: u64,
    /// The first [`KEPT_MAX`] violations.
    pub violations: Vec<Violation>,
    /// Total number of violations.
    pub violations_total: u64,
    /// The first [`KEPT_MAX`] undecided objects.
    pub undecided: Vec<Undecided>,
    /// Total number of undecided objects.
    pub undecided_total: u64,
}

impl Report {
    /// Creates an empty report.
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

    /// Returns the overall result.
    pub fn verdict(&self) -> Verdict {
        if self.violations_total > 0 {
            Verdict::Violated
        } else if self.undecided_total > 0 {
            Verdict::Undecided
        } else {
            Verdict::Holds
        }
    }

    /// Adds the results of the same checker for another chunk of the history.
    ///
    /// # Panics
    /// Panics if `other` comes from a different checker.
    pub fn merge(&mut self, other: Report) {
        assert_eq!(self.checker, other.checker, "cannot merge the reports of different checkers");
        self.objects += other.objects;
        self.operations += other.operations;
        self.violations_total += other.violations_total;
        self.undecided_total += other.undecided_total;
        self.violations.extend(other.violations);
        self.violations.truncate(KEPT_MAX);
        self.undecided.extend(other.undecided);
        self.undecided.truncate(KEPT_MAX);
    }

    pub(crate) fn add_violation(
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

    pub(crate) fn undecided(&mut self, object: impl ToString, reason: impl Into<String>) {
        self.undecided_total += 1;
        if self.undecided.len() < KEPT_MAX {
            self.undecided.push(Undecided { object: object.to_string(), why: reason.into() });
        }
    }
}
