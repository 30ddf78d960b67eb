//! Receipts: the proof that a write is in the tree of a checkpoint.

use crate::broken::Broken;
use crate::checkpoint::Checkpoint;
use crate::hash::Hash;
use crate::leaf::{Kind, Leaf, Write, writes_root};
use crate::merkle::verify_inclusion;

/// A put, or the deletion of a key that was there: a [`Write`] that owns its bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// The key.
    pub key: Vec<u8>,
    /// `None`: a deletion.
    pub value: Option<Vec<u8>>,
}

impl Written {
    /// It, borrowed.
    pub fn as_write(&self) -> Write<'_> {
        Write { key: &self.key, value: self.value.as_deref() }
    }
}

/// The claim that a write is in a tree, with its proof.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// The revision that the write's answer had.
    pub revision: u64,
    /// All that it wrote. `None`: the receipt proves that there was such a write, not what it wrote.
    pub writes: Option<Vec<Written>>,
    /// The number of its leaf, from 0.
    pub leaf: u64,
    /// That leaf.
    pub data: Leaf,
    /// The hashes of RFC 6962, from the leaf upwards.
    pub path: Vec<Hash>,
}

impl Receipt {
    /// Verifies the claim against a checkpoint, whose signatures the caller verifies.
    ///
    /// # Errors
    /// The leaf is not in that tree, or not that of this write. [`Broken::OtherWrites`] only if all else holds.
    pub fn verify(&self, checkpoint: &Checkpoint) -> Result<(), Broken> {
        let (leaf, revision) = (self.leaf, self.revision);
        let tree = (checkpoint.size, &checkpoint.root);
        verify_inclusion((leaf, &self.data.hash()), tree, &self.path)
            .map_err(|why| Broken::NotIncluded { leaf, why })?;
        if self.data.kind != Kind::Write {
            return Err(Broken::NoWrite);
        }
        if self.data.revision != revision {
            let (expected, found) = (revision, self.data.revision);
            return Err(Broken::OtherRevision { expected, found });
        }
        match &self.writes {
            Some(writes) if writes_root(writes.iter().map(Written::as_write)) != self.data.writes => {
                Err(Broken::OtherWrites { revision })
            }
            _ => Ok(()),
        }
    }
}
