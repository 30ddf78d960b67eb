//! Delays the audit records of a read until it is known whether its result is used. A read that is repeated for lack of
//! memory is then recorded once, with the revision that the client gets.

use mareedb_api::ApiError;
use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;

tokio::task_local! {
    /// Set while a read is polled that may be repeated.
    static DELAYED: RefCell<Vec<Record>>;
}

type Write = Box<dyn FnOnce(Option<&ApiError>) + Send + Sync>;

/// A record that is written on drop.
struct Record(Option<Write>);

impl Drop for Record {
    fn drop(&mut self) {
        if let Some(write) = self.0.take() {
            write(None);
        }
    }
}

/// Calls `write` now, or once the result of the current read is used. It gets the error that replaces that result.
pub(crate) fn record_when_final(write: impl FnOnce(Option<&ApiError>) + Send + Sync + 'static) {
    let record = Record(Some(Box::new(write)));
    // Without such a read, the closure is dropped, and the record with it.
    let _ = DELAYED.try_with(|delayed| delayed.borrow_mut().push(record));
}

/// The records of a request's last read. They are written on drop, even if the client has disconnected.
#[derive(Default)]
pub(super) struct Records(Vec<Record>);

impl Records {
    /// Writes the records of the previous read, and collects those of `read`.
    pub(super) fn collect<F: Future>(&mut self, mut read: Pin<&mut F>) -> impl Future<Output = F::Output> {
        self.0.clear();
        poll_fn(move |context| {
            DELAYED.sync_scope(RefCell::default(), || {
                let poll = read.as_mut().poll(context);
                DELAYED.with(|delayed| self.0.append(&mut delayed.borrow_mut()));
                poll
            })
        })
    }

    /// Forgets the records, because the read is repeated.
    pub(super) fn discard(&mut self) {
        self.0.drain(..).for_each(|mut record| record.0 = None);
    }

    /// Writes the records with an error as their outcome.
    pub(super) fn fail(&mut self, error: &ApiError) {
        self.0.drain(..).filter_map(|mut record| record.0.take()).for_each(|write| write(Some(error)));
    }
}
