//! What a client keeps: a signed checkpoint, the keys that it trusts, and perhaps a receipt.

use crate::broken::Broken;
use crate::checkpoint::Checkpoint;
use crate::hash::Hash;
use crate::keys::Keys;
use crate::merkle::verify_consistency;
use crate::note::{Note, VerifierKey};
use crate::receipt::Receipt;
use crate::tiles::whole_tiles;

/// An earlier head of a tree, with the proof that a checkpoint's tree begins with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prefix {
    /// The number of its leaves.
    pub size: u64,
    /// Its root.
    pub root: Hash,
    /// The proof of consistency, as in RFC 6962.
    pub path: Vec<Hash>,
}

impl Prefix {
    /// Verifies that the checkpoint's tree begins with it.
    ///
    /// # Errors
    /// The proof does not show it.
    pub fn verify(&self, checkpoint: &Checkpoint) -> Result<(), Broken> {
        let (from, to) = (self.size, checkpoint.size);
        verify_consistency((from, &self.root), (to, &checkpoint.root), &self.path).map_err(|why| Broken::Inconsistent {
            from,
            to,
            why,
        })
    }

    /// Verifies that the checkpoint's tree begins with it, and that it has the root that the client has kept.
    ///
    /// # Errors
    /// [`Broken::Rewritten`] if the proof holds for another root: then the signers have signed two histories.
    pub fn verify_root(&self, kept: &Hash, checkpoint: &Checkpoint) -> Result<(), Broken> {
        self.verify(checkpoint)?;
        if self.root != *kept {
            return Err(Broken::Rewritten { size: self.size });
        }
        Ok(())
    }
}

/// The content of a checkpoint file or a receipt file. Nothing of it is to be believed before [`Evidence::verify`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evidence {
    /// The checkpoint, with its signatures.
    pub note: Note,
    /// The pinned keys. `None`: the file was a bare note.
    pub keys: Option<Keys>,
    /// The head at [`anchor_size`], which nodes can prove also when they have pruned their leaves.
    pub anchor: Option<Prefix>,
    /// `None`: it is a checkpoint alone.
    pub receipt: Option<Receipt>,
    /// The checkpoints of the other partitions, which have no others themselves.
    pub others: Vec<Evidence>,
}

/// The size of the anchor for a checkpoint of this size. `None`: it ends with a whole tile itself, or has none.
pub fn anchor_size(size: u64) -> Option<u64> {
    Some(whole_tiles(size)).filter(|&whole| 0 < whole && whole < size)
}

impl Evidence {
    /// What is signed.
    pub fn checkpoint(&self) -> &Checkpoint {
        &self.note.checkpoint
    }

    /// Itself and the others: one for each chain.
    pub fn chains(&self) -> impl Iterator<Item = &Evidence> {
        std::iter::once(self).chain(&self.others)
    }

    /// Verifies all that needs no node: signatures, anchor and receipt, of the others too. Returns who has signed: nobody if no keys are pinned.
    ///
    /// # Errors
    /// The first thing that does not hold.
    pub fn verify(&self) -> Result<Vec<&VerifierKey>, Broken> {
        let signers = match &self.keys {
            Some(keys) => keys.verify(&self.note)?,
            None => Vec::new(),
        };
        if let Some(anchor) = &self.anchor {
            anchor.verify(self.checkpoint())?;
        }
        if let Some(receipt) = &self.receipt {
            receipt.verify(self.checkpoint())?;
        }
        for other in &self.others {
            other.verify()?;
        }
        Ok(signers)
    }

    /// Verifies what needs no proof: a later checkpoint is of the same tree, is not smaller, and has the same root at the same size.
    ///
    /// If it is larger, [`Prefix::verify_root`] has to show the rest.
    ///
    /// # Errors
    /// It cannot be a successor.
    pub fn admits(&self, later: &Checkpoint) -> Result<(), Broken> {
        let kept = self.checkpoint();
        if later.origin != kept.origin {
            let (expected, found) = (kept.origin.clone(), later.origin.clone());
            return Err(Broken::OtherOrigin { expected, found });
        }
        if later.size < kept.size {
            let (before, now) = (kept.size, later.size);
            return Err(Broken::RolledBack { before, now });
        }
        if later.size == kept.size && later.root != kept.root {
            return Err(Broken::Rewritten { size: kept.size });
        }
        Ok(())
    }
}
