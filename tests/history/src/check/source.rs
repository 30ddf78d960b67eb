//! Finds the operations that may have written the value of a register.

use crate::{Call, Object, Operation, Outcome, Report, Response};

/// The operations that tried to write a value.
pub(super) enum Source<'a> {
    /// No operation tried to write the value.
    Nowhere,
    /// None of these operations can be the source, because each failed or started after the value was read.
    Never(Vec<&'a Operation>),
    /// Any of these operations may have written the value.
    Possible(Vec<&'a Operation>),
}

/// Returns the value that an operation writes to its register if it succeeds.
pub(super) fn written(call: &Call) -> Option<&str> {
    match call {
        Call::Put { value, .. } => Some(value),
        Call::CompareAndSwap { new, .. } => Some(new),
        _ => None,
    }
}

/// Returns whether the operation may have written its value, given its outcome.
pub(super) fn may_have_written(operation: &Operation) -> bool {
    !matches!(operation.outcome, Outcome::Failed(_) | Outcome::Ok(Response::Swapped { succeeded: false, .. }))
}

/// Finds the operations that may have written the value that `read` observed. `all` includes all its writes.
pub(super) fn source<'a>(text: &str, read: &Operation, all: &[&'a Operation]) -> Source<'a> {
    let tried: Vec<&'a Operation> =
        all.iter().copied().filter(|operation| written(&operation.call) == Some(text)).collect();
    let (possible, never): (Vec<&Operation>, Vec<&Operation>) = tried
        .into_iter()
        .partition(|tried| may_have_written(tried) && read.end_ns.is_none_or(|end| tried.start_ns <= end));
    match (possible.is_empty(), never.is_empty()) {
        (false, _) => Source::Possible(possible),
        (true, false) => Source::Never(never),
        (true, true) => Source::Nowhere,
    }
}

impl Source<'_> {
    /// Reports a violation if no operation could have written the value.
    pub(super) fn report_if_impossible(self, object: Object<'_>, text: &str, read: &Operation, report: &mut Report) {
        match self {
            Source::Nowhere => {
                let explanation = format!("the operation observed '{text}', which was never written");
                report.add_violation("value from nowhere", object, explanation, &[read]);
            }
            Source::Never(writers) => {
                let explanation = format!(
                    "the operation observed '{text}', but every write of that value \
                     failed or started after the response"
                );
                let operations: Vec<&Operation> = [read].into_iter().chain(writers).collect();
                report.add_violation("dirty read", object, explanation, &operations);
            }
            Source::Possible(_) => {}
        }
    }
}
