//! The request and the response of an attested read ([`crate::bft::attest`]).

use super::keys::Signature;
use bytes::Bytes;
use mareedb_ipc::wire::Revision;
use serde::{Deserialize, Serialize};

/// A request to a validator to read a key and sign the result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttestRequest {
    /// The key.
    pub key: Bytes,
    /// The client's nonce.
    pub nonce: String,
    /// The revision to read, with the floor from the validator's first response. If `None`, the latest revision is
    /// read.
    pub at: Option<(Revision, Floor)>,
}

/// The revision of a validator's first read for a nonce. The validator signs it so that it does not have to store it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Floor(pub Revision, pub Signature);

/// The response to an [`AttestRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttestResponse {
    /// The signature of the [`mareedb_trust::attested::AttestedText`].
    pub signature: Bytes,
    /// The revision at which the validator read the key.
    pub floor: Floor,
}
