//! A shared send queue in front of a ring.
//!
//! Any task in a daemon can enqueue messages without waiting. The main loop owns the producer end and moves them into
//! the ring as space allows.

use crate::wire::Encoded;
use crate::{Backlog, RingError, Sender};
use parking_lot::Mutex;
use serde::Serialize;
use std::sync::Arc;

/// A bounded queue in front of a ring.
pub struct Outbox {
    backlog: Mutex<Backlog>,
    wake: Box<dyn Fn() + Send + Sync>,
    bytes_max: usize,
    message_max: usize,
}

/// The reason why an [`Outbox`] rejected a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PushError {
    /// The queue is full.
    #[error("the IPC send queue is full")]
    Full,
    /// The message exceeds the ring's size limit. The field is the message size in bytes.
    #[error("a message of {0} bytes is too large for the IPC ring")]
    TooLarge(usize),
}

impl Outbox {
    /// Creates a queue for `sender` with the same capacity as its ring.
    ///
    /// `wake` must cause the main loop to flush its outboxes. It may be called from any thread and must not block.
    pub fn for_sender(sender: &Sender, wake: impl Fn() + Send + Sync + 'static) -> Arc<Outbox> {
        Arc::new(Outbox {
            backlog: Mutex::default(),
            wake: Box::new(wake),
            bytes_max: usize::try_from(sender.capacity()).unwrap_or(usize::MAX),
            message_max: sender.max_message(),
        })
    }

    /// Returns the ring's maximum message size in bytes.
    pub fn message_max(&self) -> usize {
        self.message_max
    }

    /// Enqueues a message even if the queue is full. Use this for responses, whose space was reserved by the request.
    ///
    /// # Errors
    /// Returns [`PushError::TooLarge`] if the message exceeds the ring's size limit.
    pub fn push<T: Serialize>(&self, message: &T) -> Result<(), PushError> {
        self.push_encoded(Encoded::of(message))
    }

    /// Like [`Outbox::push`], but takes an encoded message.
    ///
    /// # Errors
    /// Returns [`PushError::TooLarge`] if the message exceeds the ring's size limit.
    pub fn push_encoded(&self, message: impl Into<Encoded>) -> Result<(), PushError> {
        let message = message.into();
        if message.len() > self.message_max {
            return Err(PushError::TooLarge(message.len()));
        }
        self.backlog.lock().push(message);
        (self.wake)();
        Ok(())
    }

    /// Enqueues a message unless the queue is full.
    ///
    /// # Errors
    /// Returns an error if the queue is full or the message exceeds the ring's size limit.
    pub fn try_push<T: Serialize>(&self, message: &T) -> Result<(), PushError> {
        self.try_push_encoded(Encoded::of(message))
    }

    /// Like [`Outbox::try_push`], but takes an encoded message.
    ///
    /// # Errors
    /// Returns an error if the queue is full or the message exceeds the ring's size limit.
    pub fn try_push_encoded(&self, message: Encoded) -> Result<(), PushError> {
        if self.backlog.lock().bytes() >= self.bytes_max {
            return Err(PushError::Full);
        }
        self.push_encoded(message)
    }

    /// Drops all queued messages. Use this when their intended recipient is gone.
    pub fn clear(&self) {
        self.backlog.lock().clear();
    }

    /// Moves as many messages as fit into the ring. See [`Backlog::flush`] for the return value.
    ///
    /// # Errors
    /// Returns an error if the ring is corrupt.
    pub fn flush(&self, sender: &mut Sender) -> Result<bool, RingError> {
        self.backlog.lock().flush(sender)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::NodeInProcess;
    use crate::{Channel, Role};
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[test]
    fn messages_queue_in_order_and_oversized_ones_are_rejected() {
        let node = NodeInProcess::small("{}");
        let mut gateway = node.attach(Role::Gateway);
        let mut consensus = node.attach(Role::Consensus);
        let mut sender = gateway.sender(Role::Consensus, Channel::Client);
        let mut receiver = consensus.receiver(Role::Gateway, Channel::Client);
        let wake_ups = Arc::new(AtomicUsize::new(0));
        let wake = wake_ups.clone();
        let outbox = Outbox::for_sender(&sender, move || {
            wake.fetch_add(1, Ordering::Relaxed);
        });
        let huge = vec![0_u8; sender.max_message() + 1];
        assert!(matches!(
            outbox.try_push(&huge),
            Err(PushError::TooLarge(bytes)) if bytes > sender.max_message()
        ));
        assert!(outbox.push(&huge).is_err());
        let mut added = 0_u64;
        let filler = vec![7_u8; 512];
        while outbox.try_push(&(added, &filler)).is_ok() {
            added += 1;
        }
        assert_eq!(outbox.try_push(&(added, &filler)), Err(PushError::Full));
        assert_eq!(wake_ups.load(Ordering::Relaxed) as u64, added);
        let mut received = 0_u64;
        while received < added {
            assert!(outbox.flush(&mut sender).unwrap());
            while let Some(((number, _), end)) = receiver.try_recv::<(u64, Vec<u8>)>().unwrap() {
                receiver.release(end);
                assert_eq!(number, received);
                received += 1;
            }
        }
        assert_eq!(outbox.push(&(added, &filler)), Ok(()), "push should ignore the queue limit");
        outbox.clear();
        assert!(outbox.flush(&mut sender).unwrap());
        assert!(receiver.try_recv::<(u64, Vec<u8>)>().unwrap().is_none());
    }
}
