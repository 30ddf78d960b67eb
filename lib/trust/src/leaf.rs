//! A leaf of the chain: what one log entry did.

use crate::hash::{Hash, LEAF_PREFIX, sha256};
use crate::merkle::Frontier;

/// The first byte of a leaf.
const VERSION: u8 = 1;
/// Bytes of a leaf. With its prefix it fits one block of SHA-256.
pub const LEAF_BYTES: usize = 50;

/// What kind of entry a leaf stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// A new leader's blank entry.
    Blank = 0,
    /// A change of the group's members.
    Membership = 1,
    /// A client's put, deletion or transaction, whether it wrote or not.
    Write = 2,
    /// Any other command: a session, a leader's settings, a level, a seal.
    Other = 3,
}

/// What one log entry did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leaf {
    /// What kind of entry it is.
    pub kind: Kind,
    /// The group's revision after it. Each write has one of its own.
    pub revision: u64,
    /// A checksum of its outcome, or of the members. Replicas compare it; to a client it proves nothing.
    pub outcome: u64,
    /// [`writes_root`] of what it wrote.
    pub writes: Hash,
}

impl Leaf {
    /// The leaf's data.
    pub fn encode(&self) -> [u8; LEAF_BYTES] {
        let mut bytes = [0; LEAF_BYTES];
        (bytes[0], bytes[1]) = (VERSION, self.kind as u8);
        bytes[2..10].copy_from_slice(&self.revision.to_be_bytes());
        bytes[10..18].copy_from_slice(&self.outcome.to_be_bytes());
        bytes[18..].copy_from_slice(&self.writes);
        bytes
    }

    /// `None`: the bytes are no leaf that this version knows.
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

    /// Its hash in the tree.
    pub fn hash(&self) -> Hash {
        let mut prefixed = [LEAF_PREFIX; 1 + LEAF_BYTES];
        prefixed[1..].copy_from_slice(&self.encode());
        sha256(&[&prefixed])
    }
}

/// A put, or the deletion of a key that was there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Write<'a> {
    /// The key.
    pub key: &'a [u8],
    /// `None`: a deletion.
    pub value: Option<&'a [u8]>,
}

impl Write<'_> {
    /// Its hash as a leaf: of 1 for a put or 0 for a deletion, the key's length as `u32`, the key, the value.
    ///
    /// # Panics
    /// The key has 4 GiB or more.
    pub fn hash(&self) -> Hash {
        sha256(&[&self.header(), self.key, self.value.unwrap_or_default()])
    }

    /// What SHA-256 gets before key and value, with the prefix of a leaf.
    ///
    /// # Panics
    /// The key has 4 GiB or more.
    pub fn header(&self) -> [u8; 6] {
        let len = u32::try_from(self.key.len()).expect("keys are short");
        let mut header = [LEAF_PREFIX, u8::from(self.value.is_some()), 0, 0, 0, 0];
        header[2..].copy_from_slice(&len.to_be_bytes());
        header
    }
}

/// The root of a tree of these writes, in the order of their keys.
pub fn writes_root<'a>(writes: impl IntoIterator<Item = Write<'a>>) -> Hash {
    let mut tree = Frontier::default();
    in_key_order(writes.into_iter(), |write| tree.push(write.hash()));
    tree.root()
}

/// Visits the writes of an entry in the order that they have in their tree.
pub fn in_key_order<'a>(mut writes: impl Iterator<Item = Write<'a>>, mut visit: impl FnMut(Write<'a>)) {
    match (writes.next(), writes.next()) {
        // Most entries, without an allocation.
        (Some(only), None) => visit(only),
        (first, second) => {
            let mut all: Vec<Write<'a>> = first.into_iter().chain(second).chain(writes).collect();
            all.sort_by_key(|write| write.key);
            all.into_iter().for_each(visit);
        }
    }
}
