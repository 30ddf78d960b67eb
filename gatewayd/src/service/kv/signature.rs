//! Parses client signatures on writes. The validators verify them, not the gateway.

use super::KvService;
use bytes::Bytes;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::stable::command::{ClientSignature, Op, Txn};
use mareedb_ipc::wire::stable::expiry::KeyLifetime;
use mareedb_trust::signed_write::WriteSignature;

/// The request fields that identify a write and its author. Either may be empty.
#[derive(Clone, Copy)]
pub(super) struct Identity<'a> {
    pub(super) idempotency_key: &'a str,
    pub(super) signature: &'a str,
}

impl KvService {
    /// Parses the signature of a write. Returns `None` if the write is unsigned.
    pub(super) fn signature(&self, identity: Identity<'_>) -> Result<Option<Box<ClientSignature>>, ApiError> {
        if identity.signature.is_empty() {
            return Ok(None);
        }
        self.router.require_bft("signed writes")?;
        if identity.idempotency_key.is_empty() {
            return Err(ApiError::bad_request(
                "a signed write requires an idempotency key; without one, any node could replay it",
            ));
        }
        let signed = identity.signature.parse::<WriteSignature>();
        let signed = signed.map_err(|reason| ApiError::bad_request(format!("the signature is malformed: {reason}")))?;
        Ok(Some(Box::new(ClientSignature {
            public_key: signed.public_key,
            expires_unix_ms: signed.expires_unix_ms,
            signature: Bytes::copy_from_slice(&signed.signature),
        })))
    }
}

/// Rejects a transaction that the signature format cannot represent.
pub(super) fn check_signable(txn: &Txn) -> Result<(), ApiError> {
    let is_signable = |op: &Op| {
        matches!(
            op,
            Op::Put { .. }
                | Op::Delete { .. }
                | Op::Get { .. }
                | Op::Range { .. }
                | Op::PutExpiring { lifetime: KeyLifetime::Ttl(_), on_expiry: None, .. }
        )
    };
    if txn.ops().all(is_signable) && !txn.compare.iter().any(|it| it.op.admits_absent()) {
        return Ok(());
    }
    let message = "a signed write supports only puts (with or without a TTL), deletes, gets, ranges in key order, and \
         comparisons without or_absent";
    Err(ApiError::new(ErrorCode::Unsupported, message)
        .with_remedy("Remove the unsupported operations, or send the write unsigned."))
}

/// Converts a transient rejection of a signed write to OUTCOME_UNKNOWN. Other nodes may have seen the write, and any of
/// them can resubmit it.
pub(super) fn to_outcome_unknown(error: ApiError) -> ApiError {
    use ErrorCode::{NoQuorum, NotReady, OutcomeUnknown, Overloaded, QuotaExceeded};
    if !matches!(error.code, NoQuorum | NotReady | Overloaded | QuotaExceeded) {
        return error;
    }
    let message = format!(
        "{}: {}. A signed write can still take effect until its signature expires",
        error.code.as_str(),
        error.message
    );
    ApiError::new(OutcomeUnknown, message)
}
