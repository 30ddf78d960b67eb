//! What errors of consensusd, readers and the state machine mean for a request: a retry, or an error for its client.

use super::AttemptError;
use crate::text::bounded;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::lasting::command::Outcome;
use mareedb_ipc::wire::lasting::forwarded::{ConsensusError, ReadError};
use mareedb_ipc::wire::lasting::inquiry::InquiryError;
use mareedb_ipc::wire::tamperlock::ChainError;
use mareedb_ipc::wire::view::{ClusterView, GroupView};

/// Names the members that are down, and a quarantine that keeps this node from leading.
pub(crate) fn no_leader(view: &ClusterView, group: &GroupView) -> String {
    let down: Vec<&str> =
        view.members.iter().filter(|member| !member.online).map(|member| member.name.as_str()).collect();
    let mut why = if down.is_empty() {
        format!("{} has no leader at this moment", group.id)
    } else {
        format!("{} has no leader; down: {}", group.id, down.join(", "))
    };
    if view.quarantine.is_some() {
        why.push_str("; this node's copy is in quarantine, and may not lead (maree-db-cli tamperlock status)");
    }
    why
}

pub(crate) fn consensus_error(error: ConsensusError) -> AttemptError {
    match error {
        ConsensusError::Uncertain => AttemptError::Uncertain,
        ConsensusError::NotLeader { .. } => {
            AttemptError::NotProposed(ErrorCode::NoQuorum, "leadership is moving".into())
        }
        ConsensusError::NoQuorum => {
            AttemptError::NotProposed(ErrorCode::NoQuorum, error.to_string())
        }
        ConsensusError::NotReady => {
            AttemptError::NotProposed(ErrorCode::NotReady, error.to_string())
        }
        // The log's disk or a reader is behind; a moment later there is capacity.
        ConsensusError::Overloaded => AttemptError::NotProposed(
            ErrorCode::Overloaded,
            "more is asked of the node than its log and its readers take at this moment".into(),
        ),
        ConsensusError::Refused(why) => {
            AttemptError::Final(ApiError::new(ErrorCode::Unsupported, why))
        }
        ConsensusError::Forbidden(why) => AttemptError::Final(ApiError::new(ErrorCode::Forbidden, why).with_remedy(
            "This attempt has written nothing. maree-db-cli cluster bft shows the guards, and --sign-key FILE signs a write.")),
        ConsensusError::TooLarge(why) => {
            AttemptError::Final(ApiError::new(ErrorCode::ValueTooLarge, why))
        }
    }
}

/// `stale`: the read was one of this node's replica, however far that is.
pub(super) fn read_error(error: ReadError, stale: bool) -> AttemptError {
    let message = error.to_string();
    match error {
        ReadError::NoReplica(_) | ReadError::NotApplied | ReadError::WrongEpoch { .. } => {
            AttemptError::NotProposed(ErrorCode::NotReady, message)
        }
        ReadError::Compacted { oldest } => {
            let message = format!("{message}, of {}", mareedb_api::time::show(oldest.unix_ms()));
            AttemptError::Final(ApiError::new(ErrorCode::RevisionCompacted, message))
        }
        // Another node may have given the revision; it is applied here in a moment.
        ReadError::FutureRevision { newest } if stale => AttemptError::NotApplied { newest },
        ReadError::FutureRevision { .. } => AttemptError::Final(ApiError::bad_request(message)),
        ReadError::Storage(_) => AttemptError::NotProposed(ErrorCode::NotReady, message),
        ReadError::Restoring => AttemptError::Final(restoring()),
        ReadError::TooLargeToSort { .. } => {
            let remedy = "Read a smaller range, or put the time into the keys and read with the order key_descending.";
            AttemptError::Final(ApiError::bad_request(message).with_remedy(remedy))
        }
        ReadError::KeyTooLarge { .. } => AttemptError::Final(ApiError::new(ErrorCode::KeyTooLarge, message)),
    }
}

/// The client's error for an inquiry that is not repeated.
pub(crate) fn inquiry_error(error: InquiryError) -> ApiError {
    match error {
        InquiryError::Read(error) => read_error(error, true).into_api_error(),
        InquiryError::Quarantined(cause) => quarantined(&cause, true),
        InquiryError::PinLost => {
            ApiError::new(ErrorCode::RevisionCompacted, error.to_string()).with_remedy("Begin the backup anew.")
        }
    }
}

pub(crate) fn restoring() -> ApiError {
    let why = "a restore is under way, and the cluster serves nothing else until it is whole";
    let remedy = "Wait for it. If it was broken off, maree-db-cli restore FILE with the same file goes on; restore --abandon keeps what has come.";
    ApiError::new(ErrorCode::NotReady, why).with_remedy(remedy)
}

