//! Attested reads: validators sign what a key holds, so that a client need not trust the node that answers it (docs/formats/bft.md).

use crate::hash::sha256;
use crate::keys::{Keys, add_distinct};
use crate::note::VerifierKey;
use crate::signed_write::is_signature;
use ed25519_dalek::{Signer, SigningKey};

/// What a key holds.
#[derive(Clone, Copy, Debug)]
pub struct Held<'a> {
    /// Its value.
    pub value: &'a [u8],
    /// The revision of its creation.
    pub create_revision: u64,
    /// The revision of its last write.
    pub mod_revision: u64,
    /// The number of its writes.
    pub version: u64,
}

/// The text that a validator signs of one read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttestedText(Vec<u8>);

impl AttestedText {
    /// `cluster`: its id. `nonce`: what the client has drawn for this read. `held`: `None` if the key does not exist.
    pub fn new(cluster: &str, nonce: &str, key: &[u8], held: Option<Held<'_>>) -> AttestedText {
        let mut text = b"maree-db/attested-read\n".to_vec();
        for field in [cluster.as_bytes(), nonce.as_bytes(), key] {
            text.extend_from_slice(&(field.len() as u64).to_be_bytes());
            text.extend_from_slice(field);
        }
        if let Some(held) = held {
            text.extend_from_slice(&sha256(&[held.value]));
            for number in [held.create_revision, held.mod_revision, held.version] {
                text.extend_from_slice(&number.to_be_bytes());
            }
        }
        AttestedText(text)
    }

    /// Its Ed25519 signature.
    pub fn sign(&self, key: &SigningKey) -> [u8; 64] {
        key.sign(&self.0).to_bytes()
    }

    /// Whether this is its signature by that key.
    pub fn is_signed_by(&self, public_key: &[u8], signature: &[u8]) -> bool {
        is_signature(public_key, &self.0, signature)
    }

    /// Verifies that more of these validators have signed it than can lie, and returns who has. Each key counts once.
    ///
    /// # Errors
    /// How many have, and how many have to.
    pub fn verify<'k>(
        &self,
        validators: &'k Keys,
        signatures: &[&[u8]],
    ) -> Result<Vec<&'k VerifierKey>, (usize, usize)> {
        let mut signers = Vec::new();
        for key in validators.all() {
            if signatures.iter().any(|signature| self.is_signed_by(key.public_key(), signature)) {
                add_distinct(&mut signers, key);
            }
        }
        let needed = tolerance(validators.voters()) + 1;
        if signers.len() < needed {
            return Err((signers.len(), needed));
        }
        Ok(signers)
    }
}

/// How many of so many validators may lie: less than a third. One more has to attest a read.
pub fn tolerance(validators: usize) -> usize {
    validators.saturating_sub(1) / 3
}

#[cfg(test)]
mod tests {
    use super::*;

    /// BFT-21
    #[test]
    fn three_of_seven_attest_one_value_for_one_nonce() {
        let secrets: Vec<SigningKey> = (1..=8).map(|seed| SigningKey::from_bytes(&[seed; 32])).collect();
        let key = |secret: &SigningKey| VerifierKey::new("node", secret.verifying_key().to_bytes());
        let validators = Keys::new(secrets[..7].iter().map(key).collect(), 7);
        let held = Held { value: b"v", create_revision: 1, mod_revision: 2, version: 2 };
        let text = AttestedText::new("cluster", "nonce", b"k", Some(held));
        let verify = |against: &AttestedText, signers: &[usize]| {
            let signatures: Vec<_> = signers.iter().map(|at| text.sign(&secrets[*at])).collect();
            let signatures: Vec<&[u8]> = signatures.iter().map(|it| &it[..]).collect();
            against.verify(&validators, &signatures).map(|signers| signers.len())
        };
        assert_eq!(verify(&text, &[0, 3, 6]), Ok(3));
        assert_eq!(verify(&text, &[0, 3, 3, 7]), Err((2, 3)));
        for other in [
            AttestedText::new("other", "nonce", b"k", Some(held)),
            AttestedText::new("cluster", "later", b"k", Some(held)),
            AttestedText::new("cluster", "nonc", b"ek", Some(held)),
            AttestedText::new("cluster", "nonce", b"k", Some(Held { value: b"w", ..held })),
            AttestedText::new("cluster", "nonce", b"k", Some(Held { mod_revision: 1, ..held })),
            AttestedText::new("cluster", "nonce", b"k", None),
        ] {
            assert_eq!(verify(&other, &[0, 3, 6]), Err((0, 3)));
        }
    }
}
