//! The evidence that a client stores: a signed checkpoint, the trusted keys and an optional receipt.

use crate::checkpoint::Checkpoint;
use crate::error::VerifyError;
use crate::hash::Hash;
use crate::keys::Keys;
use crate::merkle::verify_consistency;
use crate::note::{Note, VerifierKey};
use crate::receipt::Receipt;
use crate::tiles::whole_tiles;
use std::collections::BTreeSet;

/// An earlier tree head, with the proof that it is a prefix of a checkpoint's tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prefix {
    /// The number of leaves in the prefix.
    pub size: u64,
    /// The root hash of the prefix.
    pub root: Hash,
    /// The RFC 6962 consistency proof.
    pub path: Vec<Hash>,
}

impl Prefix {
    /// Verifies that this is a prefix of the checkpoint's tree.
    ///
    /// # Errors
    /// Returns [`VerifyError::Inconsistent`] if the proof is invalid.
    pub fn verify(&self, checkpoint: &Checkpoint) -> Result<(), VerifyError> {
        let (from, to) = (self.size, checkpoint.size);
        verify_consistency((from, &self.root), (to, &checkpoint.root), &self.path)
            .map_err(|why| VerifyError::Inconsistent { from, to, why })
    }

    /// Verifies that this is a prefix of the checkpoint's tree, and that its root is the one that the client saved.
    ///
    /// # Errors
    /// Fails like [`Prefix::verify`], or with [`VerifyError::Rewritten`] if the proof is valid for a different root,
    /// which means that the signers have signed two histories.
    pub fn verify_root(&self, saved: &Hash, checkpoint: &Checkpoint) -> Result<(), VerifyError> {
        self.verify(checkpoint)?;
        if self.root != *saved {
            return Err(VerifyError::Rewritten { size: self.size });
        }
        Ok(())
    }
}

/// The contents of a checkpoint or receipt file. They are untrusted until [`Evidence::verify`] succeeds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evidence {
    /// The checkpoint, with its signatures.
    pub note: Note,
    /// The pinned keys, or `None` if the file was a bare note.
    pub keys: Option<Keys>,
    /// The tree head at [`anchor_size`], which nodes can prove even after pruning their leaves.
    pub anchor: Option<Prefix>,
    /// The receipt, or `None` for a checkpoint file.
    pub receipt: Option<Receipt>,
    /// The checkpoints of the other partitions. Their own `others` are empty. In the receipt of a transaction that wrote
    /// to several partitions, these are the receipts of the other parts.
    pub others: Vec<Evidence>,
}

/// Returns the anchor size for a checkpoint of `size` leaves, or `None` if the tree ends on a tile boundary or has no
/// full tile.
pub fn anchor_size(size: u64) -> Option<u64> {
    Some(whole_tiles(size)).filter(|&whole| 0 < whole && whole < size)
}

impl Evidence {
    /// Returns the signed checkpoint.
    pub fn checkpoint(&self) -> &Checkpoint {
        &self.note.checkpoint
    }

    /// Returns the evidence for each chain: `self`, followed by `others`.
    pub fn chains(&self) -> impl Iterator<Item = &Evidence> {
        std::iter::once(self).chain(&self.others)
    }

    /// Verifies the signatures, anchor and receipt of every chain, without contacting a node. Returns the signers, or
    /// an empty list if no keys are pinned.
    ///
    /// # Errors
    /// Returns the error of the first check that fails.
    pub fn verify(&self) -> Result<Vec<&VerifierKey>, VerifyError> {
        let partitions = self.chains().filter(|chain| chain.receipt.is_some()).count();
        let signers = self.verify_chain(partitions)?;
        for other in &self.others {
            other.verify_chain(partitions)?;
        }
        if partitions > 1 {
            self.verify_parts()?;
        }
        Ok(signers)
    }

    /// Verifies one chain of a write to this many `partitions`.
    fn verify_chain(&self, partitions: usize) -> Result<Vec<&VerifierKey>, VerifyError> {
        let signers = match &self.keys {
            Some(keys) => keys.verify(&self.note)?,
            None => Vec::new(),
        };
        if let Some(anchor) = &self.anchor {
            anchor.verify(self.checkpoint())?;
        }
        if let Some(receipt) = &self.receipt {
            receipt.verify_part(self.checkpoint(), partitions)?;
        }
        Ok(signers)
    }

    /// TXN-11: verifies that the receipts are different parts of one transaction. Each leaf records how many parts there
    /// are, and no two such transactions of a cluster have the same revision, so none is missing.
    fn verify_parts(&self) -> Result<(), VerifyError> {
        let (mut parts, mut first_revision) = (BTreeSet::new(), None);
        for (chain, receipt) in self.chains().filter_map(|chain| Some((chain, chain.receipt.as_ref()?))) {
            let (own, other) = (self.checkpoint(), chain.checkpoint());
            if !own.is_same_cluster(other) {
                return Err(VerifyError::OtherOrigin { expected: own.origin.clone(), found: other.origin.clone() });
            }
            if let Some(keys) = &self.keys {
                keys.verify(&chain.note)?;
            }
            let revision = *first_revision.get_or_insert(receipt.revision);
            if receipt.revision != revision {
                return Err(VerifyError::OtherRevision { expected: revision, found: receipt.revision });
            }
            // After a split, two chains have the same leaf.
            if !parts.insert(receipt.data.writes) {
                return Err(VerifyError::OtherWrites { revision });
            }
        }
        Ok(())
    }

    /// Runs the checks that need no proof: `later` must be for the same tree, must not be smaller, and must have the
    /// same root if it has the same size.
    ///
    /// If `later` is larger, the caller must also use [`Prefix::verify_root`].
    ///
    /// # Errors
    /// Returns an error if `later` cannot be a successor of this checkpoint.
    pub fn check_successor(&self, later: &Checkpoint) -> Result<(), VerifyError> {
        let saved = self.checkpoint();
        if later.origin != saved.origin {
            let (expected, found) = (saved.origin.clone(), later.origin.clone());
            return Err(VerifyError::OtherOrigin { expected, found });
        }
        if later.size < saved.size {
            let (before, now) = (saved.size, later.size);
            return Err(VerifyError::RolledBack { before, now });
        }
        if later.size == saved.size && later.root != saved.root {
            return Err(VerifyError::Rewritten { size: saved.size });
        }
        Ok(())
    }
}
