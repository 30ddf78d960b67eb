//! The signed messages from which a node gets its first configuration ([`crate::bft::genesis`], [`crate::bft::join`]).

use super::config::{ClusterConfig, PublicKey, Settings, strong_key};
use super::keys::Signature;
use crate::members::incarnation_of;
use ed25519_dalek::{Signer, SigningKey};
use mareedb_ipc::wire::{NodeId, RandomId, encode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A member's contribution to the genesis.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GenesisParams {
    /// The member's public key.
    pub public_key: PublicKey,
    /// The settings from the member's configuration file.
    pub settings: Settings,
    /// The member's wall-clock time.
    pub time_ms: u64,
}

/// A message to a node that has no configuration yet, and therefore no authenticated links.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GenesisMessage {
    /// The sender's parameters, and the genesis signatures that it has collected.
    Params(GenesisParams, BTreeMap<NodeId, Signature>),
    /// Notifies the receiver that it was added. Holds the cluster id and the receiver's initial configuration.
    Welcome(RandomId, ClusterConfig),
}

/// A signed [`GenesisMessage`]. The key identifies the sender, because a node's incarnation is the hash of its public
/// key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedGenesisMessage {
    message: GenesisMessage,
    public_key: PublicKey,
    signature: Signature,
}

impl GenesisMessage {
    fn text(&self) -> Vec<u8> {
        [&b"maree-db/bft/founding\n"[..], &encode(self)].concat()
    }

    /// Signs the message with this node's key.
    pub fn signed(self, secret: &SigningKey) -> SignedGenesisMessage {
        let signature = secret.sign(&self.text());
        let (public_key, signature) =
            (secret.verifying_key().to_bytes(), Signature([*signature.r_bytes(), *signature.s_bytes()]));
        SignedGenesisMessage { message: self, public_key, signature }
    }
}

impl SignedGenesisMessage {
    /// Returns the incarnation of the claimed sender, without verifying the signature.
    pub fn sender(&self) -> RandomId {
        incarnation_of(&self.public_key)
    }

    /// BFT-18: returns the message if the claimed sender has signed it.
    pub fn verified(self) -> Option<GenesisMessage> {
        let Signature([r, s]) = self.signature;
        let signature = ed25519_dalek::Signature::from_components(r, s);
        strong_key(&self.public_key)?.verify_strict(&self.message.text(), &signature).ok()?;
        Some(self.message)
    }
}
