//! The node's signing key and the format level of its data directory.

use super::{Action, Bootstrap, IDENTITY, Identity, Pending};
use bytes::Bytes;
use ed25519_dalek::{Signer, SigningKey};
use mareedb_ipc::wire::keyring::LinkKey;
use mareedb_ipc::wire::stable::command::{KEYS_LEVEL, LEVEL};
use mareedb_ipc::wire::stable::hello::link_key_statement;
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::{RandomId, WireError, decode, decode_first, encode};
use mareedb_ipc::world::min_level;
use mareedb_trust::hash::sha256;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Name of the record with the node's [`NodeKey`]. Since release 0.2.
pub const KEY: &str = "key";
/// Name of the record with the [`Roster`](crate::members::Roster). Since release 0.5.
pub const ROSTER: &str = "roster";

/// The stored key of this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeKey {
    /// The secret key, as an Ed25519 seed.
    pub secret: [u8; 32],
    /// The highest format level supported by the release that created the data directory, or 0 for release 0.1.
    pub first_level: u32,
}

impl NodeKey {
    pub(super) fn generate(first_level: u32, random_id: &mut dyn FnMut() -> RandomId) -> NodeKey {
        let mut secret = [0; 32];
        secret[..16].copy_from_slice(&random_id().0.to_le_bytes());
        secret[16..].copy_from_slice(&random_id().0.to_le_bytes());
        NodeKey { secret, first_level }
    }

    pub(super) fn signing_key(&self) -> Arc<SigningKey> {
        Arc::new(SigningKey::from_bytes(&self.secret))
    }

    /// Derives the key for gatewayd. It is the same in every run, so that a restart of consensusd closes no connection.
    pub fn link_key(&self) -> LinkKey {
        let (own, secret) = (self.signing_key(), sha256(&[b"mareedb link secret\n", &self.secret]));
        let statement = link_key_statement(SigningKey::from_bytes(&secret).verifying_key().as_bytes());
        LinkKey { secret, node_key: own.verifying_key().to_bytes(), signature: own.sign(&statement).to_bytes().into() }
    }

    /// Whether a release that is secure by default has created the data directory.
    pub fn is_secure_by_default(&self) -> bool {
        self.first_level >= KEYS_LEVEL
    }
}

/// Encodes the `identity` record: the identity, followed by the format level unless it is 0. Release 0.1 rejects a
/// directory that has a level, names this record in its error, and modifies nothing.
pub fn encode_identity(identity: &Identity, level: u32) -> Bytes {
    let mut bytes = encode(identity);
    if level > 0 {
        bytes.extend(encode(&level));
    }
    bytes.into()
}

/// Decodes the `identity` record into the identity and the format level.
///
/// # Errors
/// Returns an error if the record is malformed.
pub fn decode_identity(bytes: &[u8]) -> Result<(Identity, u32), WireError> {
    let (identity, level) = decode_first(bytes)?;
    let level = if level.is_empty() { 0 } else { decode(level)? };
    Ok((identity, level))
}

impl Bootstrap {
    /// Returns this node's public key and [`NodeKey::first_level`], or `None` if they are not durable yet.
    pub fn key(&self) -> Option<(Bytes, u32)> {
        let public = self.signing_key()?.verifying_key();
        let public = Bytes::copy_from_slice(public.as_bytes());
        Some((public, self.key.first_level))
    }

    /// Returns this node's signing key, or `None` if it is not durable yet.
    pub fn signing_key(&self) -> Option<Arc<SigningKey>> {
        let is_durable = !self.pending.contains_key(KEY);
        is_durable.then(|| self.signing_key.clone())
    }

    /// Returns the key with which gatewayd proves this node's identity.
    pub fn link_key(&self) -> LinkKey {
        self.link_key.clone()
    }

    /// Whether a release that is secure by default has created the data directory.
    pub fn is_secure_by_default(&self) -> bool {
        self.key.is_secure_by_default()
    }

    /// Whether this node has formed its cluster, and only with nodes that have proved their keys.
    pub fn was_formed_with_keys(&self) -> bool {
        self.is_initial_member() && self.is_secure_by_default()
    }

    /// Returns the format level that is durably recorded in the data directory.
    pub fn saved_level(&self) -> u32 {
        match self.pending.get(IDENTITY) {
            Some(Pending::Level { before }) => self.level.min(*before),
            _ => self.level,
        }
    }

    /// Whether an earlier release has left the data of a cluster below the minimum level, and its migration has not
    /// started durably yet.
    pub fn awaits_migration(&self) -> bool {
        self.identity.formed.is_some() && self.saved_level() < min_level()
    }

    /// Whether the data directory was created by a release that does not support the minimum level.
    pub fn predates_minimum_level(&self) -> bool {
        self.key.first_level < min_level()
    }

    /// MEM-6: saves the cluster's format level if the data directory records a lower one.
    pub fn save_level(&mut self, level: u32) -> Option<Action> {
        if level <= self.level || level > LEVEL || self.pending.contains_key(IDENTITY) {
            return None;
        }
        let before = std::mem::replace(&mut self.level, level);
        self.pending.insert(IDENTITY.into(), Pending::Level { before });
        Some(self.save_identity())
    }

    pub(super) fn save_key(&mut self) -> Option<Action> {
        if !matches!(self.pending.get(KEY), Some(Pending::Unwritten)) {
            return None;
        }
        self.pending.insert(KEY.into(), Pending::Key);
        Some(Action::Save(NodeRecord { name: KEY.into(), value: encode(&self.key).into() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::formed;

    #[test]
    fn identity_is_followed_by_a_nonzero_level() {
        let identity = Identity { incarnation: RandomId(8), name: "n".into(), formed: Some(formed()) };
        let old = encode_identity(&identity, 0);
        assert_eq!(decode::<Identity>(&old).unwrap(), identity);
        assert_eq!(decode_identity(&old).unwrap(), (identity.clone(), 0));
        let raised = encode_identity(&identity, 1);
        assert_eq!(decode_identity(&raised).unwrap(), (identity, 1));
        assert!(decode::<Identity>(&raised).is_err(), "release 0.1 must reject the record");
        assert!(decode_identity(&[&raised[..], &[1]].concat()).is_err());
    }

    #[test]
    fn key_encoding_is_stable() {
        let mut number = 0;
        let mut random_id = || {
            number += 1;
            RandomId(number)
        };
        let key = NodeKey::generate(1, &mut random_id);
        let mut bytes = [0; 33];
        (bytes[0], bytes[16], bytes[32]) = (1, 2, 1);
        assert_eq!(encode(&key), bytes);
        assert_eq!(key.signing_key().to_bytes(), key.secret);
    }
}
