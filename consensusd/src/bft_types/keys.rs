//! Creates and verifies validator signatures.
//!
//! BFT-13: every signed text starts with its purpose and the genesis hash, so a signature cannot be reused for another
//! purpose or cluster. All nodes use `verify_strict`, which accepts only one encoding of a signature.

use super::config::{ClusterConfig, strong_key};
use ed25519_dalek::{Signer, SigningKey, VerifyingKey};
use mareedb_ipc::wire::{NodeId, encode_into};
use mareedb_ipc::world;
use mareedb_trust::hash::{Hash, sha256};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// An Ed25519 signature, stored in two halves because serde supports arrays of at most 32 elements.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Signature(pub [[u8; 32]; 2]);

/// The purpose of a signature, used for domain separation.
#[derive(Clone, Copy, Debug)]
pub enum Purpose {
    /// A member's agreement to the genesis.
    Genesis,
    /// A proposal, a prevote or a precommit.
    Vote,
    /// A bundle of commands that a node has accepted.
    Bundle,
    /// A validator's approval of a configuration change.
    Approval,
    /// The minimum revision of an attested read, which only the signer itself verifies.
    Floor,
}

/// This node's signing key, and the public keys of all nodes.
#[derive(Clone)]
pub struct Keys {
    genesis: Hash,
    secret: Arc<SigningKey>,
    public: BTreeMap<NodeId, VerifyingKey>,
}

impl Keys {
    /// Loads the public keys from `config`.
    pub fn new(config: &ClusterConfig, secret: Arc<SigningKey>) -> Keys {
        let nodes = config.nodes.iter();
        let public = nodes.filter_map(|(id, record)| Some((*id, strong_key(&record.public_key)?)));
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

    /// Signs `content` with this node's key.
    pub fn sign(&self, purpose: Purpose, content: &impl Serialize) -> Signature {
        let text = self.text(purpose, content);
        if let Some(signature) = simulated(&self.secret.verifying_key(), &text) {
            return signature;
        }
        let signature = self.secret.sign(&text);
        Signature([*signature.r_bytes(), *signature.s_bytes()])
    }

    /// Returns whether `signature` is a valid signature of `content` by `node`.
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

/// Returns a hash that replaces the signature in the simulation, where real signatures would dominate the run time.
/// Simulated Byzantine nodes sign only with their own keys.
fn simulated(key: &VerifyingKey, text: &[u8]) -> Option<Signature> {
    world::is_simulated().then(|| Signature([sha256(&[key.as_bytes(), text]), [0; 32]]))
}
