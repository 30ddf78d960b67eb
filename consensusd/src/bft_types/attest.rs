//! The request and the response of an attested read ([`crate::bft::attest`]).

use super::keys::Signature;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use serde::{Deserialize, Serialize};

/// Asks a validator to read a key, and to sign what it finds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Question {
    /// The key.
    pub key: Bytes,
    /// The client's nonce.
    pub nonce: String,
    /// The revision to read, with the validator's answer to the first question. `None`: the newest one.
    pub at: Option<(Revision, Floor)>,
}

/// The revision of a validator's first read for a nonce, signed, so that it need not remember it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Floor(pub Revision, pub Signature);

/// The answer to a [`Question`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// Of the [`mareedb_trust::attested::AttestedText`].
    pub signature: Bytes,
    /// What it has read.
    pub floor: Floor,
}
