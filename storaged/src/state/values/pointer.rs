//! The value pointer, which the tree stores instead of a large value.

use mareedb_ipc::wire::Revision;

/// The prefix of an encoded pointer. No version starts with these bytes, because its first varint would overflow.
const MARK: [u8; 10] = [0xff; 10];
pub(super) const PLACE_BYTES: usize = MARK.len() + 32;

/// The location of a large value in a value file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    /// The version's revision, which distinguishes it from other versions of the key.
    pub(super) revision: Revision,
    pub(crate) file: u64,
    pub(super) offset: u64,
    pub(super) bytes: u32,
    /// CRC-32C of the value.
    pub(super) sum: u32,
}

impl Place {
    pub(super) fn encode(&self) -> [u8; PLACE_BYTES] {
        let mut out = [0xff; PLACE_BYTES];
        out[10..18].copy_from_slice(&self.revision.0.to_le_bytes());
        out[18..26].copy_from_slice(&self.file.to_le_bytes());
        out[26..34].copy_from_slice(&self.offset.to_le_bytes());
        out[34..38].copy_from_slice(&self.bytes.to_le_bytes());
        out[38..].copy_from_slice(&self.sum.to_le_bytes());
        out
    }

    /// Decodes a pointer, or returns `None` if `value` is an inline value.
    pub(super) fn decode(value: &[u8]) -> Option<Place> {
        let place: &[u8; 32] = value.strip_prefix(&MARK)?.try_into().ok()?;
        let long = |at: usize| u64::from_le_bytes(place[at..at + 8].try_into().expect("8 bytes"));
        let short = |at: usize| u32::from_le_bytes(place[at..at + 4].try_into().expect("4 bytes"));
        Some(Place { revision: Revision(long(0)), file: long(8), offset: long(16), bytes: short(24), sum: short(28) })
    }
}
