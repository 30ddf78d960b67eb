//! The value pointer, which the tree stores instead of a large value.

use mareedb_ipc::wire::Revision;

/// The prefix of an encoded pointer. No version starts with these bytes, because its first varint would overflow.
const MAGIC: [u8; 10] = [0xff; 10];
pub(super) const POINTER_BYTES: usize = MAGIC.len() + 32;

/// The location of a large value in a value file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ValuePointer {
    /// The version's revision, which distinguishes it from other versions of the key.
    pub(super) revision: Revision,
    pub(crate) file: u64,
    pub(super) offset: u64,
    pub(super) bytes: u32,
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

    /// Decodes a pointer, or returns `None` if `value` is an inline value.
    pub(super) fn decode(value: &[u8]) -> Option<ValuePointer> {
        let pointer: &[u8; 32] = value.strip_prefix(&MAGIC)?.try_into().ok()?;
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
