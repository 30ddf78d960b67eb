//! The producer end of a ring.

use crate::doorbell::Doorbell;
use crate::protocol::{Real, announce, arm};
use crate::ring::{
    AT_SENDER_ATTACHMENT, AT_SLEEPING, AT_TAIL, AT_WAITING, PAGE_BYTES, POSITION_MAX, RECORD_HEADER_BYTES, Ring,
    RingError, checksum_seed, record_bytes,
};
use crate::topology::Channel;
use crate::wire::{Encoded, RandomId, encode_into};
use crate::world::now;
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The memory of released records is returned to the kernel each time this many bytes have been written, or a quarter
/// of the ring if that is less. Otherwise a ring would occupy its full capacity once it had wrapped.
const RECLAIM_INTERVAL_BYTES: u64 = 512 << 10;
/// A ring that completes a reclaim interval within this time is busy and retains its memory. Reclaiming it would cost
/// two page faults per page and lap.
const BUSY_THRESHOLD: Duration = Duration::from_secs(1);
/// Retained memory is returned once the ring has not completed a reclaim interval for this long.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The producer end of a ring. Each ring has one producer at a time.
///
/// Messages become visible to the consumer on [`Sender::publish`]. If the process crashes, its unpublished messages are
/// lost and its successor continues at the published tail.
pub struct Sender {
    ring: Ring,
    doorbell: Arc<Doorbell>,
    /// Wakes the consumer. See [`Sender::with_wake_up`].
    wake_up: fn(&Arc<Doorbell>),
    attachment: u64,
    published: u64,
    written: u64,
    head: u64,
    /// The position up to which memory has been returned to the kernel.
    reclaimed: u64,
    /// The position at which memory is next reclaimed, unless the ring is busy.
    reclaim_at: u64,
    /// The time at which the previous reclaim position was reached.
    interval_start: Instant,
    /// Whether the ring may hold memory that still has to be reclaimed.
    retains_memory: bool,
    may_retain_memory: bool,
    /// Whether any unused page may hold memory, because the records have moved since `reclaimed` was set.
    has_moved: bool,
    scratch: Vec<u8>,
}

impl Sender {
    pub(crate) fn attach(ring: Ring, doorbell: Arc<Doorbell>, may_retain_memory: bool) -> Result<Sender, RingError> {
        // RING-7: every attach increments the counter.
        let attachment = ring.map.word(AT_SENDER_ATTACHMENT).fetch_add(1, Ordering::AcqRel).wrapping_add(1);
        let published = ring.tail();
        let mut sender = Sender {
            head: 0,
            reclaimed: published,
            // The previous run may have left up to one lap unreclaimed.
            has_moved: true,
            reclaim_at: published.saturating_add(RECLAIM_INTERVAL_BYTES.min(ring.capacity / 4)),
            interval_start: now(),
            retains_memory: true,
            may_retain_memory,
            doorbell,
            wake_up: |doorbell| doorbell.ring(),
            attachment,
            published,
            written: published,
            scratch: Vec::new(),
            ring,
        };
        if !published.is_multiple_of(8) || published > POSITION_MAX {
            return Err(sender.ring.corrupt(sender.ring.link.from, format!("invalid tail position {published}")));
        }
        sender.head()?;
        Ok(sender)
    }

    /// Leaves it to `wake_up` to ring the doorbell of a sleeping consumer. It may do so a little later, so that the
    /// consumer finds more messages. They are still published immediately.
    #[must_use]
    pub fn with_wake_up(self, wake_up: fn(&Arc<Doorbell>)) -> Sender {
        Sender { wake_up, ..self }
    }

