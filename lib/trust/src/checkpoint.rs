//! Checkpoints: the size and root of a tree as a text that nodes sign (C2SP tlog-checkpoint).

use crate::hash::Hash;
use crate::signed_write::is_signature;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ed25519_dalek::{Signer, SigningKey};

/// The first line of the checkpoints of a group's chain. `cluster`: the cluster's id.
pub fn chain_origin(cluster: &str, group: u32) -> String {
    format!("maree-db/{cluster}/{group}")
}

/// The first line of the checkpoints of a group's seals. Their root is that of the state when the chain had their size.
pub fn seal_origin(cluster: &str, group: u32) -> String {
    chain_origin(cluster, group) + "/seal"
}

/// The head of a tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// Which tree: [`chain_origin`] or [`seal_origin`]. So a signature for one purpose serves no other.
    pub origin: String,
    /// The number of leaves.
    pub size: u64,
    /// The root.
    pub root: Hash,
}

impl Checkpoint {
    /// The group whose chain it is about. `None`: its origin is no [`chain_origin`].
    pub fn group(&self) -> Option<u32> {
        let (cluster, group) = self.origin.strip_prefix("maree-db/")?.split_once('/')?;
        let group = group.parse().ok()?;
        (self.origin == chain_origin(cluster, group)).then_some(group)
    }

    /// Whether both are about chains of one cluster.
    pub fn has_cluster_of(&self, other: &Checkpoint) -> bool {
        let [own, other] = [self, other].map(|it| Some(it.origin.rsplit_once('/')?.0));
        own == other
    }

    /// The text that is signed: three lines.
    pub fn text(&self) -> String {
        let root = STANDARD.encode(self.root);
        format!("{}\n{}\n{root}\n", self.origin, self.size)
    }

    /// Its Ed25519 signature.
    pub fn sign(&self, key: &SigningKey) -> [u8; 64] {
        key.sign(self.text().as_bytes()).to_bytes()
    }

    /// Whether this is its signature by that key.
    pub fn is_signed_by(&self, public_key: &[u8], signature: &[u8]) -> bool {
        is_signature(public_key, self.text().as_bytes(), signature)
    }
}
