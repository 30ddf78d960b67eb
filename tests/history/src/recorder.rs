//! Records the operations of many clients with one clock.

use crate::json;
use crate::{Call, History, HistoryError, Operation, Outcome};
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// Records operations. Clones are cheap and write to the same history.
///
/// An operation is written when its outcome is known. A [`Pending`] that is dropped earlier, because its task was
/// cancelled, is written with an unknown outcome. The history is therefore complete once all clients have stopped.
#[derive(Clone)]
pub struct Recorder {
    shared: Arc<Shared>,
}

struct Shared {
    started: Instant,
    sink: Mutex<Sink>,
}

struct Sink {
    /// The operations held in memory, or `None` if they are only written to a file.
    operations: Option<Vec<Operation>>,
    file: Option<BufWriter<File>>,
    /// The first write error. Clients cannot handle it, so [`Recorder::flush`] returns it.
    error: Option<io::Error>,
    written: u64,
}

impl Recorder {
    /// Creates a recorder that stores the history in memory. Its clock starts now.
    pub fn in_memory() -> Recorder {
        Recorder::new(Some(Vec::new()), None)
    }

    /// Creates a recorder that writes each operation to a new JSON Lines file instead of storing it in memory. Its
    /// clock starts now.
    ///
    /// # Errors
    /// Returns an error if the file cannot be created.
    pub fn to_file(path: &Path) -> io::Result<Recorder> {
        let file = BufWriter::new(File::create(path)?);
        Ok(Recorder::new(None, Some(file)))
    }

    fn new(operations: Option<Vec<Operation>>, file: Option<BufWriter<File>>) -> Recorder {
        Recorder {
            shared: Arc::new(Shared {
                started: Instant::now(),
                sink: Mutex::new(Sink { operations, file, error: None, written: 0 }),
            }),
        }
    }

    /// Returns the current time, in ns on the history's clock.
    pub fn now_ns(&self) -> u64 {
        u64::try_from(self.shared.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Records the start of an operation. Call this before sending the request. Each process may have only one pending
    /// operation.
    pub fn start(&self, process: u64, node: impl Into<String>, call: Call) -> Pending {
        let node = node.into();
        Pending {
            recorder: self.clone(),
            operation: Some(Operation {
                process,
                node,
                start_ns: self.now_ns(),
                end_ns: None,
                call,
                outcome: Outcome::Unknown("never answered".to_owned()),
            }),
        }
    }

    /// Returns the number of operations written so far.
    pub fn written(&self) -> u64 {
        self.sink().written
    }

    /// Flushes the recorded operations to the file.
    ///
    /// # Errors
    /// Returns the first write error, once.
    pub fn flush(&self) -> io::Result<()> {
        let mut sink = self.sink();
        if let Some(error) = sink.error.take() {
            return Err(error);
        }
        match &mut sink.file {
            Some(file) => file.flush(),
            None => Ok(()),
        }
    }

    /// Drains the in-memory operations into a history. Pending operations are not included.
    ///
    /// # Errors
    /// Returns an error if the operations do not form a valid history. See [`History::new`].
    pub fn take(&self) -> Result<History, HistoryError> {
        let operations = self.sink().operations.as_mut().map(std::mem::take);
        History::new(operations.unwrap_or_default())
    }

    fn write(&self, operation: Operation) {
        let mut sink = self.sink();
        sink.written += 1;
        let Sink { operations, file, error, .. } = &mut *sink;
        if let Some(file) = file
            && error.is_none()
            && let Err(write_error) = json::write(file, &operation)
        {
            *error = Some(write_error);
        }
        if let Some(operations) = operations {
            operations.push(operation);
        }
    }

    /// Locks the sink. Poisoning is ignored, because each write either completes or records an error.
    fn sink(&self) -> MutexGuard<'_, Sink> {
        self.shared.sink.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An operation whose outcome is not known yet.
#[must_use = "a dropped operation is recorded with an unknown outcome"]
pub struct Pending {
    recorder: Recorder,
    operation: Option<Operation>,
}

impl Pending {
    /// Records the outcome, with the current time as the end time. Call this after the whole response has arrived.
    ///
    /// # Panics
    /// Panics if the response does not match the call, which is a bug in the caller.
    pub fn finish(mut self, outcome: Outcome) {
        let end_ns = self.recorder.now_ns();
        if let Some(mut operation) = self.operation.take() {
            if let Outcome::Ok(response) = &outcome {
                assert!(
                    operation.call.accepts(response),
                    "{response:?} is not a valid response to {:?}",
                    operation.call
                );
            }
            operation.end_ns = Some(end_ns);
            operation.outcome = outcome;
            self.recorder.write(operation);
        }
    }

    /// Records that the request was sent to another node than the one given at its start.
    pub fn set_node(&mut self, node: &str) {
        if let Some(operation) = &mut self.operation {
            node.clone_into(&mut operation.node);
        }
    }

    /// Returns the call that will be recorded.
    pub fn call(&self) -> Option<&Call> {
        self.operation.as_ref().map(|operation| &operation.call)
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        if let Some(operation) = self.operation.take() {
            self.recorder.write(operation);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Consistency, Response};

    fn put(key: &str, value: &str) -> Call {
        Call::Put { key: key.to_owned(), value: value.to_owned() }
    }

    #[test]
    fn a_dropped_operation_has_an_unknown_outcome() {
        let recorder = Recorder::in_memory();
        let first = recorder.start(1, "a", put("k", "1"));
        drop(recorder.start(2, "b", put("k", "2")));
        first.finish(Outcome::Ok(Response::Written { revision: Some(7) }));
        let history = recorder.take().expect("the history should be valid");
        let operations = history.operations();
        assert_eq!(operations.len(), 2);
        assert_eq!(operations[0].write_revision(), Some(7));
        assert!(operations[0].end_ns >= Some(operations[0].start_ns));
        assert_eq!(operations[1].end_ns, None);
        assert!(matches!(operations[1].outcome, Outcome::Unknown(_)));
        assert_eq!(recorder.written(), 2);
    }

    #[test]
    fn clients_on_many_threads_share_a_clock_and_a_file() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let path = dir.path().join("history.jsonl");
        let recorder = Recorder::to_file(&path).expect("failed to create the history file");
        std::thread::scope(|scope| {
            for process in 0..8 {
                let recorder = recorder.clone();
                scope.spawn(move || {
                    for n in 0..100 {
                        let call = put("k", &format!("{process}-{n}"));
                        recorder.start(process, "a", call).finish(Outcome::Unknown("lost".to_owned()));
                    }
                });
            }
        });
        recorder.flush().expect("write failed");
        let history = json::read(&path).expect("the history should be valid");
        assert_eq!(history.operations().len(), 800);
        assert!(history.operations().is_sorted_by_key(|operation| operation.start_ns));
    }

    #[test]
    #[should_panic(expected = "is not a valid response to")]
    fn a_mismatched_response_panics() {
        let call = Call::Get { key: "k".to_owned(), consistency: Consistency::Linearizable };
        Recorder::in_memory().start(1, "a", call).finish(Outcome::Ok(Response::Written { revision: None }));
    }
}
