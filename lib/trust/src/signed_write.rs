//! The message that a client signs so that no node can forge or alter its write (docs/formats/bft.md).
//!
//! The message contains the cluster ID, the idempotency key, an expiry time and the transaction: first the comparisons,
//! then the operations of each branch, in order.

use crate::note::Malformed;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ed25519_dalek::{Signature, Signer, SigningKey, VerifyingKey};
use std::fmt;
use std::str::FromStr;

/// A comparison operator.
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

/// The attribute of a key that is compared, and the constant that it is compared with.
#[derive(Clone, Copy, Debug)]
pub enum Operand<'a> {
    /// The key's value.
    Value(&'a [u8]),
    /// The number of writes to the key.
    Version(u64),
    /// The revision at which the key was created.
    CreateRevision(u64),
    /// The revision of the last write to the key.
    ModRevision(u64),
}

/// The transaction branch of an operation. A standalone put or deletion uses the success branch.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub enum Branch {
    /// Runs if all comparisons are true.
    Success = b'S',
    /// Runs if any comparison is false.
    Failure = b'F',
}

/// The message that is signed for one write.
#[derive(Clone, Debug)]
pub struct SignedText(Vec<u8>);

impl SignedText {
    /// Starts a message with no comparisons or operations. `cluster` is the cluster ID.
    pub fn new(cluster: &str, idempotency_key: &str, expires_unix_ms: u64) -> SignedText {
        let mut text = SignedText(b"maree-db/signed-write\n".to_vec());
        text.field(cluster.as_bytes());
        text.field(idempotency_key.as_bytes());
        text.field(&expires_unix_ms.to_be_bytes());
        text
    }

    /// Appends a length-prefixed field, so that different writes never encode to the same message.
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

    /// Adds the TTL of the preceding put.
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

    /// Adds a read of `[start, end)`. An empty `end` means the end of the keyspace.
    pub fn range(&mut self, branch: Branch, start: &[u8], end: &[u8], limit: u32) {
        self.0.extend_from_slice(&[branch as u8, b'r']);
        self.field(start);
        self.field(end);
        self.field(&u64::from(limit).to_be_bytes());
    }

    /// Returns the bytes that are signed.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Signs the message with Ed25519.
    pub fn sign(&self, key: &SigningKey) -> [u8; 64] {
        key.sign(&self.0).to_bytes()
    }

    /// Returns whether `signature` is a valid signature of the message by `public_key`.
    pub fn is_signed_by(&self, public_key: &[u8], signature: &[u8]) -> bool {
        is_valid_signature(public_key, &self.0, signature)
    }
}

/// A client's signature on a request. Its text form is the base64 public key, the expiry and the base64 signature,
/// separated by spaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteSignature {
    /// The client's Ed25519 key.
    pub public_key: [u8; 32],
    /// The expiry in Unix milliseconds. The write takes effect before this time or not at all.
    pub expires_unix_ms: u64,
    /// The signature of the [`SignedText`].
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
        fn bytes<const N: usize>(text: &str, name: &str) -> Result<[u8; N], Malformed> {
            let bytes = STANDARD.decode(text).ok().and_then(|bytes| bytes.try_into().ok());
            bytes.ok_or_else(|| Malformed::new(format!("{name} is not {N} bytes in base64")))
        }
        let [key, expires, signature] = text.split_ascii_whitespace().collect::<Vec<_>>()[..] else {
            return Err(Malformed::new("expected three parts separated by spaces: public key, expiry, signature"));
        };
        Ok(WriteSignature {
            public_key: bytes(key, "the public key")?,
            expires_unix_ms: expires
                .parse()
                .map_err(|_| Malformed::new("the expiry is not a Unix time in milliseconds"))?,
            signature: bytes(signature, "the signature")?,
        })
    }
}

/// Returns whether `signature` is valid for `text` and `public_key` under strict Ed25519 verification.
pub(crate) fn is_valid_signature(public_key: &[u8], text: &[u8], signature: &[u8]) -> bool {
    let both = VerifyingKey::try_from(public_key).ok().zip(Signature::from_slice(signature).ok());
    both.is_some_and(|(key, signature)| key.verify_strict(text, &signature).is_ok())
}
