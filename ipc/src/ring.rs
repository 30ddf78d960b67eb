//! The memory layout of a ring, and the validation that both ends perform.

use crate::mapping::Mapping;
use crate::protocol::{Atomics, Real};
use crate::topology::LinkId;
use crate::wire::{RandomId, WireError};

/// Size of the header page that precedes the data.
pub(crate) const HEADER_BYTES: usize = 4096;
pub(crate) const MAGIC: u64 = u64::from_le_bytes(*b"MAREERNG");
pub(crate) const AT_MAGIC: usize = 0;
pub(crate) const AT_GENERATION: usize = 16;
// Each word that one side writes and the other reads has its own cache lines, to avoid false sharing.
pub(crate) const AT_TAIL: usize = 128;
pub(crate) const AT_HEAD: usize = 256;
pub(crate) const AT_SLEEPING: usize = 384;
pub(crate) const AT_WAITING: usize = 512;
pub(crate) const AT_SENDER_ATTACHMENT: usize = 640;
pub(crate) const AT_RECEIVER_ATTACHMENT: usize = 768;
const AT_ORIGIN: usize = 896;

/// The granularity at which memory is returned to the kernel, unless the system page size is larger.
pub(crate) const PAGE_BYTES: u64 = 4096;
/// The largest valid position. No ring reaches it within a machine's lifetime, so a larger value indicates corruption.
/// The bound also keeps sums of positions and lengths from overflowing.
pub(crate) const POSITION_MAX: u64 = 1 << 62;
const _: () = assert!(AT_HEAD.abs_diff(AT_TAIL) >= 128, "head and tail must not share a cache line");

/// Size of a record header: position (`u64`), length (`u32`) and CRC (`u32`).
pub(crate) const RECORD_HEADER_BYTES: usize = 16;

/// An error from a ring operation.
#[derive(Debug, thiserror::Error)]
pub enum RingError {
    /// The shared memory contains data that a correct peer would never write. Both ends need a new link.
    #[error("link {link} is corrupt, written by {}: {message}", .blame)]
    Corrupt {
        /// The link with the corrupt ring.
        link: LinkId,
        /// The process that wrote the invalid data.
        blame: crate::Role,
        /// A description of the corruption.
        message: String,
    },
    /// The message is larger than [`crate::Sender::max_message`].
    #[error("a message of {bytes} bytes exceeds the limit of {max} bytes on link {link}")]
    TooLarge {
        /// The destination link.
        link: LinkId,
        /// The message size in bytes.
        bytes: usize,
        /// The maximum message size in bytes.
        max: usize,
    },
    /// An intact record cannot be decoded, which indicates a bug in the peer.
    #[error("link {link}: {source}")]
    Decode {
        /// The link that the record came from.
        link: LinkId,
        /// The decoder's error.
        source: WireError,
    },
}

pub(crate) struct Ring {
    pub(crate) map: Mapping,
    pub(crate) link: LinkId,
    pub(crate) capacity: u64,
    pub(crate) generation: RandomId,
}

impl Ring {
    /// Opens a ring and validates its header. `capacity` and `generation` must come from the supervisor, never from
    /// memory that a peer can write, and the memory must match them (RING-4).
    pub(crate) fn open(map: Mapping, link: LinkId, capacity: u64, generation: RandomId) -> Result<Ring, RingError> {
        let ring = Ring { generation, map, link, capacity };
        let magic = ring.load(AT_MAGIC);
        if magic != MAGIC {
            return Err(ring.corrupt(crate::Role::Supervisor, format!("invalid magic number {magic:#x}")));
        }
        let found = read_generation(&ring.map);
        if found != generation {
            return Err(ring.corrupt(crate::Role::Supervisor, format!("generation {found}, expected {generation}")));
        }
        Ok(ring)
    }

    /// Writes the header of a new ring. The supervisor calls this once, before any other process maps the ring.
    pub(crate) fn format(map: &Mapping, generation: RandomId) {
        map.write(AT_GENERATION, &generation.0.to_le_bytes());
        map.word(AT_MAGIC).store(MAGIC, std::sync::atomic::Ordering::Release);
    }

    fn load(&self, at: usize) -> u64 {
        Real::load(self.map.word(at))
    }

    /// Loads and validates the consumer's head (RING-3). It must be aligned, between `seen` and `published`, and at
    /// most one capacity behind `published`.
    pub(crate) fn head_after(&self, seen: u64, published: u64) -> Result<u64, RingError> {
        let head = self.head();
        let valid = head >= seen && head <= published && head.is_multiple_of(8) && published - head <= self.capacity;
        if valid {
            return Ok(head);
        }
        Err(self.corrupt(
            self.link.to,
            format!("invalid head {head}: previous head {seen}, tail {published}, capacity {}", self.capacity),
        ))
    }

    /// Loads and validates the producer's tail (RING-3). It must be aligned, at least `seen`, and at most one capacity
    /// ahead of `head`. The caller guarantees `head <= seen`.
    pub(crate) fn tail_after(&self, seen: u64, head: u64) -> Result<u64, RingError> {
        let tail = self.tail();
        let valid = tail >= seen && tail.is_multiple_of(8) && tail <= POSITION_MAX && tail - head <= self.capacity;
        if valid {
            return Ok(tail);
        }
        Err(self.corrupt(
            self.link.from,
            format!("invalid tail {tail}: previous tail {seen}, head {head}, capacity {}", self.capacity),
        ))
    }