    /// Returns the number of times a sender has attached to this ring, including this one.
    pub fn attachment(&self) -> u64 {
        self.attachment
    }
    /// Returns the ring's generation, which changes when its memory is replaced.
    pub fn generation(&self) -> RandomId {
        self.ring.generation
    }
    /// Returns the ring's capacity in bytes.
    pub fn capacity(&self) -> u64 {
        self.ring.capacity
    }
    /// Returns the maximum message size in bytes.
    pub fn max_message(&self) -> usize {
        self.ring.max_message()
    }
    /// Returns the position up to which messages have been published.
    pub fn tail(&self) -> u64 {
        self.published
    }
    /// Returns the position up to which messages have been written, including unpublished ones.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Writes a message and returns the end position of its record, or `None` if the ring is full. The message is
    /// invisible to the consumer until [`Sender::publish`] is called.
    ///
    /// # Errors
    /// Returns an error if the message is too large or the consumer's head is corrupt.
    pub fn try_send<T: Serialize>(&mut self, message: &T) -> Result<Option<u64>, RingError> {
        let mut scratch = std::mem::take(&mut self.scratch);
        scratch.clear();
        encode_into(message, &mut scratch);
        let sent = self.try_send_encoded(&scratch);
        // Do not let an occasional large message pin a large buffer.
        scratch.shrink_to(256 << 10);
        self.scratch = scratch;
        sent
    }

    /// Like [`Sender::try_send`], but takes encoded bytes.
    ///
    /// # Errors
    /// Returns an error if the message is too large or the consumer's head is corrupt.
    pub fn try_send_encoded(&mut self, bytes: &[u8]) -> Result<Option<u64>, RingError> {
        self.try_send_parts(bytes.len(), std::iter::once(bytes))
    }

    /// Like [`Sender::try_send`], but takes an [`Encoded`] message, which may have several parts.
    ///
    /// # Errors
    /// Returns an error if the message is too large or the consumer's head is corrupt.
    pub fn try_send_message(&mut self, message: &Encoded) -> Result<Option<u64>, RingError> {
        match message.as_contiguous() {
            Some(bytes) => self.try_send_encoded(bytes),
            None => self.try_send_parts(message.len(), message.parts()),
        }
    }

