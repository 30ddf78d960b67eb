//! Sends messages to consensusd from any thread of the shard.

use mareedb_ipc::wire::Encoded;
use mareedb_ipc::wire::storage::{FromStorage, StorageAnswer};
use mareedb_ipc::{Backlog, RingError, Sender};
use parking_lot::Mutex;

/// The sending end, and messages that wait for room: no more than consensusd has requests open.
pub struct Answers(Mutex<Inner>);

struct Inner {
    sender: Sender,
    waiting: Backlog,
    error: Option<RingError>,
}

impl Answers {
    /// Takes over the sending end.
    pub fn new(sender: Sender) -> Answers {
        Answers(Mutex::new(Inner { sender, waiting: Backlog::default(), error: None }))
    }

    /// Names this run of storaged.
    pub fn attachment(&self) -> u64 {
        self.0.lock().sender.attachment()
    }

    /// Sends a message now, or when there is room.
    pub fn send(&self, message: &FromStorage) {
        self.push(Encoded::of(message));
    }

    fn push(&self, message: Encoded) {
        let mut inner = self.0.lock();
        inner.waiting.push(message);
        // Until the queue is empty or consensusd will ring: not every thread comes back to flush it.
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

    /// Answers the request with this number.
    pub fn answer(&self, request: u64, body: StorageAnswer) {
        let mut encoded = Encoded::of(&FromStorage::Answer { request, body });
        let max = self.message_max();
        if encoded.len() > max {
            // The ring would not take it, and asking again would not make it smaller.
            let message = format!("an answer of {} bytes, the ring carries {max}", encoded.len());
            tracing::error!(request, message);
            let body = StorageAnswer::Failed { message };
            encoded = Encoded::of(&FromStorage::Answer { request, body });
        }
        self.push(encoded);
    }

    /// Bytes of the largest message that the ring carries.
    pub fn message_max(&self) -> usize {
        self.0.lock().sender.max_message()
    }

    /// [`Backlog::flush`]
    ///
    /// # Errors
    /// The ring is corrupt.
    pub fn flush(&self) -> Result<bool, RingError> {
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
