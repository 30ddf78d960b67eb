//! Authenticated links: in BFT mode, each frame between two members carries a MAC that only they can compute.
//!
//! A connection does not prove who opened it, so without the MAC one Byzantine node could impersonate all others. Each
//! pair derives its key by X25519 agreement from their Ed25519 keys. A MAC is much cheaper than a signature but proves
//! nothing to a third node, so relayed messages are also signed.

use super::keys::Keys;
use mareedb_ipc::wire::NodeId;
use mareedb_planted::planted;
use mareedb_trust::hash::{Hash, sha256};
use ring::hmac;
use std::collections::BTreeMap;

/// The keys that this node shares with each of the others.
pub struct LinkKeys {
    me: NodeId,
    shared: BTreeMap<NodeId, hmac::Key>,
}

/// Returns the MAC input: the sender's id, which prevents reflection attacks, and the hash of the frame.
fn mac_input(from: NodeId, frame: &Hash) -> [u8; 40] {
    let mut mac_input = [0; 40];
    mac_input[..8].copy_from_slice(&from.0.to_be_bytes());
    mac_input[8..].copy_from_slice(frame);
    mac_input
}

impl LinkKeys {
    /// Derives a shared key for each peer.
    pub fn new(me: NodeId, keys: &Keys) -> LinkKeys {
        let secret = keys.secret().to_scalar_bytes();
        let others = keys.public().iter().filter(|(node, _)| **node != me);
        let shared = others.map(|(node, public)| {
            let agreed = public.to_montgomery().mul_clamped(secret);
            let key = sha256(&[b"maree-db/bft/link\n", agreed.as_bytes()]);
            (*node, hmac::Key::new(hmac::HMAC_SHA256, &key))
        });
        LinkKeys { me, shared: shared.collect() }
    }

    /// Returns the MAC of the frame with the given SHA-256 hash, or `None` if there is no key for `to`.
    pub fn mac(&self, to: NodeId, frame: &Hash) -> Option<Hash> {
        let mac = hmac::sign(self.shared.get(&to)?, &mac_input(self.me, frame));
        mac.as_ref().try_into().ok()
    }

    /// BFT-18: returns whether `mac` proves that `from` sent the frame.
    pub fn is_from(&self, from: NodeId, frame: &[u8], mac: &Hash) -> bool {
        let key = self.shared.get(&from);
        planted!(AnyMac => return key.is_some());
        key.is_some_and(|key| hmac::verify(key, &mac_input(from, &sha256(&[frame])), mac).is_ok())
    }
}