    #[inline]
    fn try_send_parts<'a>(
        &mut self,
        bytes: usize,
        parts: impl Iterator<Item = &'a [u8]> + Clone,
    ) -> Result<Option<u64>, RingError> {
        if bytes > self.max_message() {
            return Err(RingError::TooLarge { link: self.ring.link, bytes, max: self.max_message() });
        }
        let record_size = record_bytes(bytes);
        if self.written - self.head + record_size > self.ring.capacity {
            self.head()?;
            if self.written - self.head + record_size > self.ring.capacity {
                return Ok(None);
            }
        }
        if self.written >= self.reclaim_at {
            let now = now();
            let is_busy = self.may_retain_memory && now.saturating_duration_since(self.interval_start) < BUSY_THRESHOLD;
            self.interval_start = now;
            self.reclaim_at = self.written.saturating_add(RECLAIM_INTERVAL_BYTES.min(self.ring.capacity / 4));
            if !is_busy {
                self.reclaim()?;
            } else if matches!(self.ring.link.channel, Channel::Read(_)) && self.head()? == self.written {
                // RING-11: a long read sends one page of results at a time. Reusing the same memory for them saves two
                // page faults for each 4 KiB of the first lap, and keeps the ring in the CPU's cache.
                self.ring.restart_at(self.written);
                self.has_moved = true;
            }
            // A backlog also counts, because its memory must be reclaimed after the consumer has processed it.
            self.retains_memory = is_busy || self.written - self.head > RECLAIM_INTERVAL_BYTES;
        }
        let mut header = [0; RECORD_HEADER_BYTES];
        let len = u32::try_from(bytes).expect("bounded by max_message");
        let sum = parts.clone().fold(checksum_seed(self.written, bytes), crc32c::crc32c_append);
        header[..8].copy_from_slice(&self.written.to_le_bytes());
        header[8..12].copy_from_slice(&len.to_le_bytes());
        header[12..].copy_from_slice(&sum.to_le_bytes());
        self.ring.write(self.written, &header);
        let mut at = self.written + RECORD_HEADER_BYTES as u64;
        for part in parts {
            self.ring.write(at, part);
            at += part.len() as u64;
        }
        self.written += record_size;
        Ok(Some(self.written))
    }

    /// Frees the memory of the records released since the last call. Only the producer may do this (RING-10).
    fn reclaim(&mut self) -> Result<(), RingError> {
        let head = self.head()?;
        // These positions are one lap ahead, so that they cannot be negative. Records that are more than one lap old
        // have already been overwritten.
        let from = if std::mem::take(&mut self.has_moved) { 0 } else { self.reclaimed + self.ring.capacity };
        self.ring.free_pages(from.max(self.written), head + self.ring.capacity);
        // A partly released page is left for the next call.
        self.reclaimed = head & !(PAGE_BYTES - 1);
        Ok(())
    }

    /// Returns whether the ring retains memory. If so, call [`Sender::reclaim_if_idle`] again in a second.
    pub fn retains_memory(&self) -> bool {
        self.retains_memory
    }

    /// Frees retained memory once the ring is no longer busy. Call this periodically, even when nothing is being sent.
    ///
    /// # Errors
    /// Returns an error if the head is corrupt. See [`Sender::head`].
    pub fn reclaim_if_idle(&mut self) -> Result<(), RingError> {
        if self.retains_memory && now().saturating_duration_since(self.interval_start) >= IDLE_TIMEOUT {
            self.reclaim()?;
            // Records that the consumer has not released yet are reclaimed by a later call.
            self.retains_memory = self.head < self.written;
        }
        Ok(())
    }

    /// Makes all written messages visible and wakes the consumer if it is asleep. Each record is complete before the
    /// tail covers it (RING-1).
    pub fn publish(&mut self) {
        if self.written == self.published {
            return;
        }
        self.published = self.written;
        let map = &self.ring.map;
        if announce::<Real>(map.word(AT_TAIL), map.word32(AT_SLEEPING), self.written) {
            (self.wake_up)(&self.doorbell);
        }
    }

    /// Loads the consumer's head. On a log channel, everything before the head is durable.
    ///
    /// # Errors
    /// Returns an error if the head moved backwards, is misaligned or is past the tail.
    pub fn head(&mut self) -> Result<u64, RingError> {
        let head = self.ring.head_after(self.head, self.published)?;
        self.head = head;
        Ok(head)
    }

    /// Returns the number of bytes that have been written but not released.
    ///
    /// # Errors
    /// Returns an error if the head is corrupt. See [`Sender::head`].
    pub fn used(&mut self) -> Result<u64, RingError> {
        Ok(self.written - self.head()?)
    }

    /// Requests a wake-up for when the head advances past `seen_head`. Returns `true` if the caller may sleep on its
    /// doorbell, and `false` if the head has already advanced.
    ///
    /// This also publishes all written messages, because the consumer cannot release records that it cannot see.
    ///
    /// `seen_head` must have been read *before* the attempt that made no progress (calling [`Sender::try_send`], or
    /// completing acknowledged operations). Otherwise the caller could sleep through an advance that happened during
    /// the attempt.
    ///
    /// # Errors
    /// Returns an error if the head is corrupt. See [`Sender::head`].
    pub fn arm_progress(&mut self, seen_head: u64) -> Result<bool, RingError> {
        self.publish();
        let mut found = None;
        let Sender { ring, .. } = self;
        let sleep = arm::<Real, RingError>(ring.map.word32(AT_WAITING), || {
            let head = ring.head_after(self.head, self.published)?;
            found = Some(head);
            Ok(head != seen_head)
        })?;
        self.head = found.unwrap_or(self.head);
        Ok(sleep)
    }
}

