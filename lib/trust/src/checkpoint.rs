//! Checkpoints: the size and root of a tree as a text that nodes sign (C2SP tlog-checkpoint).

use crate::hash::Hash;
use crate::signed_write::is_valid_signature;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ed25519_dalek::{Signer, SigningKey};

/// Returns the origin (the first checkpoint line) of a group's chain. `cluster` is the cluster ID.
pub fn chain_origin(cluster: &str, group: u32) -> String {
    format!("maree-db/{cluster}/{group}")
}

/// Returns the origin of a group's seals. The root in a seal's checkpoint is the state root at the given chain size.
pub fn seal_origin(cluster: &str, group: u32) -> String {
    chain_origin(cluster, group) + "/seal"
}

/// A tree head: the size and root hash of a Merkle tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// Identifies the tree ([`chain_origin`] or [`seal_origin`]), so that a signature cannot be reused for another
    /// purpose.
    pub origin: String,
    /// The number of leaves.
    pub size: u64,
    /// The root hash.
    pub root: Hash,
}

impl Checkpoint {
    /// Returns the group that the chain belongs to, or `None` if the origin is not a [`chain_origin`].
    pub fn group(&self) -> Option<u32> {
        let (cluster, group) = self.origin.strip_prefix("maree-db/")?.split_once('/')?;
        let group = group.parse().ok()?;
        (self.origin == chain_origin(cluster, group)).then_some(group)
    }

    /// Returns whether both checkpoints are for chains of the same cluster.
    pub fn is_same_cluster(&self, other: &Checkpoint) -> bool {
        let [own, other] = [self, other].map(|it| Some(it.origin.rsplit_once('/')?.0));
        own == other
    }

    /// Returns the three lines of text that are signed.
    pub fn text(&self) -> String {
        let root = STANDARD.encode(self.root);
        format!("{}\n{}\n{root}\n", self.origin, self.size)
    }

    /// Signs the checkpoint with Ed25519.
    pub fn sign(&self, key: &SigningKey) -> [u8; 64] {
        key.sign(self.text().as_bytes()).to_bytes()
    }

    /// Returns whether `signature` is a valid signature of the checkpoint by `public_key`.
    pub fn is_signed_by(&self, public_key: &[u8], signature: &[u8]) -> bool {
        is_valid_signature(public_key, self.text().as_bytes(), signature)
    }
}
