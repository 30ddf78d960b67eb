//! The error codes, with their HTTP status and gRPC code.

use std::fmt;
use std::str::FromStr;

/// An error code that a client can receive. Several codes may share an HTTP status or a gRPC code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ErrorCode {
    /// The request is malformed or invalid.
    BadRequest,
    /// The key is longer than the limit.
    KeyTooLarge,
    /// The value, or the request as a whole, is larger than the limit.
    ValueTooLarge,
    /// The key, or the path, does not exist.
    NotFound,
    /// The condition of a conditional write did not hold; nothing was written.
    PreconditionFailed,
    /// The requested revision is older than the retained history.
    RevisionCompacted,
    /// The idempotency key was used for another request; nothing was written.
    IdempotencyKeyReused,
    /// The node is overloaded and did not execute the request.
    Overloaded,
    /// The storage quota is exhausted, and nothing was written. Deletes are still accepted.
    QuotaExceeded,
    /// The client may not make this request.
    Forbidden,
    /// This version does not support the request.
    Unsupported,
    /// A quorum of replicas is not reachable. The request was not executed.
    NoQuorum,
    /// The node is not ready to serve requests.
    NotReady,
    /// The request timed out before its outcome was known. A write may have taken effect, or may still do so.
    OutcomeUnknown,
    /// Required credentials are missing or invalid. The request was not executed.
    Unauthenticated,
    /// The user does not have the required permission. The request was not executed.
    PermissionDenied,
    /// The request spans too many partitions. It was not executed.
    TxnSpansPartitions,
}

impl ErrorCode {
    /// All error codes, in declaration order. The length grows with each new code, so do not depend on it.
    pub const ALL: [ErrorCode; 17] = [
        ErrorCode::BadRequest,
        ErrorCode::KeyTooLarge,
        ErrorCode::ValueTooLarge,
        ErrorCode::NotFound,
        ErrorCode::PreconditionFailed,
        ErrorCode::RevisionCompacted,
        ErrorCode::IdempotencyKeyReused,
        ErrorCode::Overloaded,
        ErrorCode::QuotaExceeded,
        ErrorCode::Forbidden,
        ErrorCode::Unsupported,
        ErrorCode::NoQuorum,
        ErrorCode::NotReady,
        ErrorCode::OutcomeUnknown,
        ErrorCode::Unauthenticated,
        ErrorCode::PermissionDenied,
        ErrorCode::TxnSpansPartitions,
    ];

