//! Receipts, which prove that a write is included in a checkpoint's tree.

use crate::checkpoint::Checkpoint;
use crate::error::VerifyError;
use crate::hash::Hash;
use crate::leaf::{Kind, Leaf, MARKER_KEY, Write, marker, writes_root};
use crate::merkle::verify_inclusion;

/// An owned [`Write`]: a put, or the deletion of an existing key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnedWrite {
    /// The key.
    pub key: Vec<u8>,
    /// The value, or `None` for a deletion.
    pub value: Option<Vec<u8>>,
}

impl OwnedWrite {
    /// Borrows the key and value as a [`Write`].
    pub fn as_write(&self) -> Write<'_> {
        Write { key: &self.key, value: self.value.as_deref() }
    }
}

/// The claim that a write is in a tree, with its proof.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// The revision that the write returned.
    pub revision: u64,
    /// All puts and deletions of the write. If `None`, the receipt proves that the write happened, but not its
    /// contents.
    pub writes: Option<Vec<OwnedWrite>>,
    /// The zero-based index of the write's leaf.
    pub leaf: u64,
    /// The contents of the leaf.
    pub data: Leaf,
    /// The RFC 6962 inclusion proof, from the leaf upwards.
    pub path: Vec<Hash>,
}

impl Receipt {
    /// Verifies the receipt against a checkpoint. The caller must verify the checkpoint's signatures. A part of a
    /// transaction that wrote to several partitions verifies only with the others, in
    /// [`Evidence::verify`](crate::evidence::Evidence::verify).
    ///
    /// # Errors
    /// Returns an error if the leaf is not in the tree or does not match the write. [`VerifyError::OtherWrites`] is
    /// returned only if all other checks pass.
    pub fn verify(&self, checkpoint: &Checkpoint) -> Result<(), VerifyError> {
        self.verify_part(checkpoint, 1)
    }

    /// Verifies the receipt as that of one of a write's `partitions` (TXN-11).
    pub(crate) fn verify_part(&self, checkpoint: &Checkpoint, partitions: usize) -> Result<(), VerifyError> {
        let (leaf, revision) = (self.leaf, self.revision);
        let tree = (checkpoint.size, &checkpoint.root);
        verify_inclusion((leaf, &self.data.hash()), tree, &self.path)
            .map_err(|why| VerifyError::NotIncluded { leaf, why })?;
        if self.data.kind != Kind::Write {
            return Err(VerifyError::NoWrite);
        }
        if self.data.revision != revision {
            let (expected, found) = (revision, self.data.revision);
            return Err(VerifyError::OtherRevision { expected, found });
        }
        let count = marker(u32::try_from(partitions).unwrap_or(u32::MAX));
        let marker = (partitions > 1).then_some(Write { key: MARKER_KEY, value: Some(&count[..]) });
        // A marker among the writes would pass one part off as the whole.
        let matches = self.writes.as_ref().map_or(marker.is_none(), |writes| {
            writes.iter().all(|write| write.key != MARKER_KEY)
                && writes_root(writes.iter().map(OwnedWrite::as_write).chain(marker)) == self.data.writes
        });
        matches.then_some(()).ok_or(VerifyError::OtherWrites { revision })
    }
}
