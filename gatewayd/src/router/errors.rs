//! Maps errors from consensusd, the readers and the state machine to either a retry or a client error.

use super::AttemptError;
use crate::text::sanitize;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::once::Attempt;
use mareedb_ipc::wire::stable::command::Outcome;
use mareedb_ipc::wire::stable::forwarded::{ConsensusError, ReadError};
use mareedb_ipc::wire::stable::local_query::LocalQueryError;
use mareedb_ipc::wire::tamperlock::ChainError;
use mareedb_ipc::wire::view::{ClusterView, GroupView};

/// Describes a group without a leader, naming the members that are down and any quarantine that prevents this node from
/// leading.
pub(crate) fn no_leader(view: &ClusterView, group: &GroupView) -> String {
    let down: Vec<&str> =
        view.members.iter().filter(|member| !member.online).map(|member| member.name.as_str()).collect();
    let mut reason = if down.is_empty() {
        format!("{} currently has no leader", group.id)
    } else {
        format!("{} has no leader; down: {}", group.id, down.join(", "))
    };
    if crate::view::is_affected_by_quarantine(view, group.id) {
        reason.push_str(
            "; this node's replica is in quarantine and cannot become leader (see maree-db-cli tamperlock status)",
        );
    }
    reason
}

pub(crate) fn consensus_error(error: ConsensusError) -> AttemptError {
    let attempt = Attempt::of_error(&error);
    let (code, message) = match error {
        ConsensusError::Uncertain => return AttemptError::Uncertain,
        ConsensusError::NotLeader { .. } => (ErrorCode::NoQuorum, "the leader is changing".into()),
        ConsensusError::NoQuorum => (ErrorCode::NoQuorum, error.to_string()),
        ConsensusError::NotReady => (ErrorCode::NotReady, error.to_string()),
        ConsensusError::Overloaded => {
            (ErrorCode::Overloaded, "the node is overloaded: its log or its readers cannot keep up".into())
        }
        ConsensusError::Rejected(reason) => (ErrorCode::Unsupported, reason),
        ConsensusError::Forbidden(reason) => (ErrorCode::Forbidden, reason),
        ConsensusError::TooLarge(reason) => (ErrorCode::ValueTooLarge, reason),
    };
    match code {
        _ if attempt == Attempt::NotProposed => AttemptError::NotProposed(code, message),
        ErrorCode::Forbidden => AttemptError::Final(ApiError::new(code, message).with_remedy(
            "This attempt wrote nothing. List the guards with maree-db-cli cluster bft, and sign the write with \
             --sign-key FILE.",
        )),
        _ => AttemptError::Final(ApiError::new(code, message)),
    }
}

/// Classifies a reader's error. `stale` means that the read used the local replica, however far it lags.
pub(super) fn read_error(error: ReadError, stale: bool) -> AttemptError {
    let message = error.to_string();
    match error {
        ReadError::NoReplica(_) | ReadError::NotApplied | ReadError::WrongEpoch { .. } | ReadError::Held => {
            AttemptError::NotProposed(ErrorCode::NotReady, message)
        }
        ReadError::Compacted { oldest } => {
            let message = format!("{message}, from {}", mareedb_api::time::show(oldest.unix_ms()));
            AttemptError::Final(ApiError::new(ErrorCode::RevisionCompacted, message))
        }
        // The revision may come from another node, in which case this node applies it shortly.
        ReadError::FutureRevision { newest } if stale => AttemptError::NotApplied { newest },
        ReadError::FutureRevision { .. } => AttemptError::Final(
            ApiError::bad_request(message).with_remedy("Use a revision that this cluster returned, or omit it."),
        ),
        ReadError::Storage(_) => AttemptError::NotProposed(ErrorCode::NotReady, message),
        ReadError::Restoring => AttemptError::Final(restoring()),
        ReadError::TooLargeToSort { .. } => {
            let remedy =
                "Read a smaller range, or include a timestamp in the keys and read with the order key_descending.";
            AttemptError::Final(ApiError::bad_request(message).with_remedy(remedy))
        }
        ReadError::KeyTooLarge { .. } => AttemptError::Final(ApiError::new(ErrorCode::KeyTooLarge, message)),
    }
}

/// Returns the client error for a local query that is not retried.
pub(crate) fn local_query_error(error: LocalQueryError) -> ApiError {
    match error {
        LocalQueryError::Read(error) => read_error(error, true).into_api_error(),
        LocalQueryError::Quarantined(cause) => quarantined(&cause, true),
        LocalQueryError::PinLost => {
            ApiError::new(ErrorCode::RevisionCompacted, error.to_string()).with_remedy("Restart the backup.")
        }
    }
}

pub(crate) fn restoring() -> ApiError {
    let reason = "a restore is in progress, and the cluster serves no other requests until it completes";
    let remedy = "Wait for the restore to finish. If it was interrupted, repeat its command: maree-db-cli restore \
         FILE, or import FILE --space native --replace. To keep the data restored so far, run restore --abandon.";
    ApiError::new(ErrorCode::NotReady, reason).with_remedy(remedy)
}

/// Converts the error of a read whose revision this node chose. The client can repeat such a read unchanged.
pub(crate) fn as_latest_read_error(error: ApiError) -> ApiError {
    if error.code != ErrorCode::RevisionCompacted {
        return error;
    }
    ApiError::new(ErrorCode::NotReady, "the keys were replaced, or their history was compacted, during the read")
        .with_remedy("Retry the request. If it takes longer than storage.history_ms, read a smaller range.")
}

