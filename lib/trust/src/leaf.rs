//! Chain leaves. Each leaf records the effect of one log entry.

use crate::hash::{Hash, LEAF_PREFIX, sha256};
use crate::merkle::Frontier;

/// The format version, which is the first byte of a leaf.
const VERSION: u8 = 1;
/// Size of an encoded leaf. Together with its prefix, it fits in one SHA-256 block.
pub const LEAF_BYTES: usize = 50;

/// The kind of log entry that a leaf records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// A new leader's blank entry.
    Blank = 0,
    /// A membership change.
    Membership = 1,
    /// A client's put, deletion or transaction, even if it changed nothing.
    Write = 2,
    /// Any other command, such as a session, a leader's settings, a format level or a seal.
    Other = 3,
}

/// The effect of one log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leaf {
    /// The kind of entry.
    pub kind: Kind,
    /// The group's revision after the entry. Each write has a unique revision.
    pub revision: u64,
    /// A checksum of the entry's outcome or of the membership. Replicas compare it, but it proves nothing to a client.
    pub outcome: u64,
    /// The [`writes_root`] of the entry's writes.
    pub writes: Hash,
}

impl Leaf {
    /// Encodes the leaf.
    pub fn encode(&self) -> [u8; LEAF_BYTES] {
        let mut bytes = [0; LEAF_BYTES];
        (bytes[0], bytes[1]) = (VERSION, self.kind as u8);
        bytes[2..10].copy_from_slice(&self.revision.to_be_bytes());
        bytes[10..18].copy_from_slice(&self.outcome.to_be_bytes());
        bytes[18..].copy_from_slice(&self.writes);
        bytes
    }

    /// Decodes a leaf. Returns `None` if it is malformed or has an unknown version or kind.
    pub fn decode(bytes: &[u8]) -> Option<Leaf> {
        let (&[VERSION, kind], rest) = bytes.split_first_chunk()? else {
            return None;
        };
        let (revision, rest) = rest.split_first_chunk()?;
        let (outcome, writes) = rest.split_first_chunk()?;
        let kinds = [Kind::Blank, Kind::Membership, Kind::Write, Kind::Other];
        Some(Leaf {
            kind: *kinds.get(usize::from(kind))?,
            revision: u64::from_be_bytes(*revision),
            outcome: u64::from_be_bytes(*outcome),
            writes: writes.try_into().ok()?,
        })
    }

    /// Returns the leaf's hash in the Merkle tree.
    pub fn hash(&self) -> Hash {
        let mut prefixed = [LEAF_PREFIX; 1 + LEAF_BYTES];
        prefixed[1..].copy_from_slice(&self.encode());
        sha256(&[&prefixed])
    }
}

/// A put, or the deletion of an existing key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Write<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The value, or `None` for a deletion.
    pub value: Option<&'a [u8]>,
}

impl Write<'_> {
    /// Returns the leaf hash of the write. It covers a tag (1 for a put, 0 for a deletion), the key length as a `u32`,
    /// the key and the value.
    ///
    /// # Panics
    /// Panics if the key is 4 GiB or longer.
    pub fn hash(&self) -> Hash {
        sha256(&[&self.header(), self.key, self.value.unwrap_or_default()])
    }

    /// Returns the bytes that are hashed before the key and value, including the leaf prefix.
    ///
    /// # Panics
    /// Panics if the key is 4 GiB or longer.
    pub fn header(&self) -> [u8; 6] {
        let len = u32::try_from(self.key.len()).expect("keys are shorter than 4 GiB");
        let mut header = [LEAF_PREFIX, u8::from(self.value.is_some()), 0, 0, 0, 0];
        header[2..].copy_from_slice(&len.to_be_bytes());
        header
    }
}

/// The key of the *marker*, a further write in each leaf of a transaction that writes to several partitions. No client
/// can write an empty key.
pub const MARKER_KEY: &[u8] = b"";

/// Returns the value of the marker of a transaction that writes to this many partitions.
pub fn marker(partitions: u32) -> [u8; 4] {
    partitions.to_be_bytes()
}

/// Returns the Merkle root of `writes`, sorted by key.
pub fn writes_root<'a>(writes: impl IntoIterator<Item = Write<'a>>) -> Hash {
    let mut tree = Frontier::default();
    in_key_order(writes.into_iter(), |write| tree.push(write.hash()));
    tree.root()
}

/// Visits an entry's writes in key order, which is their order in the tree.
pub fn in_key_order<'a>(mut writes: impl Iterator<Item = Write<'a>>, mut visit: impl FnMut(Write<'a>)) {
    match (writes.next(), writes.next()) {
        // Most entries have a single write, so avoid allocating for them.
        (Some(only), None) => visit(only),
        (first, second) => {
            let mut all: Vec<Write<'a>> = first.into_iter().chain(second).chain(writes).collect();
            all.sort_by_key(|write| write.key);
            all.into_iter().for_each(visit);
        }
    }
}
