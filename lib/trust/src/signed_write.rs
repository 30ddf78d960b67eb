//! The text that a client signs, so that no node can invent or alter its write (docs/formats/bft.md).
//!
//! It has the cluster, the idempotency key, an expiry, and the transaction: comparisons first, then the operations of each branch, in order.

use crate::note::Malformed;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ed25519_dalek::{Signature, Signer, SigningKey, VerifyingKey};
use std::fmt;
use std::str::FromStr;

/// How a comparison compares.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub enum Operator {
    /// `==`
    Equal = b'=',
    /// `!=`
    NotEqual = b'!',
    /// `<`
    Less = b'<',
    /// `>`
    Greater = b'>',
}

/// What a comparison compares, with its constant.
#[derive(Clone, Copy, Debug)]
pub enum Operand<'a> {
    /// The key's value.
    Value(&'a [u8]),
    /// The number of its writes.
    Version(u64),
    /// The revision of its creation.
    CreateRevision(u64),
    /// The revision of its last write.
    ModRevision(u64),
}

/// The branch of an operation. A put or a deletion alone is the success of a transaction.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub enum Branch {
    /// All comparisons hold.
    Success = b'S',
    /// One does not.
    Failure = b'F',
}

/// The text of one write.
#[derive(Clone, Debug)]
pub struct SignedText(Vec<u8>);

impl SignedText {
    /// The text of a write without comparisons or operations yet. `cluster`: its id.
    pub fn new(cluster: &str, idempotency_key: &str, expires_unix_ms: u64) -> SignedText {
        let mut text = SignedText(b"maree-db/signed-write\n".to_vec());
        text.field(cluster.as_bytes());
        text.field(idempotency_key.as_bytes());
        text.field(&expires_unix_ms.to_be_bytes());
        text
    }

    /// Adds bytes after their length, so that no two writes have one text.
    fn field(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(&(bytes.len() as u64).to_be_bytes());
        self.0.extend_from_slice(bytes);
    }

    /// Adds a comparison.
    pub fn compare(&mut self, key: &[u8], operator: Operator, operand: Operand<'_>) {
        let (kind, constant) = match operand {
            Operand::Value(value) => (b'v', value.to_vec()),
            Operand::Version(number) => (b'n', number.to_be_bytes().to_vec()),
            Operand::CreateRevision(number) => (b'c', number.to_be_bytes().to_vec()),
            Operand::ModRevision(number) => (b'm', number.to_be_bytes().to_vec()),
        };
        self.0.extend_from_slice(&[b'C', kind, operator as u8]);
        self.field(key);
        self.field(&constant);
    }

    /// Adds a put.
    pub fn put(&mut self, branch: Branch, key: &[u8], value: &[u8]) {
        self.0.extend_from_slice(&[branch as u8, b'p']);
        self.field(key);
        self.field(value);
    }

    /// Adds the TTL of the put before.
    pub fn ttl(&mut self, branch: Branch, ttl_ms: u64) {
        self.0.extend_from_slice(&[branch as u8, b't']);
        self.field(&ttl_ms.to_be_bytes());
    }

    /// Adds a deletion.
    pub fn delete(&mut self, branch: Branch, key: &[u8]) {
        self.0.extend_from_slice(&[branch as u8, b'd']);
        self.field(key);
    }

    /// Adds the read of a key.
    pub fn get(&mut self, branch: Branch, key: &[u8]) {
        self.0.extend_from_slice(&[branch as u8, b'g']);
        self.field(key);
    }

    /// Adds the read of `[start, end)`; an empty `end` is the end of all keys.
    pub fn range(&mut self, branch: Branch, start: &[u8], end: &[u8], limit: u32) {
        self.0.extend_from_slice(&[branch as u8, b'r']);
        self.field(start);
        self.field(end);
        self.field(&u64::from(limit).to_be_bytes());
    }

    /// The bytes that are signed.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Its Ed25519 signature.
    pub fn sign(&self, key: &SigningKey) -> [u8; 64] {
        key.sign(&self.0).to_bytes()
    }

    /// Whether this is its signature by that key.
    pub fn is_signed_by(&self, public_key: &[u8], signature: &[u8]) -> bool {
        is_signature(public_key, &self.0, signature)
    }
}

/// A client's signature as requests carry it: the public key in base64, the expiry, and the signature in base64, with spaces between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteSignature {
    /// The client's Ed25519 key.
    pub public_key: [u8; 32],
    /// The write takes effect before this time, in milliseconds since 1970, or never.
    pub expires_unix_ms: u64,
    /// Of the [`SignedText`].
    pub signature: [u8; 64],
}

impl fmt::Display for WriteSignature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (key, signature) = (STANDARD.encode(self.public_key), STANDARD.encode(self.signature));
        write!(f, "{key} {} {signature}", self.expires_unix_ms)
    }
}

impl FromStr for WriteSignature {
    type Err = Malformed;

    fn from_str(text: &str) -> Result<WriteSignature, Malformed> {
        fn bytes<const N: usize>(text: &str, what: &str) -> Result<[u8; N], Malformed> {
            let bytes = STANDARD.decode(text).ok().and_then(|bytes| bytes.try_into().ok());
            bytes.ok_or_else(|| Malformed::new(format!("{what} is not {N} bytes in base64")))
        }
        let [key, expires, signature] = text.split_ascii_whitespace().collect::<Vec<_>>()[..] else {
            return Err(Malformed::new(
                "three parts are wanted, with spaces between them: public key, expiry, signature",
            ));
        };
        Ok(WriteSignature {
            public_key: bytes(key, "the public key")?,
            expires_unix_ms: expires
                .parse()
                .map_err(|_| Malformed::new("the expiry is no number of milliseconds since 1970"))?,
            signature: bytes(signature, "the signature")?,
        })
    }
}

/// Whether the bytes are a key and its signature of the text, by the strict rules of Ed25519.
pub(crate) fn is_signature(public_key: &[u8], text: &[u8], signature: &[u8]) -> bool {
    let both = VerifyingKey::try_from(public_key).ok().zip(Signature::from_slice(signature).ok());
    both.is_some_and(|(key, signature)| key.verify_strict(text, &signature).is_ok())
}
