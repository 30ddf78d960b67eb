//! A FIFO queue of messages that are waiting for free space in a ring.

use crate::wire::Encoded;
use crate::{RingError, Sender};
use std::collections::VecDeque;

/// An unbounded queue in front of a ring. The caller is responsible for limiting its length.
#[derive(Default)]
pub struct Backlog {
    messages: VecDeque<Encoded>,
    bytes: usize,
}

impl Backlog {
    /// Adds an encoded message.
    pub fn push(&mut self, message: impl Into<Encoded>) {
        let message = message.into();
        self.bytes += message.len();
        self.messages.push_back(message);
    }

    /// Returns the total size of the queued messages in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Drops all queued messages.
    pub fn clear(&mut self) {
        self.messages.clear();
        self.bytes = 0;
    }

    /// Moves as many messages as fit into the ring and publishes them.
    ///
    /// Returns `true` if the queue is empty or the consumer will ring the doorbell when it frees space. Returns `false`
    /// if space was freed during the call. No wake-up follows in that case, so the caller must flush again.
    ///
    /// No wake-up is lost, because the head is read before sending and compared after the wait flag is set. Space freed
    /// in between shows up as an advanced head and is used by the next call. If space is freed later, the consumer sees
    /// the flag and rings. Reading the head only after sending would miss space freed during the send.
    ///
    /// # Errors
    /// Returns an error if the ring is corrupt.
    pub fn flush(&mut self, sender: &mut Sender) -> Result<bool, RingError> {
        let seen = sender.head()?;
        while let Some(message) = self.messages.front() {
            if sender.try_send_message(message)?.is_none() {
                break;
            }
            self.bytes -= message.len();
            self.messages.pop_front();
        }
        sender.publish();
        sender.reclaim_if_idle()?;
        Ok(self.messages.is_empty() || sender.arm_progress(seen)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::NodeInProcess;
    use crate::{Channel, Role, Waiter};
    use std::time::Duration;

    /// Checks RING-5 with a consumer that releases one record at a time.
    #[test]
    fn the_producer_is_woken_for_each_record_that_is_released() {
        const MESSAGES: usize = 12;
        let node = NodeInProcess::small("{}");
        let mut gateway = node.attach(Role::Gateway);
        let mut consensus = node.attach(Role::Consensus);
        let mut sender = gateway.sender(Role::Consensus, Channel::Client);
        let doorbell = gateway.doorbell(Waiter::Gateway);
        let mut receiver = consensus.receiver(Role::Gateway, Channel::Client);
        let message = |number: usize| vec![u8::try_from(number).unwrap(); sender.max_message()];
        let messages: Vec<_> = (0..MESSAGES).map(message).collect();
        let mut backlog = Backlog::default();
        for message in &messages {
            backlog.push(message.clone());
        }
        let len = messages[0].len();
        // The ring holds four messages of the maximum size.
        assert!(backlog.flush(&mut sender).unwrap(), "armed");
        assert_eq!(backlog.bytes(), (MESSAGES - 4) * len);
        for (received, message) in messages.iter().enumerate() {
            assert!(!doorbell.wait(Some(Duration::ZERO)), "nothing was freed");
            let (bytes, end) = receiver.try_recv_encoded().unwrap().unwrap();
            assert_eq!(bytes, message);
            receiver.release(end);
            let was_waiting = backlog.bytes() > 0;
            assert_eq!(doorbell.wait(Some(Duration::ZERO)), was_waiting, "RING-5");
            assert!(backlog.flush(&mut sender).unwrap());
            assert_eq!(backlog.bytes(), MESSAGES.saturating_sub(received + 5) * len);
        }
        assert!(receiver.try_recv_encoded().unwrap().is_none());
    }
}
