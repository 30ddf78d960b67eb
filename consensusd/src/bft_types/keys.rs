//! Signatures of validators.
//!
//! BFT-13: every signed text begins with its purpose and the hash of the genesis, so that a signature serves nothing else and no other cluster.
//! All nodes verify by `verify_strict`, which takes one encoding of a signature only.

use super::config::{ClusterConfig, strong_key};
use ed25519_dalek::{Signer, SigningKey, VerifyingKey};
use mareedb_ipc::wire::{NodeId, encode_into};
use mareedb_ipc::world;
use mareedb_trust::hash::{Hash, sha256};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// An Ed25519 signature, in two halves: serde has no longer arrays.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Signature(pub [[u8; 32]; 2]);

/// What a signature is for.
#[derive(Clone, Copy, Debug)]
pub enum Purpose {
    /// A member agrees to the genesis.
    Genesis,
    /// A proposal, a prevote or a precommit.
    Vote,
    /// The commands that a node has taken.
    Bundle,
    /// A validator agrees to a change of the configuration.
    Approval,
    /// A validator notes, for itself, how new an attested read has to be.
    Floor,
}

/// This node's key, and the public keys of all nodes.
#[derive(Clone)]
pub struct Keys {
    genesis: Hash,
    secret: Arc<SigningKey>,
    public: BTreeMap<NodeId, VerifyingKey>,
}

impl Keys {
    /// The keys of a configuration.
    pub fn new(config: &ClusterConfig, secret: Arc<SigningKey>) -> Keys {
        let nodes = config.nodes.iter();
        let public = nodes.filter_map(|(id, row)| Some((*id, strong_key(&row.public_key)?)));
        Keys { genesis: config.genesis, secret, public: public.collect() }
    }

    pub(crate) fn secret(&self) -> &Arc<SigningKey> {
        &self.secret
    }

    pub(crate) fn public(&self) -> &BTreeMap<NodeId, VerifyingKey> {
        &self.public
    }

    pub(crate) fn text(&self, purpose: Purpose, content: &impl Serialize) -> Vec<u8> {
        let purpose = match purpose {
            Purpose::Genesis => "maree-db/bft/genesis\n",
            Purpose::Vote => "maree-db/bft/vote\n",
            Purpose::Bundle => "maree-db/bft/bundle\n",
            Purpose::Approval => "maree-db/bft/approval\n",
            Purpose::Floor => "maree-db/bft/floor\n",
        };
        let mut text = Vec::with_capacity(192);
        text.extend_from_slice(purpose.as_bytes());
        text.extend_from_slice(&self.genesis);
        encode_into(content, &mut text);
        text
    }

    /// Signs with this node's key.
    pub fn sign(&self, purpose: Purpose, content: &impl Serialize) -> Signature {
        let text = self.text(purpose, content);
        if let Some(signature) = simulated(&self.secret.verifying_key(), &text) {
            return signature;
        }
        let signature = self.secret.sign(&text);
        Signature([*signature.r_bytes(), *signature.s_bytes()])
    }

    /// Whether a node has signed this.
    pub fn is_signed(&self, node: NodeId, purpose: Purpose, content: &impl Serialize, signature: &Signature) -> bool {
        let Some(key) = self.public.get(&node) else {
            return false;
        };
        let text = self.text(purpose, content);
        if let Some(expected) = simulated(key, &text) {
            return expected == *signature;
        }
        let Signature([r, s]) = *signature;
        let signature = ed25519_dalek::Signature::from_components(r, s);
        key.verify_strict(&text, &signature).is_ok()
    }
}

/// In the simulation a signature is a hash: real ones would take most of its time. Its liars sign with their own keys only.
fn simulated(key: &VerifyingKey, text: &[u8]) -> Option<Signature> {
    world::is_simulated().then(|| Signature([sha256(&[key.as_bytes(), text]), [0; 32]]))
}