#[cfg(test)]
mod tests {
    use super::{BUSY_THRESHOLD, IDLE_TIMEOUT, RECLAIM_INTERVAL_BYTES};
    use crate::mapping::{Mapping, sealed_memfd};
    use crate::ring::{HEADER_BYTES, PAGE_BYTES, Ring};
    use crate::topology::{Channel, LinkId, Role};
    use crate::wire::RandomId;
    use crate::world::now;
    use crate::{Doorbell, Receiver, Sender};
    use nix::sys::eventfd::{EfdFlags, EventFd};
    use std::os::fd::{AsFd, OwnedFd};
    use std::sync::Arc;
    use std::time::Duration;

    const CAPACITY_LEN: usize = 4 << 20;
    const CAPACITY: u64 = CAPACITY_LEN as u64;

    struct Memory(OwnedFd);
    impl Memory {
        fn new() -> Memory {
            let bytes = HEADER_BYTES as u64 + CAPACITY;
            let memory = Memory(sealed_memfd(c"ring", bytes).unwrap());
            Ring::format(&memory.map(), RandomId(1));
            memory
        }
        fn map(&self) -> Mapping {
            Mapping::new(&self.0, HEADER_BYTES + CAPACITY_LEN, true).unwrap()
        }
        fn ring(&self) -> Ring {
            self.ring_of(Channel::Log(0))
        }
        fn ring_of(&self, channel: Channel) -> Ring {
            let link = LinkId { from: Role::Consensus, to: Role::Storage, channel };
            Ring::open(self.map(), link, CAPACITY, RandomId(1)).unwrap()
        }
        fn bytes(&self) -> u64 {
            let stat = nix::sys::stat::fstat(self.0.as_fd()).unwrap();
            u64::try_from(stat.st_blocks).unwrap() * 512
        }
    }

    fn doorbell() -> Arc<Doorbell> {
        let event = EventFd::from_value_and_flags(0, EfdFlags::EFD_NONBLOCK).unwrap();
        Arc::new(Doorbell::new(event.into()))
    }

    fn message(number: u64) -> Vec<u8> {
        let len = 100 + usize::try_from(number % 3000).unwrap();
        number.to_le_bytes().repeat(len / 8)
    }

    /// Simulates the passage of `time`.
    fn advance_time(sender: &mut Sender, time: Duration) {
        sender.interval_start -= time;
    }

    /// RING-10: only the memory of released records is reclaimed, whether the ring is nearly empty, half full or full.
    #[test]
    fn a_slow_ring_reclaims_memory_without_losing_records() {
        // A ring that may not retain memory behaves like a slow one.
        for (backlog, may_retain_memory) in [(0, true), (CAPACITY / 2, true), (CAPACITY, true), (0, false)] {
            let memory = Memory::new();
            let mut sender = Sender::attach(memory.ring(), doorbell(), may_retain_memory).unwrap();
            let mut receiver = Receiver::attach(memory.ring(), doorbell()).unwrap();
            let (mut sent, mut received) = (0, 0);
            let mut largest = 0;
            while sender.tail() < 5 * CAPACITY {
                if may_retain_memory {
                    advance_time(&mut sender, BUSY_THRESHOLD);
                }
                let full = sender.try_send_encoded(&message(sent)).unwrap().is_none();
                sent += u64::from(!full);
                sender.publish();
                while sender.tail() - receiver.head() > backlog || (full && sent > received) {
                    let Some((bytes, end)) = receiver.try_recv_encoded().unwrap() else {
                        break;
                    };
                    assert_eq!(bytes, message(received));
                    received += 1;
                    receiver.release(end);
                }
                largest = largest.max(memory.bytes());
                if sent.is_multiple_of(700) {
                    // Simulate a restart.
                    sender = Sender::attach(memory.ring(), doorbell(), may_retain_memory).unwrap();
                }
            }
            let limit = backlog + 3 * RECLAIM_INTERVAL_BYTES;
            assert!(largest <= limit, "{largest} bytes with a backlog of {backlog}");
        }
    }