    pub(crate) fn tail(&self) -> u64 {
        self.load(AT_TAIL)
    }
    pub(crate) fn head(&self) -> u64 {
        self.load(AT_HEAD)
    }

    pub(crate) fn corrupt(&self, blame: crate::Role, message: String) -> RingError {
        RingError::Corrupt { link: self.link, blame, message }
    }

    pub(crate) fn max_message(&self) -> usize {
        usize::try_from(self.capacity / 4).expect("rings fit into memory") - RECORD_HEADER_BYTES
    }

    /// Moves `position` to the first page of the data area. Only the producer may do this, and only while the ring is
    /// empty (RING-11). The consumer sees the change with the next tail.
    pub(crate) fn restart_at(&self, position: u64) {
        self.map.word(AT_ORIGIN).store(position, std::sync::atomic::Ordering::Release);
    }

    /// Returns the offset of `position` in the data area and the number of bytes before the ring wraps.
    fn locate(&self, position: u64) -> (usize, usize) {
        // RING-3: any origin gives an offset within the ring, and a wrong one makes the record invalid.
        let position = position.wrapping_sub(self.load(AT_ORIGIN) & !(PAGE_BYTES - 1));
        let at = usize::try_from(position & (self.capacity - 1)).expect("rings fit into memory");
        let until_wrap = usize::try_from(self.capacity).expect("rings fit into memory") - at;
        (at, until_wrap)
    }

    /// Copies `bytes` into the ring at `position`, wrapping around if necessary.
    #[inline]
    pub(crate) fn write(&self, position: u64, bytes: &[u8]) {
        let (at, until_wrap) = self.locate(position);
        // This is the common case. A header's length is known here at compile time, so its copy becomes two stores.
        if bytes.len() <= until_wrap {
            self.map.write(HEADER_BYTES + at, bytes);
            return;
        }
        let (first, second) = bytes.split_at(until_wrap);
        self.map.write(HEADER_BYTES + at, first);
        self.map.write(HEADER_BYTES, second);
    }

    /// Returns the whole pages between two positions to the kernel, wrapping around if necessary.
    pub(crate) fn free_pages(&self, from: u64, to: u64) {
        let (from, to) = (from.next_multiple_of(PAGE_BYTES), to & !(PAGE_BYTES - 1));
        if from >= to {
            return;
        }
        let (at, until_wrap) = self.locate(from);
        let len = usize::try_from(to - from).expect("rings fit into memory");
        let first = len.min(until_wrap);
        self.map.free_pages(HEADER_BYTES + at, first);
        if len > first {
            self.map.free_pages(HEADER_BYTES, len - first);
        }
    }

    /// Copies the record header at `position` out of the ring, wrapping around if necessary.
    #[inline]
    pub(crate) fn read_header(&self, position: u64) -> [u8; RECORD_HEADER_BYTES] {
        let mut header = [0; RECORD_HEADER_BYTES];
        let (at, until_wrap) = self.locate(position);
        if RECORD_HEADER_BYTES <= until_wrap {
            self.map.read(HEADER_BYTES + at, &mut header);
            return header;
        }
        let (first, second) = header.split_at_mut(until_wrap);
        self.map.read(HEADER_BYTES + at, first);
        self.map.read(HEADER_BYTES, second);
        header
    }

    /// Copies `len` bytes at `position` out of the ring, wrapping around if necessary.
    pub(crate) fn read(&self, position: u64, len: usize) -> Vec<u8> {
        let (at, until_wrap) = self.locate(position);
        let mut bytes = Vec::with_capacity(len);
        self.map.append_to(&mut bytes, HEADER_BYTES + at, len.min(until_wrap));
        if len > until_wrap {
            self.map.append_to(&mut bytes, HEADER_BYTES, len - until_wrap);
        }
        bytes
    }
}

fn read_generation(map: &Mapping) -> RandomId {
    let mut bytes = [0; 16];
    map.read(AT_GENERATION, &mut bytes);
    RandomId(u128::from_le_bytes(bytes))
}

/// Returns the size of a record with a payload of `len` bytes, including header and padding.
pub(crate) fn record_bytes(len: usize) -> u64 {
    (RECORD_HEADER_BYTES + len).next_multiple_of(8) as u64
}

/// Prevents 16 zero bytes at position 0 from forming a valid record.
const CHECKSUM_SALT: u32 = 0x4D41_5245;

/// Computes a record's checksum: the CRC-32C of the payload, seeded with the absolute position and the length so that a
/// record from an earlier lap never validates.
///
/// Position and length form the seed instead of being hashed, because a second CRC pass would cost as much as hashing a
/// short message. Different seeds give different checksums for the same bytes, and the position is also compared
/// directly.
pub(crate) fn checksum(position: u64, payload: &[u8]) -> u32 {
    crc32c::crc32c_append(checksum_seed(position, payload.len()), payload)
}

/// Returns the initial value of a record's checksum.
pub(crate) fn checksum_seed(position: u64, len: usize) -> u32 {
    let len = u32::try_from(len).expect("messages are bounded");
    // Positions are multiples of 8. The truncation is intended: it folds both halves into 32 bits.
    #[allow(clippy::cast_possible_truncation)]
    let folded = (position >> 3) as u32 ^ (position >> 35) as u32;
    folded ^ len.rotate_left(16) ^ CHECKSUM_SALT
}

#[cfg(test)]
mod tests {
    use super::checksum;

    #[test]
    fn zeroed_memory_is_not_a_valid_record() {
        assert_ne!(checksum(0, b""), 0);
    }
}
