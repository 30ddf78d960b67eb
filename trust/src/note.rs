//! Signed notes (C2SP signed-note): a checkpoint with the signatures of nodes, as tools of transparency logs read it.

use crate::checkpoint::Checkpoint;
use crate::hash::sha256;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use std::fmt;

/// The algorithm's byte before a public key.
const ED25519: u8 = 1;
/// Begins the line of a signature.
const DASH: &str = "\u{2014} ";

/// A node's public key, with the name under which it signs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifierKey {
    name: String,
    public_key: [u8; 32],
}

impl VerifierKey {
    /// The key of a node. What a key's name may not have (spaces, `+`, control characters) becomes `_`.
    pub fn new(node: &str, public_key: [u8; 32]) -> VerifierKey {
        let is_barred = |c: char| c.is_whitespace() || c.is_control() || c == '+';
        let name = node.replace(is_barred, "_");
        VerifierKey { name, public_key }
    }

    /// The name under which it signs.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The Ed25519 key.
    pub fn public_key(&self) -> &[u8; 32] {
        &self.public_key
    }

    /// The four bytes by which a signature names its key.
    fn id(&self) -> [u8; 4] {
        let name = self.name.as_bytes();
        let [a, b, c, d, ..] = sha256(&[name, b"\n", &[ED25519], &self.public_key]);
        [a, b, c, d]
    }
}

/// `NAME+ID+KEY`, as verifiers take it.
impl fmt::Display for VerifierKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = u32::from_be_bytes(self.id());
        let key = STANDARD.encode([&[ED25519][..], &self.public_key].concat());
        write!(f, "{}+{id:08x}+{key}", self.name)
    }
}

/// One line of signature.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Signature {
    name: String,
    /// The key's id, then the signature.
    bytes: Vec<u8>,
}

/// A checkpoint with signatures, which nobody has verified yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// What is signed.
    pub checkpoint: Checkpoint,
    signatures: Vec<Signature>,
}

impl Note {
    /// A note without a signature.
    pub fn new(checkpoint: Checkpoint) -> Note {
        let signatures = Vec::new();
        Note {
            checkpoint,
            signatures,
        }
    }

    /// Adds what [`Checkpoint::sign`] gave for this key.
    pub fn add_signature(&mut self, key: &VerifierKey, signature: &[u8]) {
        self.signatures.push(Signature {
            name: key.name.clone(),
            bytes: [&key.id()[..], signature].concat(),
        });
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.checkpoint.text())?;
        for Signature { name, bytes } in &self.signatures {
            writeln!(f, "{DASH}{name} {}", STANDARD.encode(bytes))?;
        }
        Ok(())
    }
}
