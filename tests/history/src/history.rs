//! A complete history, ordered by the start time of its operations.

use crate::{Object, Operation, Outcome};
use std::collections::{BTreeMap, HashMap};

/// All operations of a run, ordered by start time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    operations: Vec<Operation>,
}

/// The reason why operations do not form a valid history and cannot be checked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError {
    /// An operation ends before it starts, has an outcome but no end time, or has a response that does not match its
    /// call.
    #[error("invalid operation: {reason}: {operation:?}")]
    InvalidOperation {
        /// The reason why the operation is invalid.
        reason: &'static str,
        /// The operation.
        operation: Box<Operation>,
    },
    /// A client started an operation before its previous one ended.
    #[error("two operations of process {process} overlap: they start at {first_ns} ns and {second_ns} ns")]
    Overlap {
        /// The client's number.
        process: u64,
        /// The start time of the first operation.
        first_ns: u64,
        /// The start time of the second operation.
        second_ns: u64,
    },
}

impl History {
    /// Creates a history from operations in any order.
    ///
    /// # Errors
    /// Returns an error if an operation is inconsistent, or if two operations of one process overlap.
    pub fn new(mut operations: Vec<Operation>) -> Result<History, HistoryError> {
        operations.sort_by_key(|operation| (operation.start_ns, operation.end_ns));
        let mut last: HashMap<u64, (u64, u64)> = HashMap::new();
        for operation in &operations {
            check(operation)?;
            // Without an end time, the client gave up at an unknown time and may have continued immediately.
            let until = operation.end_ns.unwrap_or(operation.start_ns);
            let previous = last.insert(operation.process, (operation.start_ns, until));
            if let Some((first_ns, until)) = previous
                && operation.start_ns < until
            {
                return Err(HistoryError::Overlap {
                    process: operation.process,
                    first_ns,
                    second_ns: operation.start_ns,
                });
            }
        }
        Ok(History { operations })
    }

    /// Returns all operations, ordered by start time.
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    /// Returns the operations on each object, ordered by start time.
    pub fn by_object(&self) -> BTreeMap<Object<'_>, Vec<&Operation>> {
        let mut objects: BTreeMap<Object<'_>, Vec<&Operation>> = BTreeMap::new();
        for operation in &self.operations {
            objects.entry(operation.call.object()).or_default().push(operation);
        }
        objects
    }
}

fn check(operation: &Operation) -> Result<(), HistoryError> {
    let reason = match (&operation.outcome, operation.end_ns) {
        (_, Some(end_ns)) if end_ns < operation.start_ns => "it ends before it starts",
        (Outcome::Ok(_) | Outcome::Failed(_), None) => "it has an outcome but no end time",
        (Outcome::Ok(response), _) if !operation.call.accepts(response) => "its response does not match its call",
        _ => return Ok(()),
    };
    Err(HistoryError::InvalidOperation { reason, operation: Box::new(operation.clone()) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Call, Response};

    fn operation(process: u64, start_ns: u64, end_ns: Option<u64>) -> Operation {
        Operation {
            process,
            node: "a".to_owned(),
            start_ns,
            end_ns,
            call: Call::Delete { key: "k".to_owned() },
            outcome: Outcome::Unknown("lost".to_owned()),
        }
    }

    #[test]
    fn operations_are_ordered_and_those_of_a_process_must_not_overlap() {
        let history = History::new(vec![operation(1, 20, None), operation(2, 5, Some(30)), operation(1, 0, Some(20))])
            .expect("the history should be valid");
        let starts: Vec<u64> = history.operations().iter().map(|o| o.start_ns).collect();
        assert_eq!(starts, [0, 5, 20]);
        let overlap = History::new(vec![operation(1, 0, Some(20)), operation(1, 19, None)]);
        assert_eq!(overlap, Err(HistoryError::Overlap { process: 1, first_ns: 0, second_ns: 19 }));
    }

    #[test]
    fn inconsistent_operations_are_rejected() {
        assert!(History::new(vec![operation(1, 2, Some(1))]).is_err());
        let mut unfinished = operation(1, 0, None);
        unfinished.outcome = Outcome::Failed("NO_QUORUM".to_owned());
        assert!(History::new(vec![unfinished]).is_err());
        let mut mismatched = operation(1, 0, Some(1));
        mismatched.outcome = Outcome::Ok(Response::Count { value: 1 });
        assert!(History::new(vec![mismatched]).is_err());
    }
}
