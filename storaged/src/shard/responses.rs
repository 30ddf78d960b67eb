//! Sends messages to consensusd from any thread of the shard.

use mareedb_ipc::wire::Encoded;
use mareedb_ipc::wire::storage::{FromStorage, StorageResponse};
use mareedb_ipc::{Backlog, RingError, Sender};
use parking_lot::Mutex;

/// The sending end of the ring to consensusd, with a backlog of messages that wait for space. The number of outstanding
/// consensusd requests bounds the backlog.
pub(super) struct Responder(Mutex<Inner>);

struct Inner {
    sender: Sender,
    waiting: Backlog,
    error: Option<RingError>,
}

impl Responder {
    /// Wraps the sending end of the ring.
    pub(super) fn new(sender: Sender) -> Responder {
        Responder(Mutex::new(Inner { sender, waiting: Backlog::default(), error: None }))
    }

    /// Returns the attachment number, which identifies this run of storaged.
    pub(super) fn attachment(&self) -> u64 {
        self.0.lock().sender.attachment()
    }

    /// Sends a message, or queues it until the ring has space.
    pub(super) fn send(&self, message: &FromStorage) {
        self.push(Encoded::of(message));
    }

    fn push(&self, message: Encoded) {
        let mut inner = self.0.lock();
        inner.waiting.push(message);
        // Flush until the backlog is empty or consensusd is certain to ring the doorbell, because not every thread
        // flushes again later.
        loop {
            match inner.flush() {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => {
                    inner.error.get_or_insert(error);
                    return;
                }
            }
        }
    }

    /// Sends the response to the given request.
    pub(super) fn respond(&self, request: u64, body: StorageResponse) {
        let mut encoded = Encoded::of(&FromStorage::Response { request, body });
        let max = self.message_max();
        if encoded.len() > max {
            // The response can never fit into the ring, and a retry would not make it smaller.
            let message =
                format!("a response of {} bytes exceeds the ring's message limit of {max} bytes", encoded.len());
            tracing::error!(request, message);
            let body = StorageResponse::Failed { message };
            encoded = Encoded::of(&FromStorage::Response { request, body });
        }
        self.push(encoded);
    }

    /// Returns the maximum size of a ring message.
    pub(super) fn message_max(&self) -> usize {
        self.0.lock().sender.max_message()
    }

    /// Moves queued messages into the ring. See [`Backlog::flush`] for the return value.
    ///
    /// # Errors
    /// Returns an error if the ring is corrupt.
    pub(super) fn flush(&self) -> Result<bool, RingError> {
        let mut inner = self.0.lock();
        if let Some(error) = inner.error.take() {
            return Err(error);
        }
        inner.flush()
    }
}

impl Inner {
    fn flush(&mut self) -> Result<bool, RingError> {
        self.waiting.flush(&mut self.sender)
    }
}