    /// Returns the code as clients see it, such as `BAD_REQUEST`.
    pub const fn as_str(self) -> &'static str {
        match self {
            ErrorCode::BadRequest => "BAD_REQUEST",
            ErrorCode::KeyTooLarge => "KEY_TOO_LARGE",
            ErrorCode::ValueTooLarge => "VALUE_TOO_LARGE",
            ErrorCode::NotFound => "NOT_FOUND",
            ErrorCode::PreconditionFailed => "PRECONDITION_FAILED",
            ErrorCode::RevisionCompacted => "REVISION_COMPACTED",
            ErrorCode::IdempotencyKeyReused => "IDEMPOTENCY_KEY_REUSED",
            ErrorCode::Overloaded => "OVERLOADED",
            ErrorCode::QuotaExceeded => "QUOTA_EXCEEDED",
            ErrorCode::Forbidden => "FORBIDDEN",
            ErrorCode::Unsupported => "UNSUPPORTED",
            ErrorCode::NoQuorum => "NO_QUORUM",
            ErrorCode::NotReady => "NOT_READY",
            ErrorCode::OutcomeUnknown => "OUTCOME_UNKNOWN",
            ErrorCode::Unauthenticated => "UNAUTHENTICATED",
            ErrorCode::PermissionDenied => "PERMISSION_DENIED",
            ErrorCode::TxnSpansPartitions => "TXN_SPANS_PARTITIONS",
        }
    }

    /// Returns the HTTP status for this error.
    pub const fn http_status(self) -> u16 {
        match self {
            ErrorCode::BadRequest | ErrorCode::KeyTooLarge => 400,
            ErrorCode::ValueTooLarge => 413,
            ErrorCode::NotFound => 404,
            ErrorCode::PreconditionFailed => 412,
            ErrorCode::RevisionCompacted => 410,
            ErrorCode::IdempotencyKeyReused => 422,
            ErrorCode::Overloaded => 429,
            ErrorCode::QuotaExceeded => 507,
            ErrorCode::TxnSpansPartitions => 400,
            ErrorCode::Unauthenticated => 401,
            ErrorCode::Forbidden | ErrorCode::PermissionDenied => 403,
            ErrorCode::Unsupported => 501,
            ErrorCode::NoQuorum | ErrorCode::NotReady => 503,
            ErrorCode::OutcomeUnknown => 504,
        }
    }

    /// Returns the gRPC status code for this error.
    pub const fn grpc_code(self) -> tonic::Code {
        match self {
            ErrorCode::BadRequest
            | ErrorCode::KeyTooLarge
            | ErrorCode::ValueTooLarge
            | ErrorCode::IdempotencyKeyReused => tonic::Code::InvalidArgument,
            ErrorCode::NotFound => tonic::Code::NotFound,
            ErrorCode::PreconditionFailed => tonic::Code::FailedPrecondition,
            ErrorCode::RevisionCompacted => tonic::Code::OutOfRange,
            ErrorCode::Overloaded | ErrorCode::QuotaExceeded => tonic::Code::ResourceExhausted,
            ErrorCode::Unauthenticated => tonic::Code::Unauthenticated,
            ErrorCode::TxnSpansPartitions => tonic::Code::FailedPrecondition,
            ErrorCode::Forbidden | ErrorCode::PermissionDenied => tonic::Code::PermissionDenied,
            ErrorCode::Unsupported => tonic::Code::Unimplemented,
            ErrorCode::NoQuorum | ErrorCode::NotReady => tonic::Code::Unavailable,
            ErrorCode::OutcomeUnknown => tonic::Code::DeadlineExceeded,
        }
    }

    /// Returns the numeric value of the gRPC status code.
    pub const fn grpc_number(self) -> i32 {
        self.grpc_code() as i32
    }

    /// Returns whether retrying the same request is safe and may succeed.
    ///
    /// This is false for [`ErrorCode::OutcomeUnknown`], because a write without an idempotency key could take effect
    /// twice.
    pub const fn retryable(self) -> bool {
        matches!(self, ErrorCode::Overloaded | ErrorCode::NoQuorum | ErrorCode::NotReady)
    }

    /// Returns the number of seconds to wait before retrying, if known.
    pub const fn retry_after_s(self) -> Option<u32> {
        match self {
            ErrorCode::Overloaded => Some(1),
            _ => None,
        }
    }

    /// Returns the default remedy, which applies unless an error has a more specific one.
    pub const fn remedy(self) -> &'static str {
        match self {
            ErrorCode::BadRequest => "Correct the request as described in the error message.",
            ErrorCode::KeyTooLarge => "Use a shorter key, or raise limits.key_bytes_max on all nodes.",
            ErrorCode::ValueTooLarge => {
                "Split the value, or raise limits.value_bytes_max and limits.request_bytes_max on all nodes."
            }
            ErrorCode::NotFound => "Check the key or the path.",
            ErrorCode::Unauthenticated => {
                "Provide a token, a user name and password, or a client certificate. See docs/users.md."
            }
            ErrorCode::PermissionDenied => {
                "Check your permissions with maree-db-cli auth whoami. An admin can add more with maree-db-cli user \
                 grant."
            }
            ErrorCode::PreconditionFailed => "Nothing was written. Read the key again before you retry.",
            ErrorCode::RevisionCompacted => {
                "Read at a later revision. The storage.history_ms setting controls how long old revisions are retained."
            }
            ErrorCode::IdempotencyKeyReused => "Use a new idempotency key for a new request.",
            ErrorCode::Overloaded => "The request was not executed. Retry after a short delay.",
            ErrorCode::QuotaExceeded => "Delete keys, or raise storage.quota_bytes.",
            ErrorCode::TxnSpansPartitions => "Divide a transaction that spans more than 64 partitions.",
            ErrorCode::Forbidden => "Add the site to server.origins if its pages are meant to use this database.",
            ErrorCode::Unsupported => "This version does not support the request. See docs/limitations.md.",
            ErrorCode::NoQuorum => {
                "Start the members that are down, then retry. Run maree-db-cli cluster status to see which members \
                 are down or what else prevents a quorum."
            }
            ErrorCode::NotReady => {
                "Wait until the node is ready, or use another node. Run maree-db-cli cluster status to see what it \
                 is waiting for."
            }
            ErrorCode::OutcomeUnknown => {
                "Retry the request with the same idempotency key, or read the key to check whether the write took \
                 effect."
            }
        }
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The error returned when parsing an error code that this version does not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown error code")]
pub struct UnknownCode;

impl FromStr for ErrorCode {
    type Err = UnknownCode;
    fn from_str(text: &str) -> Result<Self, UnknownCode> {
        ErrorCode::ALL.into_iter().find(|code| code.as_str() == text).ok_or(UnknownCode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An independent copy of the code mappings, which catches accidental changes to the public contract.
    const TABLE: [(&str, u16, i32); 17] = [
        ("BAD_REQUEST", 400, 3),
        ("KEY_TOO_LARGE", 400, 3),
        ("VALUE_TOO_LARGE", 413, 3),
        ("NOT_FOUND", 404, 5),
        ("PRECONDITION_FAILED", 412, 9),
        ("REVISION_COMPACTED", 410, 11),
        ("IDEMPOTENCY_KEY_REUSED", 422, 3),
        ("OVERLOADED", 429, 8),
        ("QUOTA_EXCEEDED", 507, 8),
        ("FORBIDDEN", 403, 7),
        ("UNSUPPORTED", 501, 12),
        ("NO_QUORUM", 503, 14),
        ("NOT_READY", 503, 14),
        ("OUTCOME_UNKNOWN", 504, 4),
        ("UNAUTHENTICATED", 401, 16),
        ("PERMISSION_DENIED", 403, 7),
        ("TXN_SPANS_PARTITIONS", 400, 9),
    ];

    #[test]
    fn codes_match_the_contract() {
        let actual = ErrorCode::ALL.map(|code| (code.as_str(), code.http_status(), code.grpc_number()));
        assert_eq!(actual, TABLE);
    }

    #[test]
    fn codes_round_trip_through_strings() {
        for code in ErrorCode::ALL {
            assert_eq!(code.as_str().parse(), Ok(code));
        }
        assert_eq!("bad_request".parse::<ErrorCode>(), Err(UnknownCode));
        assert_eq!("".parse::<ErrorCode>(), Err(UnknownCode));
    }
}
