//! The signed messages from which a node gets its first configuration ([`crate::bft::genesis`], [`crate::bft::join`]).

use super::config::{ClusterConfig, PublicKey, Settings, strong_key};
use super::keys::Signature;
use crate::members::incarnation_of;
use ed25519_dalek::{Signer, SigningKey};
use mareedb_ipc::wire::{NodeId, RandomId, encode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What a member brings to the genesis.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// Its key.
    pub public_key: PublicKey,
    /// The settings of its file.
    pub settings: Settings,
    /// Its wall clock.
    pub time_ms: u64,
}

/// A message to a node that has no configuration yet, and so no authenticated links.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Founding {
    /// The sender's terms, and the signatures that it has.
    Terms(Terms, BTreeMap<NodeId, Signature>),
    /// The receiver was added to the cluster of this id, and begins with this configuration.
    Welcome(RandomId, ClusterConfig),
}

/// Such a message with the proof of its sender: the id of a node's data directory is the hash of its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedFounding {
    message: Founding,
    public_key: PublicKey,
    signature: Signature,
}

impl Founding {
    fn text(&self) -> Vec<u8> {
        [&b"maree-db/bft/founding\n"[..], &encode(self)].concat()
    }

    /// Signs it with this node's key.
    pub fn signed(self, secret: &SigningKey) -> SignedFounding {
        let signature = secret.sign(&self.text());
        let (public_key, signature) =
            (secret.verifying_key().to_bytes(), Signature([*signature.r_bytes(), *signature.s_bytes()]));
        SignedFounding { message: self, public_key, signature }
    }
}

impl SignedFounding {
    /// The id of the data directory that it claims to be from.
    pub fn sender(&self) -> RandomId {
        incarnation_of(&self.public_key)
    }

    /// BFT-18: the message, if that one has signed it.
    pub fn verified(self) -> Option<Founding> {
        let Signature([r, s]) = self.signature;
        let signature = ed25519_dalek::Signature::from_components(r, s);
        strong_key(&self.public_key)?.verify_strict(&self.message.text(), &signature).ok()?;
        Some(self.message)
    }
}