fn not_empty() -> ApiError {
    let reason = "the cluster is not empty: it has or had keys or leases, or was split; nothing was restored";
    let remedy = "Check the endpoint: a restore needs a new cluster, or --replace (docs/backup.md#restore). To add the \
         backup's keys to this cluster instead, run: maree-db-cli backup cat FILE | maree-db-cli import -";
    ApiError::new(ErrorCode::PreconditionFailed, reason).with_remedy(remedy)
}

/// Returns the error for a lease that has expired, was revoked or never existed.
pub(crate) fn lease_unknown(lease: u64) -> ApiError {
    ApiError::new(ErrorCode::NotFound, format!("lease {lease} has expired, was revoked or never existed"))
        .with_remedy("Grant a new lease. Keys and locks held under the old lease are lost. This request wrote nothing.")
}

/// Returns the error for a request to a quarantined replica.
pub(super) fn quarantined(cause: &str, is_bft: bool) -> ApiError {
    let reason = format!("this node's replica is in quarantine: {}", sanitize(cause));
    let forwards = if is_bft { "" } else { "; this node still forwards writes and linearizable reads" };
    ApiError::new(ErrorCode::NotReady, reason).with_remedy(format!(
        "Send the request to another node{forwards}. Run maree-db-cli tamperlock status to follow the repair."
    ))
}

pub(super) fn chain_error(error: ChainError) -> AttemptError {
    let message = sanitize(&error.to_string());
    let (code, remedy) = match error {
        ChainError::NoQuorum(_) => return AttemptError::NotProposed(ErrorCode::NoQuorum, message),
        ChainError::NotReady(_) | ChainError::Off => return AttemptError::NotProposed(ErrorCode::NotReady, message),
        ChainError::Quarantined(cause) => return AttemptError::Final(quarantined(&cause, false)),
        ChainError::NotReached { .. } => (
            ErrorCode::NotFound,
            "Request only what a checkpoint of this cluster covers. If a checkpoint did cover this request, history \
             has been lost: see docs/tamperlock.md.",
        ),
        ChainError::NoSuchWrite => (
            ErrorCode::NotFound,
            "Pass the revision that the write returned. If the cluster has several partitions, also pass a key that \
             it wrote.",
        ),
        ChainError::Pruned { .. } => (
            ErrorCode::RevisionCompacted,
            "Use the receipt or checkpoint that you saved at the time. storage.proofs_bytes limits how many leaves \
             a node retains; chain sizes that are multiples of 256 can always be compared.",
        ),
        ChainError::BeforeChain { .. } => (
            ErrorCode::RevisionCompacted,
            "A write that predates the chain has no receipt. Write the key again to get one.",
        ),
        ChainError::Invalid(_) => (ErrorCode::BadRequest, ErrorCode::BadRequest.remedy()),
        ChainError::Overloaded => (ErrorCode::Overloaded, ErrorCode::Overloaded.remedy()),
    };
    AttemptError::Final(ApiError::new(code, message).with_remedy(remedy))
}

pub(super) fn outcome_error(outcome: Outcome) -> ApiError {
    match outcome {
        Outcome::IdempotencyKeyReused => {
            ApiError::new(ErrorCode::IdempotencyKeyReused, "the idempotency key was used for another request")
        }
        Outcome::IdempotencyKeysExhausted => {
            ApiError::new(ErrorCode::Overloaded, "too many live idempotency keys (limits.idempotency_keys_max)")
                .with_remedy(
                    "Nothing was written. Retry when older idempotency keys have expired \
                     (limits.idempotency_ttl_ms), or raise limits.idempotency_keys_max on all nodes.",
                )
        }
        Outcome::QuotaExceeded => {
            ApiError::new(ErrorCode::QuotaExceeded, "the data would grow beyond storage.quota_bytes")
        }
        Outcome::LeaseUnknown { lease } => lease_unknown(lease),
        Outcome::Restoring => restoring(),
        Outcome::NotEmpty => not_empty(),
        // The text is replicated state and often a fragment, so it is completed here.
        Outcome::Invalid { message } => {
            let error = ApiError::bad_request(format!("the request is invalid: {message}"));
            match message.starts_with("the transaction reads more than") {
                true => error.with_remedy(
                    "Read fewer keys in the transaction, or set a lower limit on its ranges. To read more at one \
                     revision, use a range read, which returns pages.",
                ),
                false => error,
            }
        }
        Outcome::Unsupported => ApiError::new(ErrorCode::Unsupported, "the command is not supported"),
        // A duplicate was applied and its outcome discarded, which can happen only after the deadline.
        Outcome::BelowLowWater => ApiError::new(
            ErrorCode::OutcomeUnknown,
            "the request was abandoned after its deadline, and its outcome is unknown",
        ),
        other => ApiError::new(ErrorCode::OutcomeUnknown, format!("unexpected outcome {other:?}")),
    }
}

/// Converts the error of an internal write that only supports a read. Such a write changes no data, so the client must
/// not see an unknown outcome.
pub(crate) fn as_read_error(error: ApiError) -> ApiError {
    match error.code {
        ErrorCode::OutcomeUnknown => ApiError::new(ErrorCode::NoQuorum, "the leader did not respond in time"),
        _ => error,
    }
}
