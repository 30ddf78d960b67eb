//! Authenticated links: in BFT mode each frame between two members carries a code that only these two can compute.
//!
//! A connection says nothing of who has made it, so without the code one liar could speak for all. The key of a pair is the X25519 agreement of
//! their Ed25519 keys. A code costs far less than a signature, and proves nothing to a third node: what is passed on is signed, too.

use super::keys::Keys;
use mareedb_ipc::wire::NodeId;
use mareedb_trust::hash::{Hash, sha256};
use ring::hmac;
use std::collections::BTreeMap;

/// The keys that this node shares with each of the others.
pub struct LinkKeys {
    me: NodeId,
    shared: BTreeMap<NodeId, hmac::Key>,
}

/// The sender, so that a frame cannot be sent back to it, and the hash of the frame.
fn covered(from: NodeId, frame: &Hash) -> [u8; 40] {
    let mut covered = [0; 40];
    covered[..8].copy_from_slice(&from.0.to_be_bytes());
    covered[8..].copy_from_slice(frame);
    covered
}

impl LinkKeys {
    /// Agrees on a key with each node.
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

    /// The code of a frame with this SHA-256 hash. `None`: the node has no key.
    pub fn code(&self, to: NodeId, frame: &Hash) -> Option<Hash> {
        let code = hmac::sign(self.shared.get(&to)?, &covered(self.me, frame));
        code.as_ref().try_into().ok()
    }

    /// BFT-18: whether this node has sent the frame.
    pub fn is_from(&self, from: NodeId, frame: &[u8], code: &Hash) -> bool {
        let key = self.shared.get(&from);
        key.is_some_and(|key| hmac::verify(key, &covered(from, &sha256(&[frame])), code).is_ok())
    }
}
