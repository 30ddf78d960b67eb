//! The consumer end of a ring.

use crate::doorbell::Doorbell;
use crate::protocol::{Real, announce, arm};
use crate::ring::{
    AT_HEAD, AT_RECEIVER_ATTACHMENT, AT_SLEEPING, AT_WAITING, POSITION_MAX, RECORD_HEADER_BYTES, Ring, RingError,
    checksum, record_bytes,
};
use crate::wire::{RandomId, decode_record};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The consumer end of a ring. Each ring has one consumer at a time.
///
/// Receiving advances a private cursor, and [`Receiver::release`] publishes how far messages have been processed. If
/// the process crashes in between, its successor receives the same messages again. Delivery is therefore in order and
/// at least once.
pub struct Receiver {
    ring: Ring,
    doorbell: Arc<Doorbell>,
    attachment: u64,
    head: u64,
    cursor: u64,
    tail: u64,
}

impl Receiver {
    pub(crate) fn attach(ring: Ring, doorbell: Arc<Doorbell>) -> Result<Receiver, RingError> {
        // RING-7: every attach increments the counter.
        let attachment = ring.map.word(AT_RECEIVER_ATTACHMENT).fetch_add(1, Ordering::AcqRel).wrapping_add(1);
        let head = ring.head();
        let mut receiver = Receiver { doorbell, attachment, head, cursor: head, tail: head, ring };
        if !head.is_multiple_of(8) || head > POSITION_MAX {
            return Err(receiver.ring.corrupt(receiver.ring.link.to, format!("invalid head position {head}")));
        }
        receiver.tail()?;
        Ok(receiver)
    }

    /// Returns the number of times a receiver has attached to this ring, including this one.
    pub fn attachment(&self) -> u64 {
        self.attachment
    }
    /// Returns the ring's generation, which changes when its memory is replaced.
    pub fn generation(&self) -> RandomId {
        self.ring.generation
    }
    /// Returns the position up to which all messages have been released.
    pub fn head(&self) -> u64 {
        self.head
    }
    /// Returns the position up to which messages have been received.
    pub fn cursor(&self) -> u64 {
        self.cursor
    }

    /// Loads the producer's published tail.
    ///
    /// # Errors
    /// Returns an error if the tail moved backwards, is misaligned or is more than the ring's capacity ahead of the
    /// head.
    pub fn tail(&mut self) -> Result<u64, RingError> {
        let tail = self.ring.tail_after(self.tail, self.head)?;
        self.tail = tail;
        Ok(tail)
    }

    /// Returns the next message and the end position of its record, or `None` if no message is available.
    ///
    /// # Errors
    /// Returns an error if the ring is corrupt or an intact record does not decode as `T`.
    pub fn try_recv<T: DeserializeOwned>(&mut self) -> Result<Option<(T, u64)>, RingError> {
        let Some((bytes, end)) = self.try_recv_encoded()? else {
            return Ok(None);
        };
        let message = decode_record(&bytes).map_err(|source| RingError::Decode { link: self.ring.link, source })?;
        Ok(Some((message, end)))
    }

    /// Like [`Receiver::try_recv`], but does not decode the message.
    ///
    /// # Errors
    /// Returns an error if the ring is corrupt.
    pub fn try_recv_encoded(&mut self) -> Result<Option<(Bytes, u64)>, RingError> {
        if self.cursor == self.tail && self.tail()? == self.cursor {
            return Ok(None);
        }
        let corrupt = |message: String| self.ring.corrupt(self.ring.link.from, message);
        let at = self.cursor;
        let available = self.tail - at;
        if available < RECORD_HEADER_BYTES as u64 {
            return Err(corrupt(format!("record at {at} is truncated to {available} bytes")));
        }
        let header = self.ring.read_header(at);
        let position = u64::from_le_bytes(header[..8].try_into().expect("8 bytes"));
        // RING-3: read the length only once, so that the validated value is the one that is used.
        let len = u32::from_le_bytes(header[8..12].try_into().expect("4 bytes")) as usize;
        let crc = u32::from_le_bytes(header[12..].try_into().expect("4 bytes"));
        if position != at || len > self.ring.max_message() || record_bytes(len) > available {
            return Err(corrupt(format!(
                "record at {at} claims position {position} and {len} bytes, with {available} bytes available"
            )));
        }
        let payload = self.ring.read(at + RECORD_HEADER_BYTES as u64, len);
        if checksum(at, &payload) != crc {
            return Err(corrupt(format!("record at {at}: checksum does not match")));
        }
        self.cursor = at + record_bytes(len);
        Ok(Some((Bytes::from(payload), self.cursor)))
    }

    /// Delivers all messages again that have not been released.
    pub fn rewind(&mut self) {
        self.cursor = self.head;
    }

    /// Marks all messages before `upto` as processed and returns their space to the producer. Wakes the producer if it
    /// is waiting for progress. `upto` must be the end position of a record.
    ///
    /// # Panics
    /// Panics if `upto` is before the head, past the cursor or misaligned.
    pub fn release(&mut self, upto: u64) {
        assert!(
            upto >= self.head && upto <= self.cursor && upto.is_multiple_of(8),
            "RING-2: release of {upto}, head {}, cursor {}",
            self.head,
            self.cursor
        );
        if upto == self.head {
            return;
        }
        self.head = upto;
        let map = &self.ring.map;
        if announce::<Real>(map.word(AT_HEAD), map.word32(AT_WAITING), upto) {
            self.doorbell.ring();
        }
    }

    /// Requests a wake-up for the next message. Returns `true` if the caller may sleep on its doorbell, and `false` if
    /// a message is already available.
    ///
    /// # Errors
    /// Returns an error if the tail is corrupt. See [`Receiver::tail`].
    pub fn arm(&mut self) -> Result<bool, RingError> {
        let mut found = None;
        let Receiver { ring, .. } = self;
        let sleep = arm::<Real, RingError>(ring.map.word32(AT_SLEEPING), || {
            let tail = ring.tail_after(self.tail, self.head)?;
            found = Some(tail);
            Ok(tail != self.cursor)
        })?;
        self.tail = found.unwrap_or(self.tail);
        Ok(sleep)
    }
}