    /// RING-10: a busy ring does not fault in any page twice.
    #[test]
    fn a_busy_ring_retains_memory_until_it_is_idle() {
        let memory = Memory::new();
        let mut sender = Sender::attach(memory.ring(), doorbell(), true).unwrap();
        let mut receiver = Receiver::attach(memory.ring(), doorbell()).unwrap();
        let mut send = |sender: &mut Sender| {
            sender.interval_start = now();
            sender.try_send_encoded(&message(9)).unwrap().unwrap();
            sender.publish();
            let (bytes, end) = receiver.try_recv_encoded().unwrap().unwrap();
            assert_eq!(bytes, message(9));
            receiver.release(end);
        };
        while sender.tail() < 2 * CAPACITY {
            send(&mut sender);
            sender.reclaim_if_idle().unwrap();
        }
        assert!(memory.bytes() >= CAPACITY);
        advance_time(&mut sender, IDLE_TIMEOUT);
        sender.reclaim_if_idle().unwrap();
        // Only the header and the next page to be written remain.
        assert!(memory.bytes() <= 3 * PAGE_BYTES, "{}", memory.bytes());
        send(&mut sender);
    }

    /// RING-11
    #[test]
    fn a_busy_read_ring_reuses_its_memory_whenever_it_is_empty() {
        for burst in [1, 7] {
            let memory = Memory::new();
            let ring = || memory.ring_of(Channel::Read(0));
            let (mut sender, mut sent) = (Sender::attach(ring(), doorbell(), true).unwrap(), 0);
            let page = |number: u64| message(number).repeat(500);
            while sender.tail() < 3 * CAPACITY {
                for number in sent..sent + burst {
                    sender.interval_start = now();
                    sender.try_send_encoded(&page(number)).unwrap().unwrap();
                }
                sender.publish();
                // Simulate a restart of the consumer, and sometimes of the producer.
                let mut receiver = Receiver::attach(ring(), doorbell()).unwrap();
                while let Some((bytes, end)) = receiver.try_recv_encoded().unwrap() {
                    assert!(bytes == page(sent), "message {sent}");
                    receiver.release(end);
                    sent += 1;
                }
                if sent.is_multiple_of(50) {
                    sender = Sender::attach(ring(), doorbell(), true).unwrap();
                }
            }
            assert!(burst > 1 || memory.bytes() <= 3 * RECLAIM_INTERVAL_BYTES, "{} bytes", memory.bytes());
            advance_time(&mut sender, IDLE_TIMEOUT);
            sender.reclaim_if_idle().unwrap();
            assert!(memory.bytes() <= 3 * PAGE_BYTES, "{} bytes", memory.bytes());
        }
    }

    /// RING-10: memory is also reclaimed if the consumer releases it after the producer has gone idle.
    #[test]
    fn memory_released_after_the_producer_is_idle_is_reclaimed() {
        for may_retain_memory in [true, false] {
            let memory = Memory::new();
            let mut sender = Sender::attach(memory.ring(), doorbell(), may_retain_memory).unwrap();
            let mut receiver = Receiver::attach(memory.ring(), doorbell()).unwrap();
            // Send a burst that the consumer does not process, as during a disk stall.
            while sender.try_send_encoded(&message(9)).unwrap().is_some() {
                sender.interval_start = now();
            }
            sender.publish();
            advance_time(&mut sender, IDLE_TIMEOUT);
            sender.reclaim_if_idle().unwrap();
            while let Some((_, end)) = receiver.try_recv_encoded().unwrap() {
                receiver.release(end);
            }
            for _ in 0..3 {
                advance_time(&mut sender, IDLE_TIMEOUT);
                sender.reclaim_if_idle().unwrap();
            }
            let limit = 3 * RECLAIM_INTERVAL_BYTES;
            assert!(memory.bytes() <= limit, "{} bytes", memory.bytes());
        }
    }
}
