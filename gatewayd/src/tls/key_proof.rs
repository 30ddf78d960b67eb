//! The proof of a node's key, which both ends of a peer connection send after the TLS handshake
//! (docs/formats/peer-stream.md).

use mareedb_ipc::wire::keyring::LinkKey;
use mareedb_ipc::wire::stable::hello::{PublicKey, link_key_statement};
use mareedb_planted::planted;
use mareedb_tls::rustls::ConnectionCommon;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use std::io;

/// The size of a proof: the node's key, the link key, and a signature by each.
pub const PROOF_BYTES: usize = 32 + 32 + 64 + 64;
const EXPORTER_LABEL: &[u8] = b"EXPORTER-mareedb-key-proof";

/// What one end of one TLS session signs.
pub struct Challenge(pub [u8; 32]);

impl Challenge {
    /// Returns the challenges of the dialling and of the accepting end.
    ///
    /// # Errors
    /// Returns an error if the handshake is not complete.
    pub fn of<Data>(session: &ConnectionCommon<Data>) -> io::Result<[Challenge; 2]> {
        let export = |end: &[u8]| {
            planted!(ProofReplayed => return Ok(Challenge([0; 32])));
            session.export_keying_material([0; 32], EXPORTER_LABEL, Some(end)).map(Challenge).map_err(io::Error::other)
        };
        Ok([export(b"dial")?, export(b"accept")?])
    }

    /// Returns the proof that this node is at this end.
    ///
    /// # Panics
    /// Does not panic, because every seed is a key.
    pub fn prove(&self, key: &LinkKey) -> Vec<u8> {
        let link = Ed25519KeyPair::from_seed_unchecked(&key.secret).expect("a seed has 32 bytes");
        [&key.node_key, link.public_key().as_ref(), &key.signature, link.sign(&self.0).as_ref()].concat()
    }

    /// Returns the key of the node at this end, or `None` if the proof is invalid.
    pub fn verify(&self, proof: &[u8]) -> Option<PublicKey> {
        let (node_key, rest) = proof.split_first_chunk::<32>()?;
        let (link_key, rest) = rest.split_first_chunk::<32>()?;
        let (by_node, by_link) = rest.split_at_checked(64)?;
        UnparsedPublicKey::new(&ED25519, node_key).verify(&link_key_statement(link_key), by_node).ok()?;
        UnparsedPublicKey::new(&ED25519, link_key).verify(&self.0, by_link).ok()?;
        Some(*node_key)
    }
}