fn not_empty() -> ApiError {
    let why = "the cluster is not empty: it has or had keys or leases, or was split; nothing was restored";
    let remedy = "Restore into a new cluster: stop all nodes, empty their data directories, and start them. To add the backup's keys to this one: \
                  maree-db-cli backup cat FILE | maree-db-cli import -";
    ApiError::new(ErrorCode::PreconditionFailed, why).with_remedy(remedy)
}

/// The error for a lease that has ended, or never was.
pub(crate) fn lease_unknown(lease: u64) -> ApiError {
    ApiError::new(ErrorCode::NotFound, format!("the lease {lease} has ended, or never was"))
        .with_remedy("Grant a new one. What was held under the old one is lost; nothing was written.")
}

/// The error of a node whose copy is in quarantine, for this cause.
pub(super) fn quarantined(cause: &str, is_bft: bool) -> ApiError {
    let why = format!("this node's copy is in quarantine: {}", bounded(cause));
    let forwards = if is_bft { "" } else { "; writes and linearizable reads are forwarded by this one, too" };
    ApiError::new(ErrorCode::NotReady, why)
        .with_remedy(format!("Ask another node{forwards}. maree-db-cli tamperlock status shows how it heals."))
}

pub(super) fn chain_error(error: ChainError) -> AttemptError {
    let message = bounded(&error.to_string());
    let (code, remedy) = match error {
        ChainError::NoQuorum(_) => return AttemptError::NotProposed(ErrorCode::NoQuorum, message),
        ChainError::NotReady(_) => return AttemptError::NotProposed(ErrorCode::NotReady, message),
        ChainError::Quarantined(cause) => return AttemptError::Final(quarantined(&cause, false)),
        ChainError::Off => (
            ErrorCode::PreconditionFailed,
            "Finish the upgrade when all nodes run this release: maree-db-cli cluster finalize.",
        ),
        ChainError::NotReached { .. } => (
            ErrorCode::NotFound,
            "Ask for no more than a checkpoint of this cluster covers. If one has covered it, history is lost: see docs/tamperlock.md.",
        ),
        ChainError::NoSuchWrite => (
            ErrorCode::NotFound,
            "Give the revision that the write was answered with. If the keys are split, name one that it wrote, too.",
        ),
        ChainError::Pruned { .. } => (
            ErrorCode::RevisionCompacted,
            "Use the receipt or checkpoint that was kept then. storage.proofs_bytes says how many leaves a node keeps; sizes that are multiples of 256 can be compared for ever.",
        ),
        ChainError::BeforeChain { .. } => (
            ErrorCode::RevisionCompacted,
            "A write from before the chain has no receipt. Write the key again to get one.",
        ),
        ChainError::Invalid(_) => (ErrorCode::BadRequest, ErrorCode::BadRequest.remedy()),
        ChainError::Overloaded => (ErrorCode::Overloaded, ErrorCode::Overloaded.remedy()),
    };
    AttemptError::Final(ApiError::new(code, message).with_remedy(remedy))
}

pub(super) fn refusal(outcome: Outcome) -> ApiError {
    match outcome {
        Outcome::IdempotencyKeyReused => {
            ApiError::new(ErrorCode::IdempotencyKeyReused, "the idempotency key was used for another request")
        }
        Outcome::IdempotencyKeysExhausted => {
            ApiError::new(ErrorCode::Overloaded, "too many live idempotency keys (limits.idempotency_keys_max)")
        }
        Outcome::QuotaExceeded => {
            ApiError::new(ErrorCode::QuotaExceeded, "the data would grow beyond storage.quota_bytes")
        }
        Outcome::LeaseUnknown { lease } => lease_unknown(lease),
        Outcome::Restoring => restoring(),
        Outcome::NotEmpty => not_empty(),
        Outcome::Invalid { message } => ApiError::bad_request(message),
        Outcome::Unsupported => ApiError::new(ErrorCode::Unsupported, "the command is not supported"),
        // A copy was applied, and its outcome dropped: only possible after the deadline.
        Outcome::BelowLowWater => ApiError::new(ErrorCode::OutcomeUnknown, "the request was given up"),
        other => ApiError::new(ErrorCode::OutcomeUnknown, format!("unexpected outcome {other:?}")),
    }
}

/// The error of a write that changes no data, and only serves a read: nothing is uncertain to the client.
pub(crate) fn as_read_error(error: ApiError) -> ApiError {
    match error.code {
        ErrorCode::OutcomeUnknown => ApiError::new(ErrorCode::NoQuorum, "the leader did not answer in time"),
        _ => error,
    }
}
