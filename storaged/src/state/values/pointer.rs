//! The value pointer, which the tree stores instead of a large value.

use bytes::Bytes;
use mareedb_ipc::wire::{Revision, decode_first, encode_into};

/// The prefix of an encoded pointer. No version starts with these bytes, because its first varint would overflow.
const MAGIC: [u8; 10] = [0xff; 10];
pub(super) const POINTER_BYTES: usize = MAGIC.len() + 32;
/// Maximum size of the expiry and the user in a summary. An expiry can contain a value of its own.
const SUMMARY_TAIL_BYTES_MAX: usize = 512;

/// The location of a large value in a value file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ValuePointer {
    /// The version's revision, which distinguishes it from other versions of the key.
    pub(crate) revision: Revision,
    pub(crate) file: u64,
    pub(super) offset: u64,
    pub(crate) bytes: u32,
    /// CRC-32C of the value.
    pub(super) checksum: u32,
}

impl ValuePointer {
    pub(super) fn encode(&self) -> [u8; POINTER_BYTES] {
        let mut out = [0xff; POINTER_BYTES];
        out[10..18].copy_from_slice(&self.revision.0.to_le_bytes());
        out[18..26].copy_from_slice(&self.file.to_le_bytes());
        out[26..34].copy_from_slice(&self.offset.to_le_bytes());
        out[34..38].copy_from_slice(&self.bytes.to_le_bytes());
        out[38..].copy_from_slice(&self.checksum.to_le_bytes());
        out
    }

    /// Encodes the pointer followed by a summary of `version`: the length of its value, and the version with an empty
    /// value.
    pub(super) fn encode_with_summary(&self, version: &[u8]) -> Vec<u8> {
        let mut out = self.encode().to_vec();
        if let Ok(((numbers, Some(value)), tail)) = decode_first::<([u64; 3], Option<&[u8]>)>(version)
            && tail.len() <= SUMMARY_TAIL_BYTES_MAX
        {
            encode_into(&(value.len(), numbers, Some("")), &mut out);
            out.extend_from_slice(tail);
        }
        out
    }

    /// Returns the summary that follows an encoded pointer, if there is one.
    pub(crate) fn summary(stored: &Bytes) -> Option<(usize, Bytes)> {
        let (value_bytes, version) =
            decode_first(stored.get(POINTER_BYTES..).filter(|_| stored.starts_with(&MAGIC))?).ok()?;
        Some((value_bytes, stored.slice_ref(version)))
    }

    /// Decodes a pointer, or returns `None` if `value` is an inline value.
    pub(crate) fn decode(value: &[u8]) -> Option<ValuePointer> {
        let pointer: &[u8; 32] = value.strip_prefix(&MAGIC)?.first_chunk()?;
        let read_u64 = |at: usize| u64::from_le_bytes(pointer[at..at + 8].try_into().expect("8 bytes"));
        let read_u32 = |at: usize| u32::from_le_bytes(pointer[at..at + 4].try_into().expect("4 bytes"));
        Some(ValuePointer {
            revision: Revision(read_u64(0)),
            file: read_u64(8),
            offset: read_u64(16),
            bytes: read_u32(24),
            checksum: read_u32(28),
        })
    }
}
